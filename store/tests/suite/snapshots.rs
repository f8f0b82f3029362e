//! Snapshots for members that are behind: they catch up, and the leader makes as few copies of its state as possible.

use crate::support::*;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use store::peer::Method;

/// More calls than a snapshot in these tests takes.
const ALL_CALLS: usize = 1 << 20;

/// A leader whose follower is down and behind the purged log.
struct Behind {
    cluster: Cluster,
    leader: usize,
    away: usize,
    /// Calls of the leader about snapshots.
    calls: Arc<AtomicUsize>,
    /// Copies of its state that the leader had on disk during these calls.
    copies: Arc<Mutex<HashSet<OsString>>>,
}

impl Behind {
    async fn start() -> Self {
        let mut cluster = Cluster::start(|config| config.catch_up_entries = 5).await;
        let leader = cluster.leader().await;
        let away = cluster.follower().await;
        cluster.stop_member(away).await;
        let (calls, copies) = (Arc::<AtomicUsize>::default(), Arc::<Mutex<HashSet<_>>>::default());
        let (seen_calls, seen_copies) = (Arc::clone(&calls), Arc::clone(&copies));
        let (id, state) = (cluster.member(leader).status().identity.member_id, cluster.directory(leader).join("state"));
        cluster.net.observe(move |caller, method| {
            if caller == id && method == Method::Snapshot {
                let names = std::fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().file_name());
                seen_copies.lock().extend(names.filter(|name| name.to_string_lossy().contains("outgoing")));
                seen_calls.fetch_add(1, Ordering::SeqCst);
            }
        });
        let behind = Self { cluster, leader, away, calls, copies };
        behind.write("old").await;
        eventually("attempts to send a snapshot", || async {
            (behind.calls.load(Ordering::SeqCst) >= 3).then_some(())
        })
        .await;
        behind
    }

    /// Writes more than the log keeps for members that are away.
    async fn write(&self, last: &str) {
        let store = self.cluster.client(self.leader);
        for round in 0..60 {
            put_at(&store, "key", &round.to_string()).await;
        }
        put_at(&store, "key", last).await;
        self.cluster.member(self.leader).flush().await.unwrap();
    }

    /// Stops the third member and holds all heartbeats, until the leader reports that it has no quorum.
    async fn take_quorum_from_leader(&mut self) -> Arc<Gate> {
        self.cluster.stop_member(3 - self.leader - self.away).await;
        let heartbeats = self.cluster.net.hold(Method::Append, None, false, 0);
        let has_no_quorum = || async { (self.cluster.member(self.leader).status().leader == 0).then_some(()) };
        eventually("the leader has no quorum", has_no_quorum).await;
        heartbeats
    }

    /// Waits until the member that was away has a value.
    async fn caught_up(&self, value: &str) {
        let store = self.cluster.client(self.away);
        eventually("the member has caught up", || async {
            let read = store.range(store_types::etcdserverpb::RangeRequest { serializable: true, ..get("key") }).await;
            read.unwrap().kvs.first().is_some_and(|kv| kv.value == value.as_bytes()).then_some(())
        })
        .await;
    }
}

// proves: ST-04
#[tokio::test]
async fn the_leader_makes_no_copy_of_its_state_for_a_member_that_is_down() {
    let mut behind = Behind::start().await;
    assert_eq!(behind.copies.lock().len(), 0);
    behind.cluster.start_member(behind.away).await;
    behind.caught_up("old").await;
}

// proves: ST-04
#[tokio::test]
async fn a_slow_member_needs_one_snapshot_while_clients_write() {
    let mut behind = Behind::start().await;
    let gate = behind.cluster.net.hold_snapshots(0);
    behind.cluster.start_member(behind.away).await;
    behind.copies.lock().clear();
    // The first piece has arrived and the second one is on its way when the log moves on.
    let calls = behind.calls.load(Ordering::SeqCst);
    gate.permits.add_permits(2);
    eventually("a transfer", || async { (behind.calls.load(Ordering::SeqCst) >= calls + 2).then_some(()) }).await;
    behind.write("newer").await;
    behind.write("new").await;
    gate.permits.add_permits(ALL_CALLS);
    behind.caught_up("new").await;
    assert_eq!(behind.copies.lock().len(), 1);
}

#[tokio::test]
async fn a_snapshot_continues_after_the_leader_was_without_a_quorum() {
    let mut behind = Behind::start().await;
    let away = behind.away;
    let gate = behind.cluster.net.hold_snapshots(0);
    behind.cluster.start_member(away).await;
    let received = Arc::<Mutex<HashSet<_>>>::default();
    let (seen, state) = (Arc::clone(&received), behind.cluster.directory(away).join("state"));
    behind.cluster.net.observe(move |_, _| {
        let names = std::fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().file_name());
        seen.lock().extend(names.filter(|name| name.to_string_lossy().contains("incoming")));
    });
    gate.permits.add_permits(2);
    eventually("a transfer", || async { (received.lock().len() == 1).then_some(()) }).await;

    let heartbeats = behind.take_quorum_from_leader().await;
    heartbeats.permits.close();
    gate.permits.close();
    behind.caught_up("old").await;
    assert_eq!(received.lock().len(), 1, "the transfer began again");
}

/// The member may have elected another leader since it sent that response.
#[tokio::test]
async fn an_old_response_to_a_snapshot_does_not_confirm_the_leader() {
    let mut behind = Behind::start().await;
    let (leader, away) = (behind.leader, behind.away);
    let revision = behind.cluster.member(leader).status().revision;
    let responses = behind.cluster.net.hold(Method::Snapshot, None, true, 0);
    behind.cluster.start_member(away).await;
    let passed = AtomicUsize::new(0);
    eventually("only the last response is missing", || async {
        let reached = responses.reached.load(Ordering::SeqCst);
        let is_installed = behind.cluster.member(away).status().revision >= revision;
        if !is_installed {
            responses.permits.add_permits(reached - passed.swap(reached, Ordering::SeqCst));
        }
        is_installed.then_some(())
    })
    .await;
    // With a shorter log, the member cannot replace the leader.
    put_at(&behind.cluster.client(leader), "key", "new").await;

    let heartbeats = behind.take_quorum_from_leader().await;
    responses.permits.close();
    let read = tokio::time::timeout(Duration::from_secs(3), behind.cluster.client(leader).range(get("key"))).await;
    assert!(!matches!(read, Ok(Ok(_))), "the leader served a read without a quorum");
    heartbeats.permits.close();
    behind.caught_up("new").await;
}
