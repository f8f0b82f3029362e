//! Members whose data directory was deleted, in whole or in part.

use crate::metrics::{request, value};
use crate::support::*;
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use store::StartError;
use store::backup::{Archive, Origin, restore, save_stopped};

/// Deletes everything in a directory.
fn wipe(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { fs::remove_dir_all(path).unwrap() } else { fs::remove_file(path).unwrap() }
    }
}

/// Stops a cluster in which one member never got the last write, and wipes one of the two that have it. Returns the
/// wiped member, the one that is behind and the one that still has the write.
async fn wipe_one_of_two_members_with_a_write(cluster: &mut Cluster) -> (usize, usize, usize) {
    let intact = cluster.leader().await;
    let (wiped, behind) = ((intact + 1) % 3, (intact + 2) % 3);
    cluster.net.cut(cluster.member(behind).status().identity.member_id);
    put_at(&cluster.client(intact), "key", "committed").await;
    for index in [wiped, behind, intact] {
        cluster.stop_member(index).await;
    }
    cluster.net.heal();
    wipe(cluster.directory(wiped));
    (wiped, behind, intact)
}

/// Returns the error that ended the wiped member, or an error if a leader without the write was elected.
async fn error_of_wiped_member(cluster: &Cluster, wiped: usize, behind: usize) -> String {
    eventually("the wiped member ends or a leader is elected", || async {
        let elected = [wiped, behind].into_iter().any(|index| cluster.member(index).status().is_leader);
        cluster.failure(wiped).or_else(|| elected.then(|| "a leader was elected without the write".to_owned()))
    })
    .await
}

#[tokio::test]
async fn a_wiped_member_does_not_help_to_elect_a_leader_that_lacks_a_committed_write() {
    for wiped_first in [true, false] {
        let mut cluster = Cluster::start(|_| {}).await;
        let (wiped, behind, intact) = wipe_one_of_two_members_with_a_write(&mut cluster).await;
        for index in if wiped_first { [wiped, behind] } else { [behind, wiped] } {
            cluster.start_member(index).await;
        }
        let reason = error_of_wiped_member(&cluster, wiped, behind).await;
        assert!(reason.contains("empty log") && reason.contains("backup"), "{reason}");
        cluster.stop_member(wiped).await;
        cluster.start_member(intact).await;
        cluster.leader().await;
        let read = cluster.client(behind).range(get("key")).await.unwrap();
        assert_eq!(read.kvs[0].value, "committed");
    }
}

#[tokio::test]
async fn two_wiped_members_do_not_bootstrap_a_new_cluster_without_the_third() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (wiped, behind, intact) = wipe_one_of_two_members_with_a_write(&mut cluster).await;
    wipe(cluster.directory(behind));
    for index in [wiped, behind, intact] {
        cluster.start_member(index).await;
    }
    for index in [wiped, behind] {
        let reason = eventually("it ends", || async { cluster.failure(index) }).await;
        assert!(reason.contains("empty log"), "{reason}");
    }
    assert_eq!(cluster.failure(intact), None);
}

#[tokio::test]
async fn a_wiped_member_that_an_added_one_calls_does_not_wait_for_a_new_bootstrap() {
    let mut cluster = Cluster::start(|_| {}).await;
    let added = cluster.join_member(0).await;
    cluster.until_voters(4).await;
    for index in 0..3 {
        cluster.stop_member(index).await;
        wipe(cluster.directory(index));
    }
    cluster.start_member(0).await;
    let reason = eventually("it ends", || async { cluster.failure(0) }).await;
    assert!(reason.contains("empty log"), "{reason}");

    cluster.stop_member(0).await;
    cluster.stop_member(added).await;
    cluster.start_member(0).await;
    assert_eq!(eventually("it ends again without a call", || async { cluster.failure(0) }).await, reason);
}

#[tokio::test]
async fn a_member_wiped_before_the_cluster_exists_takes_part_in_it() {
    let mut cluster = Cluster::stopped(|_| {});
    cluster.start_member(0).await;
    cluster.start_member(1).await;
    cluster.stop_member(1).await;
    wipe(cluster.directory(1));
    cluster.start_member(1).await;
    cluster.start_member(2).await;
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "key", "value").await;
}

#[tokio::test]
async fn a_majority_is_enough_once_the_cluster_exists() {
    let mut cluster = Cluster::start(|_| {}).await;
    for index in 0..3 {
        cluster.stop_member(index).await;
    }
    cluster.start_member(0).await;
    cluster.start_member(1).await;
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "key", "value").await;
}

/// Directories of format 1 can have an `identity.json` without log ids.
#[tokio::test]
async fn members_with_directories_of_format_1_reject_a_wiped_member() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (wiped, behind, intact) = wipe_one_of_two_members_with_a_write(&mut cluster).await;
    for index in [behind, intact] {
        let path = cluster.directory(index).join("identity.json");
        let mut identity: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        identity.as_object_mut().unwrap().retain(|name, _| ["format", "cluster_id", "member_id"].contains(&&**name));
        fs::write(&path, identity.to_string()).unwrap();
    }
    for index in [wiped, behind] {
        cluster.start_member(index).await;
    }
    let reason = error_of_wiped_member(&cluster, wiped, behind).await;
    assert!(reason.contains("empty log"), "{reason}");
    cluster.stop_member(wiped).await;
    cluster.start_member(intact).await;
    cluster.leader().await;
    assert_eq!(cluster.client(behind).range(get("key")).await.unwrap().kvs[0].value, "committed");
}

/// Restores three members from a backup with the key `saved`, and starts none of them.
async fn restored_cluster() -> (Cluster, Archive, Origin) {
    let folder = tempfile::tempdir().unwrap();
    let member = start_single(&folder.path().join("old")).await;
    put_at(&member.client(), "saved", "value").await;
    let file = folder.path().join("backup");
    member.backups().save(Vec::new(), move |_| fs::File::create(file)).await.unwrap();
    member.shut_down().await;
    // The archive keeps the file open.
    let archive = Archive::open(&folder.path().join("backup")).unwrap();
    let origin = Origin::new(&archive, None).unwrap();
    let cluster = Cluster::stopped(|_| {});
    for index in 0..3 {
        restore(&archive, &cluster.config(index), origin).unwrap();
    }
    (cluster, archive, origin)
}

/// Starts all members of a [`restored_cluster`], and waits until each has applied an entry of the leader.
async fn start_restored(cluster: &mut Cluster) {
    for index in 0..3 {
        cluster.start_member(index).await;
    }
    cluster.leader().await;
    for index in 0..3 {
        let client = cluster.client(index);
        let read = eventually("a linearizable read", || async { client.range(get("saved")).await.ok() }).await;
        assert_eq!(read.kvs[0].value, "value");
    }
}

#[tokio::test]
async fn a_member_that_is_restored_again_does_not_help_to_elect_a_leader_that_lacks_a_committed_write() {
    let (mut cluster, archive, origin) = restored_cluster().await;
    start_restored(&mut cluster).await;
    let (wiped, behind, intact) = wipe_one_of_two_members_with_a_write(&mut cluster).await;
    restore(&archive, &cluster.config(wiped), origin).unwrap();
    for index in [wiped, behind] {
        cluster.start_member(index).await;
    }
    let reason = error_of_wiped_member(&cluster, wiped, behind).await;
    assert!(reason.contains("restored again") && reason.contains("member replace"), "{reason}");
    cluster.stop_member(wiped).await;
    cluster.start_member(intact).await;
    cluster.leader().await;
    assert_eq!(cluster.client(behind).range(get("key")).await.unwrap().kvs[0].value, "committed");
}

#[tokio::test]
async fn members_can_be_restarted_or_restored_again_until_all_have_started() {
    let (mut cluster, archive, origin) = restored_cluster().await;
    for index in 0..2 {
        cluster.start_member(index).await;
    }
    for index in 0..2 {
        cluster.stop_member(index).await;
    }
    wipe(cluster.directory(1));
    restore(&archive, &cluster.config(1), origin).unwrap();
    start_restored(&mut cluster).await;
}

#[tokio::test]
async fn a_restored_member_does_not_campaign_before_the_agreement() {
    let (mut cluster, ..) = restored_cluster().await;
    cluster.start_member(0).await;
    let has_campaigned = cluster.net.observe_campaign(cluster.id(0));
    tokio::time::pause();
    // Many election timeouts.
    for _ in 0..100 {
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    assert!(!has_campaigned.load(Ordering::SeqCst));
}

/// Restored members of older releases made no agreement.
#[tokio::test]
async fn a_majority_is_enough_for_a_restored_cluster_that_has_run_without_an_agreement() {
    let (mut cluster, ..) = restored_cluster().await;
    start_restored(&mut cluster).await;
    for index in 0..3 {
        cluster.stop_member(index).await;
        let path = cluster.directory(index).join("identity.json");
        let mut identity: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        identity.as_object_mut().unwrap().retain(|name, _| name != "bootstrap");
        fs::write(&path, identity.to_string()).unwrap();
    }
    cluster.start_member(0).await;
    cluster.start_member(1).await;
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "key", "value").await;
}

#[tokio::test]
async fn a_follower_on_an_older_copy_of_its_data_is_rejected_by_the_leader() {
    let mut cluster = Cluster::start(|_| {}).await;
    // A busy machine can cause an election, and a new leader does not know what the follower had acknowledged.
    for _ in 0..10 {
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let term = cluster.member(leader).status().term;
        let older = tempfile::tempdir().unwrap();
        cluster.stop_member(follower).await;
        copy_files(cluster.directory(follower), older.path());
        cluster.start_member(follower).await;
        // Without the third member the write needs the follower's acknowledgement.
        cluster.net.cut(cluster.member(3 - leader - follower).status().identity.member_id);
        put_at(&cluster.client(leader), "key", "acknowledged").await;
        cluster.net.heal();
        cluster.stop_member(follower).await;
        // The newest copy is accepted.
        cluster.start_member(follower).await;
        cluster.stop_member(follower).await;
        wipe(cluster.directory(follower));
        copy_files(older.path(), cluster.directory(follower));
        let error = cluster.try_start_member(follower).await.err();
        if cluster.member(leader).status().term == term {
            assert!(matches!(error, Some(StartError::EntriesLost)), "{error:?}");
            put_at(&cluster.client(leader), "key", "the leader goes on").await;
            return;
        }
        if error.is_some() {
            return;
        }
    }
    panic!("no leader stayed for long enough");
}

#[tokio::test]
async fn an_older_copy_that_could_not_reach_the_leader_at_its_start_gets_the_entries_again() {
    let mut cluster = Cluster::start(|_| {}).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let (follower_id, third_id) = (cluster.id(follower), cluster.id(3 - leader - follower));
    let older = tempfile::tempdir().unwrap();
    cluster.stop_member(follower).await;
    copy_files(cluster.directory(follower), older.path());
    cluster.start_member(follower).await;
    cluster.net.cut(third_id);
    put_at(&cluster.client(leader), "key", "acknowledged").await;
    cluster.net.heal();
    cluster.stop_member(follower).await;
    wipe(cluster.directory(follower));
    copy_files(older.path(), cluster.directory(follower));
    cluster.net.cut(follower_id);
    cluster.start_member(follower).await;
    cluster.net.heal();
    let client = cluster.client(follower);
    let read = eventually("a linearizable read", || async { client.range(get("key")).await.ok() }).await;
    assert_eq!(read.kvs[0].value, "acknowledged");
    assert_eq!(cluster.failure(leader), None);
}

/// After the leader was restarted, no member knows what the follower had acknowledged.
#[tokio::test]
async fn an_older_copy_does_not_help_to_elect_a_leader_that_lacks_a_committed_write() {
    let mut cluster = Cluster::start(|config| config.listen_metrics_urls = vec!["http://127.0.0.1:0".into()]).await;
    let (intact, replaced) = (cluster.leader().await, cluster.follower().await);
    let behind = 3 - intact - replaced;
    let behind_id = cluster.member(behind).status().identity.member_id;
    let older = tempfile::tempdir().unwrap();
    cluster.stop_member(replaced).await;
    copy_files(cluster.directory(replaced), older.path());
    cluster.start_member(replaced).await;
    cluster.net.cut(behind_id);
    put_at(&cluster.client(intact), "key", "committed").await;
    cluster.stop_member(replaced).await;
    wipe(cluster.directory(replaced));
    copy_files(older.path(), cluster.directory(replaced));
    cluster.stop_member(intact).await;
    cluster.start_member(intact).await;
    cluster.start_member(replaced).await;
    cluster.stop_member(intact).await;
    cluster.net.heal();
    let running = [replaced, behind];
    eventually("a leader is elected, or several elections fail", || async {
        let has_leader = running.into_iter().any(|index| cluster.member(index).status().is_leader);
        let mut rejected = 0.0;
        for index in running {
            let (_, metrics) = request(cluster.member(index).metrics_addresses()[0], "GET", "/metrics").await;
            rejected += value(&metrics, "raftsman_store_rejected_candidates_total");
        }
        (has_leader || rejected >= 12.0).then_some(())
    })
    .await;
    cluster.start_member(intact).await;
    cluster.leader().await;
    assert_eq!(cluster.client(behind).range(get("key")).await.unwrap().kvs[0].value, "committed");
}

#[tokio::test]
async fn a_member_whose_log_was_deleted_does_not_start() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    put_at(&member.client(), "key", "value").await;
    member.shut_down().await;
    fs::remove_dir_all(directory.path().join("wal")).unwrap();
    let rejected = store::start(single(directory.path()), &daemon::Supervisor::new()).await.err();
    assert!(matches!(rejected, Some(StartError::LogLost(_))), "{rejected:?}");
    let (_, saved) = save_stopped(directory.path(), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
    assert!(!saved.manifest.is_complete, "the log may have had further writes");
}

#[tokio::test]
async fn a_member_whose_log_is_from_an_earlier_term_than_its_state_does_not_start() {
    let (directory, older) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let wal = directory.path().join("wal");
    // Each start begins a new term.
    for start in 0..3 {
        let member = start_single(directory.path()).await;
        put_at(&member.client(), &format!("key{start}"), "value").await;
        member.shut_down().await;
        if start == 0 {
            copy_files(&wal, older.path());
        }
    }
    wipe(&wal);
    copy_files(older.path(), &wal);
    let rejected = store::start(single(directory.path()), &daemon::Supervisor::new()).await.err();
    assert!(matches!(rejected, Some(StartError::LogLost(_))), "{rejected:?}");
    let (_, saved) = save_stopped(directory.path(), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
    assert!(!saved.manifest.is_complete, "the log may have had further writes");
}

#[tokio::test]
async fn a_member_is_not_reset_while_its_log_is_missing() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    put_at(&member.client(), "key", "value").await;
    member.shut_down().await;
    // As if the disk of `--wal-dir` were not mounted.
    let (wal, away) = (directory.path().join("wal"), directory.path().join("away"));
    fs::rename(&wal, &away).unwrap();
    fs::create_dir(&wal).unwrap();
    let rejected = store::backup::force_new_cluster(&single(directory.path())).await;
    assert!(matches!(rejected, Err(StartError::LogLost(_))), "{rejected:?}");

    fs::remove_dir_all(&wal).unwrap();
    fs::rename(&away, &wal).unwrap();
    assert_eq!(store::backup::keep_one_member(directory.path()).await.unwrap().restored.keys, 1);
}

#[tokio::test]
async fn the_log_of_another_store_is_not_applied_to_a_stopped_member() {
    let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for (directory, keys) in [(&own, 1), (&other, 10)] {
        let member = start_single(directory.path()).await;
        for key in 0..keys {
            put_at(&member.client(), &key.to_string(), "value").await;
        }
        member.shut_down().await;
    }
    // As if the wrong disk were mounted at `--wal-dir`.
    let (wal, away) = (own.path().join("wal"), own.path().join("away"));
    fs::rename(&wal, &away).unwrap();
    fs::rename(other.path().join("wal"), &wal).unwrap();
    let backup = store::backup::save_stopped(own.path(), Vec::new(), |_| Ok(Vec::new())).await;
    assert!(matches!(backup, Err(StartError::LogLost(_))));
    let reset = store::backup::force_new_cluster(&single(own.path())).await;
    assert!(matches!(reset, Err(StartError::LogLost(_))), "{reset:?}");

    fs::remove_dir_all(&wal).unwrap();
    fs::rename(&away, &wal).unwrap();
    assert_eq!(store::backup::keep_one_member(own.path()).await.unwrap().restored.keys, 1);
}

#[tokio::test]
async fn a_deleted_state_is_rebuilt_from_a_complete_log_and_an_error_without_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.catch_up_entries = 1;
    config.segment_bytes = 16 << 10;
    let supervisor = daemon::Supervisor::new();
    let start = || store::start(config.clone(), &supervisor);
    let member = start().await.unwrap();
    put_at(&member.client(), "key", "value").await;
    member.shut_down().await;
    fs::remove_dir_all(directory.path().join("state")).unwrap();
    let member = start().await.unwrap();
    assert_eq!(member.client().range(get("key")).await.unwrap().kvs[0].value, "value");
    for round in 0..10 {
        put_at(&member.client(), "key", &round.to_string()).await;
    }
    member.flush().await.unwrap();
    let first_segment = directory.path().join("wal/0000000000000001.wal");
    eventually("the log is purged", || async { (!first_segment.exists()).then_some(()) }).await;
    member.shut_down().await;
    fs::remove_dir_all(directory.path().join("state")).unwrap();
    let rejected = save_stopped(directory.path(), Vec::new(), |_| Ok(std::io::sink())).await.err();
    assert!(matches!(rejected, Some(StartError::StateLost(_))), "a backup: {rejected:?}");
    let rejected = start().await.err();
    assert!(matches!(rejected, Some(StartError::StateLost(_))), "{rejected:?}");
}

#[tokio::test]
async fn a_start_with_a_truncated_manifest_deletes_no_tables() {
    let (directory, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
    let config = store::Config { catch_up_entries: 1, segment_bytes: 16 << 10, ..single(directory.path()) };
    let start = || store::start(config.clone(), &supervisor);
    let member = start().await.unwrap();
    let mut files = fs::read_dir(directory.path().join("state/generation-1")).unwrap().map(|file| file.unwrap());
    let manifest = files.find(|file| file.file_name().as_encoded_bytes().starts_with(b"MANIFEST-"));
    let manifest = manifest.unwrap().path();
    let truncated = fs::read(&manifest).unwrap();
    for round in 0..10 {
        put_at(&member.client(), "key", &round.to_string()).await;
    }
    member.flush().await.unwrap();
    let first_segment = directory.path().join("wal/0000000000000001.wal");
    eventually("the log is purged", || async { (!first_segment.exists()).then_some(()) }).await;
    member.shut_down().await;

    let complete = fs::read(&manifest).unwrap();
    fs::write(&manifest, truncated).unwrap();
    let rejected = save_stopped(directory.path(), Vec::new(), |_| Ok(std::io::sink())).await.err();
    for rejected in [rejected, start().await.err()] {
        assert!(matches!(rejected, Some(StartError::StateLost(_))), "{rejected:?}");
    }
    fs::write(&manifest, complete).unwrap();
    // A crash during a flush also leaves a table that the manifest does not list.
    let unfinished = manifest.with_file_name("009999.sst");
    fs::write(&unfinished, "").unwrap();
    let member = start().await.unwrap();
    assert_eq!(member.client().range(get("key")).await.unwrap().kvs[0].value, "9");
    member.shut_down().await;
    assert!(!unfinished.exists());
}

#[tokio::test]
async fn a_single_member_without_its_identity_does_not_start_and_can_be_saved() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    put_at(&member.client(), "key", "value").await;
    member.shut_down().await;
    let path = directory.path().join("identity.json");
    let identity = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    // The first attempt writes a file with other ids.
    for _ in 0..2 {
        let error = store::start(single(directory.path()), &daemon::Supervisor::new()).await.err().expect("an error");
        assert!(error.to_string().contains("identity.json was lost"), "{error}");
    }
    save_stopped(directory.path(), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
    fs::write(&path, identity).unwrap();
    let member = start_single(directory.path()).await;
    assert_eq!(member.client().range(get("key")).await.unwrap().kvs[0].value, "value");
    member.shut_down().await;
}
