//! Tests for the correctness bugs that etcd has recorded, named after their numbers in etcd's issue tracker. Those of bugs 13766,
//! 14685, 17247, 17780, 18055 and 20271 are in `src/state/recorded_bugs.rs`. `mvcc/tests/regressions.rs` has 19179 and further ones.

use crate::channel::*;
use crate::support::*;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use store::peer::Method;
use store::start;
use store_client::{Error, WatchEvent};
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::watch_request::RequestUnion;
use store_wal::disk::{Disk, File, RealDisk};
use tokio::sync::watch;

/// The revision of a member after it has applied all committed entries.
async fn final_revision(cluster: &Cluster, index: usize) -> i64 {
    let store = cluster.client(index);
    let read = eventually("the member serves a read", || async { store.range(get("k")).await.ok() }).await;
    read.header.unwrap().revision
}

/// etcd 14571: a member that got a snapshot lacked replicated state that decides over commands, and applied what the others
/// rejected. In etcd that were users and roles; here it would be alarms.
// proves: ST-40
#[tokio::test]
async fn bug_14571_a_member_with_a_snapshot_rejects_what_the_others_reject() {
    let mut cluster = Cluster::start(|config| {
        config.catch_up_entries = 5;
        config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    })
    .await;
    let behind = cluster.follower().await;
    cluster.stop_member(behind).await;
    let leader = cluster.leader().await;
    let store = cluster.client(leader);
    let mut last = 0;
    for round in 0..60 {
        last = put_at(&store, "k", &round.to_string()).await;
    }
    let (action, alarm) = (pb::alarm_request::AlarmAction::Activate as i32, pb::AlarmType::Nospace as i32);
    let request = pb::AlarmRequest { action, member_id: cluster.id(leader), alarm };
    unary::<_, pb::AlarmResponse>(&connect(cluster.member(leader)).await, ALARM, request).await.unwrap();
    let snapshots = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&snapshots);
    cluster.net.observe(move |_, method| {
        if method == Method::Snapshot {
            seen.fetch_add(1, Ordering::SeqCst);
        }
    });
    let attempted = || async {
        cluster.member(leader).flush().await.unwrap();
        (snapshots.load(Ordering::SeqCst) > 0).then_some(())
    };
    eventually("the leader has purged the log that the member lacks", attempted).await;
    cluster.start_member(behind).await;
    let caught_up = || async { (cluster.member(behind).status().revision == last).then_some(()) };
    eventually("the member has the snapshot", caught_up).await;
    assert_eq!(cluster.client(behind).put(put("k", "more")).await, Err(Error::NO_SPACE));
    let deleted = cluster.client(behind).delete_range(delete("k")).await.unwrap().header.unwrap().revision;
    assert_eq!(deleted, last + 1, "the rejected write made a revision");
    for index in 0..3 {
        assert_eq!(final_revision(&cluster, index).await, deleted);
    }
}

/// The operating system's disk, on which writes of the log wait while the gate is closed.
pub(crate) struct GatedDisk {
    pub(crate) inner: RealDisk,
    pub(crate) open: watch::Receiver<bool>,
}

struct GatedFile {
    inner: Arc<dyn File>,
    open: watch::Receiver<bool>,
}

impl GatedDisk {
    fn gate(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(GatedFile { inner: file, open: self.open.clone() })
    }
}

impl Disk for GatedDisk {
    fn create_dir_all(&self, dir: &Path) -> std::io::Result<()> {
        self.inner.create_dir_all(dir)
    }

    fn lock(&self, path: &Path) -> std::io::Result<Box<dyn Send + Sync>> {
        self.inner.lock(path)
    }

    fn list(&self, dir: &Path) -> std::io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path) -> std::io::Result<Arc<dyn File>> {
        Ok(self.gate(self.inner.open(path)?))
    }

    fn create_zeroed(&self, path: &Path, bytes: u64) -> std::io::Result<Arc<dyn File>> {
        Ok(self.gate(self.inner.create_zeroed(path, bytes)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> std::io::Result<()> {
        self.inner.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> std::io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn entropy(&self) -> u64 {
        self.inner.entropy()
    }
}

impl File for GatedFile {
    fn bytes(&self) -> std::io::Result<u64> {
        self.inner.bytes()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        self.inner.read_exact_at(buffer, offset)
    }

    fn write_durable(&self, blocks: &[u8], offset: u64) -> std::io::Result<()> {
        // A test that fails drops the closed gate, and must not hang.
        while !*self.open.borrow() && self.open.has_changed().is_ok() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.inner.write_durable(blocks, offset)
    }
}

/// etcd 14370: a single member acknowledged writes before its own log was synced. Here a write is not acknowledged, readable or
/// watchable before.
// proves: ST-40
// proves: ST-02
#[tokio::test(flavor = "multi_thread")]
async fn bug_14370_a_single_member_shows_nothing_before_its_own_sync() {
    let directory = tempfile::tempdir().unwrap();
    let (gate, open) = watch::channel(true);
    let mut config = single(directory.path());
    let disk = Arc::new(GatedDisk { inner: RealDisk::default(), open });
    config.log_environment = Some(store_wal::Environment { disk, ..Default::default() });
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let store = member.client();
    let mut watch = store.watch(watch_all(0)).await.unwrap();
    assert!(matches!(next(&mut watch).await, Some(WatchEvent::Created { revision: 1 })));

    gate.send_replace(false);
    let mut pending = Box::pin(store.put(put("a", "1")));
    let short = std::time::Duration::from_millis(200);
    assert!(tokio::time::timeout(short, &mut pending).await.is_err(), "acknowledged before it was durable");
    for serializable in [false, true] {
        let read = store.range(pb::RangeRequest { serializable, ..get("a") }).await.unwrap();
        assert_eq!(read.kvs, [], "readable before it was durable");
    }
    let early = tokio::time::timeout(short, futures::StreamExt::next(&mut watch)).await;
    assert!(early.is_err(), "watchable before it was durable: {early:?}");

    gate.send_replace(true);
    assert_eq!(pending.await.unwrap().header.unwrap().revision, 2);
    assert!(matches!(next(&mut watch).await, Some(WatchEvent::Events { .. })));
    member.shut_down().await;
}

/// etcd 15220: a progress notification overtook events that were still queued.
// proves: ST-40
// proves: ST-18
#[tokio::test(flavor = "multi_thread")]
async fn bug_15220_no_event_follows_a_progress_notification_that_covers_it() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    let store = member.client();
    let mut watch = store.watch(watch_all(0)).await.unwrap();
    let writer = async {
        let mut last = 0;
        for round in 0..300 {
            last = put_at(&store, "k", &round.to_string()).await;
        }
        last
    };
    let reader = async {
        let (mut marked, mut seen, mut notifications) = (0, 1, 0);
        while seen < 301 {
            watch.request_progress();
            // Both share one task: notifications alone must not block the writer.
            tokio::task::yield_now().await;
            match next(&mut watch).await.unwrap() {
                WatchEvent::Events { events, .. } => {
                    for event in events.iter() {
                        let revision = event.kv.as_ref().unwrap().mod_revision;
                        assert!(revision > marked, "event {revision} after the notification for {marked}");
                        assert_eq!(revision, seen + 1);
                        seen = revision;
                    }
                }
                WatchEvent::Progress { revision } => {
                    assert_eq!(revision, seen, "a notification for another revision than the last event");
                    (marked, notifications) = (revision, notifications + 1);
                }
                WatchEvent::Created { .. } => {}
                other => panic!("unexpected {other:?}"),
            }
        }
        notifications
    };
    let (last, notifications) = tokio::join!(writer, reader);
    assert_eq!(last, 301);
    assert!(notifications > 0, "there was no notification");
    member.shut_down().await;
}

/// Checks that events follow the revision `seen` without a gap, or that a progress notification is for it. Returns the new `seen`.
fn check_order(response: &pb::WatchResponse, mut seen: i64) -> i64 {
    assert!(!response.canceled, "{response:?}");
    if response.events.is_empty() {
        assert_eq!(response.header.as_ref().unwrap().revision, seen, "a notification for another revision");
    }
    for event in &response.events {
        seen += 1;
        assert_eq!(event.kv.as_ref().unwrap().mod_revision, seen);
    }
    seen
}

/// etcd 15220 on a gRPC stream, where one notification covers all watches.
// proves: ST-40
// proves: ST-18
#[tokio::test]
async fn bug_15220_a_progress_notification_waits_for_all_watches_of_a_grpc_stream() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let store = member.client();
    for _ in 0..10 {
        put_at(&store, "k", "x").await;
    }
    let mut stream = Watches::open(&connect(&member).await, &[]).await.unwrap();
    // With one thread the requests arrive together, so the last watch is still behind when progress is requested.
    let mut seen = [1_i64; 4];
    for _ in seen {
        stream.send(RequestUnion::CreateRequest(watch_all(2))).await;
    }
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let notification = loop {
        let response = stream.next().await;
        let Ok(id) = usize::try_from(response.watch_id) else { break response };
        if !response.created {
            seen[id] = check_order(&response, seen[id]);
        }
    };
    assert_eq!(seen, [notification.header.unwrap().revision; 4]);
    drop(stream);
    member.shut_down().await;
}

/// Purges the logs of the others until the leader tries to send a snapshot to a member that is cut off. Returns an open gate that
/// counts the member's responses: one to the announcement of a snapshot, and one to each piece.
async fn force_snapshot(cluster: &Cluster, behind: usize) -> Arc<Gate> {
    let [calls, responses] = [false, true].map(|counts_responses| {
        let gate = cluster.net.hold(Method::Snapshot, Some(cluster.id(behind)), counts_responses, 0);
        gate.permits.close();
        gate
    });
    let attempted = || async {
        for index in (0..3).filter(|index| *index != behind) {
            cluster.member(index).flush().await.unwrap();
        }
        (calls.reached.load(Ordering::SeqCst) > 0).then_some(())
    };
    eventually("the leader has purged the log that the member lacks", attempted).await;
    responses
}

/// etcd 15271: a watch at a member that got a snapshot went back in time.
// proves: ST-40
// proves: ST-04
#[tokio::test]
async fn bug_15271_a_watch_keeps_its_position_across_a_snapshot() {
    let cluster = Cluster::start(|config| config.catch_up_entries = 5).await;
    let behind = cluster.follower().await;
    let mut watch = cluster.client(behind).watch(watch_all(0)).await.unwrap();
    let Some(WatchEvent::Created { revision: start }) = next(&mut watch).await else { panic!("not created") };
    let store = cluster.client(cluster.leader().await);
    let mut last = put_at(&store, "seen", "1").await;
    assert_eq!(revisions_until(&mut watch, last).await, [start + 1]);

    cluster.net.cut(cluster.member(behind).status().identity.member_id);
    let store = cluster.client(cluster.leader_besides(behind).await);
    for round in 0..60 {
        last = put_at(&store, &format!("k{}", round % 5), &round.to_string()).await;
    }
    let responses = force_snapshot(&cluster, behind).await;
    for round in 60..70 {
        last = put_at(&store, &format!("k{}", round % 5), &round.to_string()).await;
    }
    cluster.net.heal();
    assert_eq!(revisions_until(&mut watch, last).await, (start + 2..=last).collect::<Vec<_>>());
    assert!(responses.reached.load(Ordering::SeqCst) > 1, "the member received no piece of a snapshot");
}

/// etcd 17529: compaction passed a starved watcher, which then silently missed events.
// proves: ST-40
// proves: ST-21
#[tokio::test]
async fn bug_17529_a_watcher_below_the_compaction_is_cancelled_and_never_skips() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    let store = member.client();
    let first = put_at(&store, "k", "0").await;
    // A slow reader: it starts in the past, so that its history comes from the backend.
    let mut slow = store.watch(watch_all(first)).await.unwrap();
    let mut last = first;
    for round in 0..50 {
        last = put_at(&store, "k", &round.to_string()).await;
    }
    store.compact(pb::CompactionRequest { revision: last, physical: true }).await.unwrap();
    assert!(matches!(next(&mut slow).await, Some(WatchEvent::Created { .. })));
    let mut expected = first;
    loop {
        match next(&mut slow).await {
            Some(WatchEvent::Events { events, .. }) => {
                for event in events.iter() {
                    assert_eq!(event.kv.as_ref().unwrap().mod_revision, expected, "a revision was skipped");
                    expected += 1;
                }
                if expected > last {
                    break;
                }
            }
            Some(WatchEvent::Canceled { compact_revision, .. }) => {
                assert_eq!(compact_revision, last);
                break;
            }
            other => panic!("unexpected {other:?}"),
        }
    }
    let mut late = store.watch(watch_all(first)).await.unwrap();
    assert!(matches!(next(&mut late).await, Some(WatchEvent::Created { .. })));
    let Some(WatchEvent::Canceled { compact_revision, reason }) = next(&mut late).await else {
        panic!("not cancelled")
    };
    assert_eq!((compact_revision, reason.as_ref()), (last, Error::COMPACTED.message.as_bytes()));
    assert_eq!(next(&mut late).await, None);
    member.shut_down().await;
}

/// etcd 18089: a deletion exactly at the compaction revision was lost.
// proves: ST-40
#[tokio::test]
async fn bug_18089_compaction_and_restart_keep_the_revision_and_the_tombstone() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    let store = member.client();
    put_at(&store, "k", "1").await;
    let deleted = store.delete_range(delete("k")).await.unwrap().header.unwrap().revision;
    store.compact(pb::CompactionRequest { revision: deleted, physical: true }).await.unwrap();
    member.shut_down().await;

    let member = start_single(directory.path()).await;
    let store = member.client();
    assert_eq!(member.status().revision, deleted);
    assert_eq!(member.status().compacted_revision, deleted);
    let mut watch = store.watch(watch_all(deleted)).await.unwrap();
    assert_eq!(revisions_until(&mut watch, deleted).await, [deleted]);
    let compacted = store.range(pb::RangeRequest { revision: deleted - 1, ..get("k") }).await;
    assert_eq!(compacted, Err(Error::COMPACTED));
    member.shut_down().await;
}

/// etcd 18667: only the member that served the client ran the reads of a transaction, so the others did not reject it.
// proves: ST-40
#[tokio::test]
async fn bug_18667_all_members_reject_a_transaction_that_reads_a_compacted_revision() {
    use pb::request_op::Request;
    let cluster = Cluster::start(|config| config.election_timeout = std::time::Duration::from_secs(3)).await;
    let store = cluster.client(cluster.leader().await);
    let past = put_at(&store, "k", "1").await;
    let kept = put_at(&store, "k", "2").await;
    store.compact(pb::CompactionRequest { revision: kept, physical: false }).await.unwrap();
    let read = pb::RangeRequest { revision: past, ..get("k") };
    let operations = [Request::RequestPut(put("a", "1")), Request::RequestRange(read)];
    let success = operations.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
    assert_eq!(store.txn(pb::TxnRequest { success, ..Default::default() }).await, Err(Error::COMPACTED));
    for index in 0..3 {
        assert_eq!(final_revision(&cluster, index).await, kept);
    }
}

/// etcd 20221: a watch that starts in the future got progress notifications and old events at a member that was behind.
// proves: ST-40
#[tokio::test]
async fn bug_20221_a_watch_in_the_future_is_silent_until_its_start() {
    let cluster = Cluster::start(|config| {
        config.catch_up_entries = 5;
        config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    })
    .await;
    let behind = cluster.follower().await;
    let leader = cluster.client(cluster.leader().await);
    let now = put_at(&leader, "k", "0").await;
    let lagging = cluster.client(behind);
    eventually("it has the first write", || async { (cluster.member(behind).status().revision >= now).then_some(()) })
        .await;
    cluster.net.cut(cluster.member(behind).status().identity.member_id);
    let start = now + 50;
    let mut stream = Watches::open(&connect(cluster.member(behind)).await, &[]).await.unwrap();
    assert!(stream.create(watch_all(start)).await.created);
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    // The rejection of an invalid watch shows that the request before it was handled.
    assert!(stream.create(watch_all(-1)).await.canceled, "the gRPC stream is not silent");
    let mut watch = lagging.watch(watch_all(start)).await.unwrap();
    assert!(matches!(next(&mut watch).await, Some(WatchEvent::Created { .. })));
    watch.request_progress();
    let silent = tokio::time::timeout(std::time::Duration::from_millis(50), futures::StreamExt::next(&mut watch)).await;
    assert!(silent.is_err(), "not silent: {silent:?}");

    let store = cluster.client(cluster.leader_besides(behind).await);
    let mut last = now;
    while last < start + 20 {
        last = put_at(&store, "k", "x").await;
    }
    let responses = force_snapshot(&cluster, behind).await;
    for _ in 0..10 {
        last = put_at(&store, "k", "y").await;
    }
    cluster.net.heal();
    assert_eq!(revisions_until(&mut watch, last).await, (start..=last).collect::<Vec<_>>());
    let mut seen = start - 1;
    while seen < last {
        seen = check_order(&stream.next().await, seen);
    }
    assert!(responses.reached.load(Ordering::SeqCst) > 1, "the member received no piece of a snapshot");
}

/// etcd 20418: the response to a request for a read index was used for a later read, which then returned old data.
// proves: ST-40
// proves: ST-06
#[tokio::test(flavor = "multi_thread")]
async fn bug_20418_a_read_index_is_not_used_for_later_reads() {
    let cluster = Cluster::start(|config| config.election_timeout = std::time::Duration::from_secs(3)).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let (writer, reader) = (cluster.client(leader), cluster.client(follower));
    let old = put_at(&writer, "k", "old").await;
    reader.range(get("k")).await.unwrap();

    let replies = cluster.net.hold(Method::ReadIndex, None, true, 0);
    let read = async || reader.range(get("k")).await.unwrap().kvs[0].mod_revision;
    let pause = || tokio::time::sleep(std::time::Duration::from_millis(50));
    let later = async {
        let is_held = || async { (replies.reached.load(Ordering::SeqCst) > 0).then_some(()) };
        eventually("the leader has answered the first read", is_held).await;
        // The follower does not get the next write yet.
        let follower_id = cluster.member(follower).status().identity.member_id;
        let entries = cluster.net.hold(Method::Append, Some(follower_id), false, 0);
        let new = put_at(&writer, "k", "new").await;
        let release = async {
            // The second read waits in the queue behind the first one.
            pause().await;
            replies.permits.close();
            pause().await;
            entries.permits.close();
        };
        let (second, ()) = tokio::join!(read(), release);
        assert_eq!(second, new);
    };
    let (first, ()) = tokio::join!(read(), later);
    assert_eq!(first, old);
}
