//! Backups of running and stopped members, and clusters restored from them.

use crate::channel::*;
use crate::mounts::{in_namespace, mount_tmpfs};
use crate::support::*;
use std::fs;
use std::path::{Path, PathBuf};
use store::backup::{Archive, AttachedFile, Origin, Restored, restore, save_stopped};
use store::{Config, Member, StartError, start};
use store_client::WatchEvent;
use store_types::etcdserverpb as pb;
use tempfile::TempDir;

const LEASE: i64 = 7;

fn key_file() -> AttachedFile {
    AttachedFile { name: "pki/ca.key".into(), content: b"secret".to_vec() }
}

async fn save(member: &Member, path: &Path) -> i64 {
    let file = path.to_owned();
    let saved = member.backups().save(vec![key_file()], move |_| fs::File::create(file)).await.unwrap().1;
    assert_eq!(fs::metadata(path).unwrap().len(), saved.bytes);
    saved.manifest.revision
}

fn restore_single(backup: &Path, data_dir: &Path) -> Restored {
    let archive = Archive::open(backup).unwrap();
    restore(&archive, &single(data_dir), Origin::new(&archive, None).unwrap()).unwrap()
}

/// Two keys, one of them with a lease, a deleted key and some history, in a backup; then further writes.
async fn member_with_backup(folder: &TempDir) -> (Member, PathBuf) {
    let member = start_single(&folder.path().join("old")).await;
    let store = member.client();
    store.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await.unwrap();
    put_at(&store, "a", "0").await;
    put_at(&store, "deleted", "1").await;
    store.put(pb::PutRequest { lease: LEASE, ..put("leased", "2") }).await.unwrap();
    store.delete_range(delete("deleted")).await.unwrap();
    put_at(&store, "a", "3").await;
    let path = folder.path().join("backup");
    assert_eq!(save(&member, &path).await, member.status().revision);
    put_at(&store, "a", "late").await;
    put_at(&store, "late", "late").await;
    (member, path)
}

// proves: ST-26
// proves: ST-27
#[tokio::test]
async fn a_restored_store_has_the_state_of_the_backup_above_every_revision_that_was_served() {
    let folder = tempfile::tempdir().unwrap();
    let (member, backup) = member_with_backup(&folder).await;
    let (served, old_cluster) = (member.status().revision, member.status().identity.cluster_id);
    member.shut_down().await;
    let restored = restore_single(&backup, &folder.path().join("new"));
    assert_eq!(restored.keys, 2);
    assert_ne!(restored.identity.cluster_id, old_cluster);

    let member = start_single(&folder.path().join("new")).await;
    assert_eq!(member.status().identity, restored.identity);
    assert_eq!(member.status().revision, restored.revision);
    let store = member.client();
    let all = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let found = store.range(all).await.unwrap().kvs;
    let pairs: Vec<_> = found.iter().map(|pair| (&*pair.key, &*pair.value, pair.version)).collect();
    assert_eq!(pairs, [(&b"a"[..], &b"3"[..], 2), (b"leased", b"2", 1)]);
    assert!(found.iter().all(|pair| pair.mod_revision > served && pair.create_revision > served), "{found:?}");
    let lease = store.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }).await.unwrap();
    assert!(lease.ttl > 590, "{lease:?}");
    assert_eq!((lease.granted_ttl, lease.keys), (600, vec!["leased".into()]));
    for revision in [1, served, served + 1, restored.revision - 1] {
        let mut watch = store.watch(watch_all(revision)).await.unwrap();
        let ended = loop {
            match next(&mut watch).await {
                Some(WatchEvent::Created { .. }) => {}
                other => break other,
            }
        };
        let compacted = matches!(&ended, Some(WatchEvent::Canceled { compact_revision, .. }) if *compact_revision > 0);
        assert!(compacted, "from {revision}: {ended:?}");
    }
    assert_eq!(put_at(&store, "a", "4").await, restored.revision + 1);
    member.shut_down().await;
    start_single(&folder.path().join("new")).await.shut_down().await;
}

// proves: ST-26
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_holds_whole_transactions_while_others_write() {
    let folder = tempfile::tempdir().unwrap();
    let member = start_single(&folder.path().join("old")).await;
    let store = member.client();
    let write = async {
        for round in 0..u64::MAX {
            // Both keys always have the same value.
            let puts = ["left", "right"].map(|key| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put(key, &format!("{round}")))),
            });
            store.txn(pb::TxnRequest { success: puts.to_vec(), ..Default::default() }).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let back_up = async {
        for round in 0..10 {
            let backup = folder.path().join(format!("backup{round}"));
            let before = member.status().revision;
            assert!(save(&member, &backup).await >= before);
            let data_dir = folder.path().join(format!("new{round}"));
            restore_single(&backup, &data_dir);
            let restored = start_single(&data_dir).await;
            let store = restored.client();
            let (left, right) = (store.range(get("left")).await.unwrap(), store.range(get("right")).await.unwrap());
            let value = |found: &pb::RangeResponse| found.kvs.first().map(|pair| pair.value.clone());
            assert_eq!(value(&left), value(&right));
            restored.shut_down().await;
        }
    };
    tokio::select! { () = write => {}, () = back_up => {} }
    member.shut_down().await;
}

// proves: ST-26
#[tokio::test]
async fn a_backup_that_is_damaged_or_cut_short_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let (member, backup) = member_with_backup(&folder).await;
    member.shut_down().await;
    let good = fs::read(&backup).unwrap();
    let rejects = |content: &[u8], what: &str| {
        let path = folder.path().join("bad");
        fs::write(&path, content).unwrap();
        assert!(Archive::open(&path).is_err(), "{what}");
    };
    for at in (0..good.len()).step_by(101).chain(good.len() - 64..good.len()) {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        rejects(&bad, &format!("byte {at}"));
    }
    for bytes in (0..good.len()).step_by(97).chain((32..good.len()).step_by(512)) {
        rejects(&good[..bytes], &format!("{bytes} bytes"));
    }
    rejects(&[&good[..], &[0; 512]].concat(), "bytes behind the end");
}

#[tokio::test]
async fn a_backup_has_the_attached_files_and_a_restored_store_can_be_backed_up_again() {
    let folder = tempfile::tempdir().unwrap();
    let (member, backup) = member_with_backup(&folder).await;
    member.shut_down().await;
    assert_eq!(Archive::open(&backup).unwrap().files().unwrap(), [key_file()]);
    let restored = restore_single(&backup, &folder.path().join("new"));
    let member = start_single(&folder.path().join("new")).await;
    let again = folder.path().join("again");
    assert_eq!(save(&member, &again).await, restored.revision);
    member.shut_down().await;
    let archive = Archive::open(&again).unwrap();
    assert_eq!((archive.count_keys().unwrap(), archive.revision()), (2, restored.revision));
}

#[tokio::test]
async fn a_backup_of_a_stopped_member_has_the_writes_that_only_its_log_has() {
    let folder = tempfile::tempdir().unwrap();
    let (member, _) = member_with_backup(&folder).await;
    // As after a power cut: the files of a running member as they are.
    copy_files(&folder.path().join("old"), &folder.path().join("crashed"));
    let backup = folder.path().join("offline");
    let save = |data_dir: &str| {
        let file = backup.clone();
        let data_dir = folder.path().join(data_dir);
        async move { save_stopped(&data_dir, Vec::new(), move |_| fs::File::create(file)).await }
    };
    assert!(matches!(save("old").await, Err(StartError::DataDirInUse(_))));
    let (_, saved) = save("crashed").await.unwrap();
    assert_eq!(saved.manifest.revision, member.status().revision);
    assert!(saved.manifest.is_complete);
    assert!(save("nothing").await.is_err());
    member.shut_down().await;
    restore_single(&backup, &folder.path().join("new"));
    let member = start_single(&folder.path().join("new")).await;
    assert_eq!(member.client().range(get("late")).await.unwrap().kvs.len(), 1);
    member.shut_down().await;
    // The directory that was read still starts.
    start_single(&folder.path().join("crashed")).await.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_after_the_crash_of_an_idle_cluster_has_its_last_write() {
    let cluster = Cluster::start(|_| {}).await;
    let written = put_at(&cluster.client(cluster.leader().await), "last", "1").await;
    for index in 0..3 {
        eventually("the files of the member show the write as committed", || async {
            let crashed = tempfile::tempdir().unwrap();
            copy_files(cluster.directory(index), crashed.path());
            let (_, saved) = save_stopped(crashed.path(), Vec::new(), |_| Ok(std::io::sink())).await.ok()?;
            (saved.manifest.revision == written).then_some(())
        })
        .await;
    }
}

// proves: ST-26
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_over_etcds_wire_ends_with_its_hash_and_can_be_restored() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = single(&folder.path().join("old"));
    config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    put_at(&member.client(), "large", &"x".repeat(300_000)).await;
    let channel = connect(&member).await;
    let path = "/etcdserverpb.Maintenance/Snapshot";
    let pieces: Vec<pb::SnapshotResponse> = server_stream(&channel, path, pb::SnapshotRequest {}).await.unwrap();
    member.shut_down().await;
    let file: Vec<u8> = pieces.iter().flat_map(|piece| piece.blob.iter().copied()).collect();
    // etcd's clients look for a hash after a multiple of 512 bytes.
    assert_eq!(file.len() % 512, 32);
    let mut remaining = file.len() as u64;
    for piece in &pieces {
        remaining -= piece.blob.len() as u64;
        assert_eq!(piece.remaining_bytes, remaining);
    }
    let backup = folder.path().join("snapshot");
    fs::write(&backup, &file).unwrap();
    assert_eq!(restore_single(&backup, &folder.path().join("new")).keys, 1);
}

#[tokio::test]
async fn the_id_of_a_restore_is_rejected_for_another_backup() {
    let folder = tempfile::tempdir().unwrap();
    let ((member, first), second) = (member_with_backup(&folder).await, folder.path().join("second"));
    save(&member, &second).await;
    member.shut_down().await;
    let id = Origin::new(&Archive::open(&first).unwrap(), None).unwrap().to_string();
    let outcome = restore(&Archive::open(&second).unwrap(), &single(&folder.path().join("new")), id.parse().unwrap());
    assert!(outcome.unwrap_err().to_string().contains("another backup"));
}

// proves: ST-27
#[tokio::test(flavor = "multi_thread")]
async fn three_members_restored_from_one_backup_are_one_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let (member, backup) = member_with_backup(&folder).await;
    member.shut_down().await;
    let archive = Archive::open(&backup).unwrap();
    let urls: Vec<String> = (0..3).map(|_| format!("http://127.0.0.1:{}", free_port())).collect();
    let config = &|index: usize| -> Config {
        let mut config = single(&folder.path().join(format!("m{index}")));
        config.name = format!("m{index}");
        config.initial_cluster =
            urls.iter().enumerate().map(|(index, url)| (format!("m{index}"), url.clone())).collect();
        config.listen_peer_urls = vec![urls[index].clone()];
        config
    };
    // The further members get the origin of the first one as text.
    let origin = Origin::new(&archive, None).unwrap();
    let text = origin.to_string();
    let restored = restore(&archive, &config(0), origin).unwrap();
    for index in 1..3 {
        let other = restore(&archive, &config(index), text.parse().unwrap()).unwrap();
        assert_eq!(other.identity.cluster_id, restored.identity.cluster_id);
        assert_eq!(other.revision, restored.revision);
    }
    let other = restore(&archive, &single(&folder.path().join("x")), Origin::new(&archive, None).unwrap()).unwrap();
    assert_ne!(other.identity.cluster_id, restored.identity.cluster_id);

    let starting = (0..3).map(|index| async move { start(config(index), &daemon::Supervisor::new()).await.unwrap() });
    let members: Vec<Member> = futures::future::join_all(starting).await;
    let first = members[0].client();
    eventually("the cluster takes a write", || async { first.put(put("new", "1")).await.ok() }).await;
    for member in &members {
        assert_eq!(member.client().range(get("a")).await.unwrap().kvs[0].value, "3");
        assert_eq!(member.client().range(get("new")).await.unwrap().kvs[0].value, "1");
    }
    for member in members {
        member.shut_down().await;
    }
}

/// Stops a leader whose log ends with a write that no other member has. Returns its index and the revision before that write.
async fn stop_leader_with_an_uncommitted_write() -> (Cluster, usize, i64) {
    // A leader that is cut off accepts writes for about an election timeout.
    let mut cluster = Cluster::start(|config| config.election_timeout = std::time::Duration::from_secs(3)).await;
    let leader = cluster.leader().await;
    let status = || cluster.member(leader).status();
    let has_version = || async { (status().cluster_version == store_types::version::NEWEST).then_some(()) };
    eventually("the cluster version is raised", has_version).await;
    let client = cluster.client(leader);
    let acknowledged = put_at(&client, "committed", "1").await;
    cluster.net.cut(cluster.id(leader));
    let last_index = status().last_index;
    let is_logged = || async { (status().last_index > last_index).then_some(()) };
    tokio::select! {
        biased;
        () = eventually("the write is in the log", is_logged) => {}
        response = client.put(put("uncommitted", "1")) => panic!("the write has ended: {response:?}"),
    }
    cluster.stop_member(leader).await;
    (cluster, leader, acknowledged)
}

#[tokio::test]
async fn a_backup_of_a_stopped_member_applies_no_uncommitted_write() {
    let (cluster, stopped, acknowledged) = stop_leader_with_an_uncommitted_write().await;
    // As after a crash before the first flush: only the log has the members.
    fs::remove_dir_all(cluster.directory(stopped).join("state")).unwrap();
    let (_, saved) = save_stopped(cluster.directory(stopped), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
    assert_eq!((saved.manifest.revision, saved.manifest.is_complete), (acknowledged, false));
}

#[tokio::test]
async fn a_backup_during_a_corrupt_alarm_is_not_complete() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    let folder = tempfile::tempdir().unwrap();
    let config = Config { listen_client_urls: vec!["http://127.0.0.1:0".into()], ..single(folder.path()) };
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let channel = connect(&member).await;
    for action in [Activate, Deactivate, Activate] {
        let request = pb::AlarmRequest { action: action as i32, member_id: 0, alarm: pb::AlarmType::Corrupt as i32 };
        unary::<_, pb::AlarmResponse>(&channel, ALARM, request).await.unwrap();
        let (_, saved) = member.backups().save(Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
        assert_eq!(saved.manifest.is_complete, action == Deactivate);
    }
    member.shut_down().await;
    let (_, saved) = save_stopped(folder.path(), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
    assert!(saved.manifest.defect().is_some_and(|defect| defect.contains("CORRUPT alarm")));
    for is_first in [true, false] {
        assert_eq!(store::backup::keep_one_member(folder.path()).await.unwrap().warning().is_some(), is_first);
    }
}

/// A reset that fails or is interrupted leaves this directory in place, and the member may return to its cluster with it.
#[tokio::test]
async fn a_reset_applies_no_uncommitted_write_to_the_old_data() {
    let (cluster, stopped, acknowledged) = stop_leader_with_an_uncommitted_write().await;
    let survivor = store::backup::keep_one_member(cluster.directory(stopped)).await.unwrap();
    let old = save_stopped(&survivor.old_data, Vec::new(), |_| Ok(std::io::sink())).await;
    assert_eq!(survivor.restored.keys, 2, "the new cluster has the whole log");
    assert_eq!(old.unwrap().1.manifest.revision, acknowledged);
}

#[tokio::test]
async fn a_new_cluster_is_forced_only_if_there_are_other_members() {
    use store::backup::force_new_cluster;
    let empty = tempfile::tempdir().unwrap();
    assert_eq!(force_new_cluster(&Config::single(empty.path())).await.unwrap(), None);
    let (mut cluster, stopped, _) = stop_leader_with_an_uncommitted_write().await;
    assert!(force_new_cluster(&cluster.config(stopped)).await.unwrap().is_some());
    cluster.start_member(stopped).await;
    put_at(&cluster.client(stopped), "key", "alone").await;
    cluster.stop_member(stopped).await;
    assert_eq!(force_new_cluster(&cluster.config(stopped)).await.unwrap(), None);
}

#[tokio::test]
async fn no_new_cluster_is_forced_if_the_start_would_fail() {
    let (cluster, stopped, _) = stop_leader_with_an_uncommitted_write().await;
    let identity = || fs::read(cluster.directory(stopped).join("identity.json")).unwrap();
    let before = identity();
    let other_name = Config { name: cluster.config((stopped + 1) % 3).name, ..cluster.config(stopped) };
    let too_old = Config { supported_version: 0, ..cluster.config(stopped) };
    for (config, wanted) in [(other_name, "belongs to member"), (too_old, "supports only versions up to 0")] {
        let error = store::backup::force_new_cluster(&config).await.unwrap_err();
        assert!(error.to_string().contains(wanted), "{error}");
        assert_eq!(identity(), before);
    }
}

#[test]
fn a_reset_changes_nothing_if_the_state_is_a_mount_point() {
    in_namespace("backup::a_reset_changes_nothing_if_the_state_is_a_mount_point", async {
        let folder = tempfile::tempdir().unwrap();
        let state = folder.path().join("state");
        fs::create_dir(&state).unwrap();
        mount_tmpfs(&state, 1 << 30);
        let member = start_single(folder.path()).await;
        let revision = put_at(&member.client(), "key", "value").await;
        member.shut_down().await;

        store::backup::keep_one_member(folder.path()).await.unwrap_err();
        let (_, saved) = save_stopped(folder.path(), Vec::new(), |_| Ok(std::io::sink())).await.unwrap();
        assert_eq!(saved.manifest.revision, revision);
    });
}

#[test]
fn a_reset_works_in_a_mount_point() {
    in_namespace("backup::a_reset_works_in_a_mount_point", async {
        let parent = tempfile::tempdir().unwrap();
        let data_dir = parent.path().join("volume");
        fs::create_dir(&data_dir).unwrap();
        mount_tmpfs(&data_dir, 1 << 30);
        let member = start_single(&data_dir).await;
        put_at(&member.client(), "key", "value").await;
        member.shut_down().await;

        let survivor = store::backup::keep_one_member(&data_dir).await.unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1, "nothing is kept outside the volume");
        let member = start_single(&data_dir).await;
        assert_eq!(member.status().identity, survivor.restored.identity);
        assert_eq!(member.client().range(get("key")).await.unwrap().kvs[0].value, "value");
        member.shut_down().await;
    });
}

#[test]
fn the_error_for_a_backup_of_a_read_only_directory_has_advice() {
    in_namespace("backup::the_error_for_a_backup_of_a_read_only_directory_has_advice", async {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        mount_tmpfs(data_dir, 1 << 30);
        start_single(data_dir).await.shut_down().await;
        let mounted = std::process::Command::new("mount").args(["--bind", "-o", "ro"]).args([data_dir; 2]).status();
        assert!(mounted.unwrap().success());

        let error = save_stopped(data_dir, Vec::new(), |_| Ok(std::io::sink())).await.unwrap_err();
        assert!(error.to_string().contains("cp -aL"), "{error}");
    });
}

#[tokio::test]
async fn backups_and_exports_have_a_storage_version() {
    let folder = tempfile::tempdir().unwrap();
    let (member, backup) = member_with_backup(&folder).await;
    member.shut_down().await;
    let export = store::backup::Contents::default().write(Vec::<u8>::new()).unwrap();
    // In a page of bbolt, a value follows its key.
    let row: &[u8] = b"storageVersion3.5.0";
    for file in [fs::read(backup).unwrap(), export] {
        assert!(file.windows(row.len()).any(|window| window == row));
    }
}

/// Clients keep the revisions of the first restore. A watch from a future revision gets neither events nor an error.
#[tokio::test]
async fn the_restore_of_a_newer_backup_continues_above_that_of_an_older_one() {
    let folder = tempfile::tempdir().unwrap();
    let (member, older) = member_with_backup(&folder).await;
    let newer = folder.path().join("newer");
    save(&member, &newer).await;
    member.shut_down().await;
    let archive = Archive::open(&older).unwrap();
    let a_week_old = Origin::new(&archive, Some(7 * 86_400 * 100_000)).unwrap();
    let first = restore(&archive, &single(&folder.path().join("first")), a_week_old).unwrap();
    let second = restore_single(&newer, &folder.path().join("second"));
    assert!(second.revision > first.revision, "{first:?} {second:?}");
}

#[tokio::test]
async fn restores_of_an_empty_store_do_not_double_its_revision() {
    let folder = tempfile::tempdir().unwrap();
    let mut revisions = Vec::new();
    for (old, new) in [("a", "b"), ("b", "c")] {
        let data_dir = folder.path().join(old);
        let (member, backup) = (start_single(&data_dir).await, data_dir.with_extension("backup"));
        save(&member, &backup).await;
        member.shut_down().await;
        revisions.push(restore_single(&backup, &folder.path().join(new)).revision);
    }
    assert!((revisions[0] + 1..2 * revisions[0]).contains(&revisions[1]), "{revisions:?}");
}
