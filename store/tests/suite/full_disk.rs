//! A member whose disk is full. The disk is a small file system in memory, in its own mount namespace.

use crate::mounts::{in_namespace, mount_tmpfs};
use crate::support::*;
use std::path::Path;
use store::{DiskLimits, start};
use store_client::Error;
use store_types::etcdserverpb as pb;

const DISK_BYTES: u64 = 384 << 20;
const LIMITS: DiskLimits = DiskLimits { free_bytes_min: 48 << 20, reserve_bytes: 160 << 20 };

// proves: ST-16
#[test]
fn a_member_on_a_full_disk_deletes_starts_and_recovers() {
    in_namespace("full_disk::a_member_on_a_full_disk_deletes_starts_and_recovers", scenario());
}

async fn scenario() {
    let directory = tempfile::tempdir().unwrap();
    mount_tmpfs(directory.path(), DISK_BYTES);
    let mut config = single(&directory.path().join("store"));
    config.disk_limits = LIMITS;
    config.flush_log_bytes = 8 << 20;
    let member = start(config.clone(), &daemon::Supervisor::new()).await.unwrap();
    let store = member.client();
    let value = "v".repeat(100 << 10);
    for key in 0..100 {
        put_at(&store, &format!("k{key}"), &value).await;
    }

    fill(directory.path(), "other-program");
    eventually("writes are refused", || async {
        (store.put(put("probe", &value)).await == Err(Error::NO_SPACE)).then_some(())
    })
    .await;
    assert_eq!(store.delete_range(delete("k0")).await.unwrap().deleted, 1);
    // The first attempt may come before the reserve is released.
    eventually("the state is flushed", || async { member.flush().await.ok() }).await;
    assert_eq!(store.delete_range(delete("k1")).await.unwrap().deleted, 1);
    member.shut_down().await;

    // Fill the space that was released, too.
    fill(directory.path(), "another-program");
    let member = start(config.clone(), &daemon::Supervisor::new()).await.unwrap();
    let store = member.client();
    assert_eq!(store.put(put("probe", &value)).await, Err(Error::NO_SPACE));
    let rest = pb::DeleteRangeRequest { range_end: "l".into(), ..delete("k") };
    let deleted = store.delete_range(rest).await.unwrap();
    assert_eq!(deleted.deleted, 98);
    let revision = deleted.header.unwrap().revision;
    store.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();

    std::fs::remove_file(directory.path().join("other-program")).unwrap();
    eventually("writes are accepted", || async { store.put(put("probe", &value)).await.ok() }).await;
    let alarms = store.status(pb::StatusRequest {}).await.unwrap().errors;
    assert_eq!(alarms, [""; 0]);
    member.shut_down().await;
}

#[test]
fn a_full_disk_of_the_log_raises_the_alarm() {
    in_namespace("full_disk::a_full_disk_of_the_log_raises_the_alarm", async {
        let (data, wal) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        mount_tmpfs(wal.path(), 64 << 20);
        std::os::unix::fs::symlink(wal.path(), data.path().join("wal")).unwrap();
        let mut config = single(data.path());
        config.disk_limits = DiskLimits { free_bytes_min: 16 << 20, reserve_bytes: 16 << 20 };
        let member = start(config, &daemon::Supervisor::new()).await.unwrap();
        assert!(wal.path().join("reserve").exists());
        let store = member.client();
        put_at(&store, "key", "value").await;

        fill(wal.path(), "other-program");
        eventually("writes are refused", || async {
            (store.put(put("probe", "1")).await == Err(Error::NO_SPACE)).then_some(())
        })
        .await;
        assert_eq!(store.delete_range(delete("key")).await.unwrap().deleted, 1);

        std::fs::remove_file(wal.path().join("other-program")).unwrap();
        eventually("writes are accepted", || async { store.put(put("probe", "1")).await.ok() }).await;
        member.shut_down().await;
    });
}

/// Allocates all free space.
fn fill(directory: &Path, name: &str) {
    let file = std::fs::File::create(directory.join(name)).unwrap();
    loop {
        let status = rustix::fs::statvfs(directory).unwrap();
        let free = status.f_bavail * status.f_frsize;
        // The member may have allocated some of it in between.
        if free == 0 || rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, free).is_ok() {
            return;
        }
    }
}
