use super::*;

fn config(directory: &Path, name: &str) -> Config {
    Config { name: name.into(), ..Config::single(directory) }
}

fn claim(config: &Config) -> Result<(DirectoryLock, IdentityFile), StartError> {
    super::claim(config, None)
}

fn found(log_id: u64) -> StorageStatus {
    StorageStatus { log_id, log_is_empty: true, purged_index: None, applied_index: None, is_vote_behind_state: false }
}

#[test]
fn a_data_directory_in_use_or_of_another_member_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let claimed = claim(&config(directory.path(), "a")).unwrap();
    assert!(matches!(claim(&config(directory.path(), "a")), Err(StartError::DataDirInUse(_))));
    drop(claimed);
    assert!(matches!(claim(&config(directory.path(), "b")), Err(StartError::DataDirOfOther { .. })));
    claim(&config(directory.path(), "a")).unwrap();
}

#[test]
fn a_directory_without_its_log_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let claimed = claim(&config(directory.path(), "a")).unwrap();
    claimed.1.check(found(5)).unwrap();
    drop(claimed);
    let (_lock, file) = claim(&config(directory.path(), "a")).unwrap();
    file.check(StorageStatus { log_is_empty: false, ..found(5) }).unwrap();
    assert!(matches!(file.check(found(6)), Err(StartError::LogLost(_))));
    assert!(file.check(found(6)).unwrap_err().to_string().contains("replace this member"));
}

#[test]
fn a_directory_whose_state_lacks_purged_entries_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let (_lock, file) = claim(&config(directory.path(), "a")).unwrap();
    file.check(found(5)).unwrap();
    let purged = StorageStatus { log_is_empty: false, purged_index: Some(9), ..found(5) };
    file.check(StorageStatus { applied_index: Some(9), ..purged }).unwrap();
    for applied_index in [None, Some(8)] {
        assert!(matches!(file.check(StorageStatus { applied_index, ..purged }), Err(StartError::StateLost(_))));
    }
}

/// The file as it was before log ids were noted.
#[test]
fn a_directory_of_format_1_keeps_working_unless_its_log_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path(), "a");
    let Identity { cluster_id, member_id } = identity::derive(&config, 0);
    let text = format!(r#"{{"format":1,"cluster_id":{cluster_id},"member_id":{member_id}}}"#);
    fs::write(directory.path().join(IDENTITY_FILE), text).unwrap();
    let (_lock, file) = claim(&config).unwrap();
    assert!(matches!(file.check(StorageStatus { applied_index: Some(3), ..found(5) }), Err(StartError::LogLost(_))));
    file.check(StorageStatus { applied_index: Some(3), log_is_empty: false, ..found(5) }).unwrap();
    assert!(matches!(file.check(found(6)), Err(StartError::LogLost(_))));
}

#[test]
fn a_restored_directory_gets_ids_of_its_own_at_its_first_start() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path(), "a");
    fs::write(directory.path().join(IDENTITY_FILE), r#"{"format":1,"restore_id":7,"log_id":5}"#).unwrap();
    let (lock, file) = claim(&config).unwrap();
    assert_eq!(file.identity(), identity::derive(&config, 7));
    file.check(found(5)).unwrap();
    drop(lock);
    assert_eq!(claim(&config).unwrap().1.identity(), identity::derive(&config, 7));
}

#[test]
fn the_agreement_to_bootstrap_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path(), "a");
    let logs = BTreeMap::from([(u64::MAX, 1), (2, u64::MAX)]);
    let (lock, file) = claim(&config).unwrap();
    file.agree_to_bootstrap(logs.clone()).unwrap();
    drop(lock);
    assert_eq!(claim(&config).unwrap().1.bootstrap(), Some(logs));
}

#[test]
fn a_member_keeps_its_ids_when_the_initial_cluster_changes() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path(), "a");
    let identity = claim(&config).unwrap().1.identity();
    config.initial_cluster = ["a", "b"].map(|name| (name.to_owned(), format!("http://{name}:1"))).into();
    let (_lock, file) = claim(&config).unwrap();
    assert_eq!(file.identity(), identity);
    assert!(matches!(file.check_new(&config), Err(StartError::InitialClusterChanged(_))), "for a new cluster");
}

#[test]
fn a_member_that_joins_has_the_ids_that_the_cluster_gave_it() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path(), "a");
    let identity = Identity { cluster_id: 3, member_id: u64::MAX };
    let joined = JoinedCluster { membership_index: 8, others: vec![(u64::MAX - 1, vec!["http://b:1".into()])] };
    drop(super::claim(&config, Some((identity, joined.clone()))).unwrap());
    let (_lock, file) = claim(&config).unwrap();
    assert_eq!((file.identity(), file.joined()), (identity, Some(joined)));
}

#[test]
fn a_directory_that_all_users_share_keeps_its_mode_and_is_rejected() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o1777)).unwrap();
    assert!(matches!(claim(&config(directory.path(), "a")), Err(StartError::DataDir { .. })));
    assert_eq!(fs::metadata(directory.path()).unwrap().permissions().mode() & 0o7777, 0o1777);
}

#[test]
fn the_error_for_a_damaged_identity_names_the_file() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(IDENTITY_FILE), "x").unwrap();
    let error = claim(&config(directory.path(), "a")).unwrap_err().to_string();
    assert!(error.contains("identity.json is damaged"), "{error}");
}
