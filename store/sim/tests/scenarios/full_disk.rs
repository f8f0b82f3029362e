//! Members whose disks are full. The clock is simulated.

use futures::StreamExt;
use store_client::Error;

use super::*;

/// Long enough for the members to measure their disks, elect a leader and change alarms.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// Returns the cluster and its leader.
async fn start(members: usize, seed: u64) -> (Cluster, usize) {
    let cluster = new_cluster(members, seed);
    for member in 0..members {
        cluster.start(member).await.unwrap();
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let leading = leader(&cluster).await;
    put(&cluster, leading, "before").await.unwrap();
    (cluster, leading)
}

pub(super) async fn set_full(cluster: &Cluster, members: &[usize], is_full: bool) {
    for member in members {
        cluster.running(*member).unwrap().process.set_disk_full(is_full);
    }
    tokio::time::sleep(SETTLE_TIME).await;
}

async fn assert_paused(cluster: &Cluster, member: usize) {
    assert_eq!(put(cluster, member, "rejected").await, Err(Error::UNHEALTHY.to_string()));
}

/// Asserts that no request of this member was recorded.
fn assert_sent_nothing(cluster: &Cluster, member: usize) {
    let recorded = cluster.network.take_recorded();
    assert!(recorded.iter().all(|request| request.from != id(cluster, member)), "{recorded:?}");
}

async fn assert_only_deletes(cluster: &Cluster, member: usize) {
    assert_eq!(put(cluster, member, "rejected").await, Err(Error::NO_SPACE.to_string()));
    let running = cluster.running(member).unwrap();
    let request = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    call(&running, running.store.delete_range(request)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_minority_with_full_disks_blocks_no_writes_and_catches_up() {
    // Offset 0 is the leader.
    for (members, offsets) in [(3, vec![1]), (3, vec![0]), (5, vec![0, 1])] {
        let (cluster, leading) = start(members, 31).await;
        let full: Vec<usize> = offsets.into_iter().map(|offset: usize| (leading + offset) % members).collect();
        set_full(&cluster, &full, true).await;
        let last_index = || cluster.running(full[0]).unwrap().member.status().last_index;
        let before = last_index();
        for _ in 0..300 {
            put(&cluster, (leading + 2) % members, "after").await.unwrap();
        }
        tokio::time::sleep(SETTLE_TIME).await;
        assert_paused(&cluster, full[0]).await;
        assert_eq!(last_index(), before);
        store_sim::checks::log_is_bounded(&cluster).unwrap();

        set_full(&cluster, &full, false).await;
        for member in &full {
            put(&cluster, *member, "last").await.unwrap();
            assert_eq!(get(&cluster, *member).await, Some(Bytes::from_static(b"last")));
        }
        Online::default().check(&cluster).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_ends_a_watch_that_requests_progress() {
    let (cluster, leading) = start(3, 34).await;
    let full = (leading + 1) % 3;
    let running = cluster.running(full).unwrap();
    let request = pb::WatchCreateRequest { key: "other".into(), ..Default::default() };
    let mut watch = call(&running, running.store.watch(request)).await.unwrap();
    assert!(watch.next().await.is_some());
    set_full(&cluster, &[full], true).await;
    watch.progress_requester()();
    assert!(watch.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_takes_part_while_another_one_is_down() {
    for offset in [0, 2] {
        let (cluster, leading) = start(3, 32).await;
        let (full, down) = ((leading + 1) % 3, (leading + offset) % 3);
        set_full(&cluster, &[full], true).await;
        put(&cluster, leading, "missed").await.unwrap();
        cluster.crash(down);
        tokio::time::sleep(SETTLE_TIME).await;
        assert_only_deletes(&cluster, full).await;

        cluster.start(down).await.unwrap();
        tokio::time::sleep(SETTLE_TIME).await;
        put(&cluster, down, "after").await.unwrap();
        assert_paused(&cluster, full).await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_disks_of_all_members_raise_the_alarm_until_a_quorum_has_space() {
    let (cluster, _) = start(3, 33).await;
    set_full(&cluster, &[0, 1, 2], true).await;
    for member in 0..3 {
        assert_only_deletes(&cluster, member).await;
    }
    set_full(&cluster, &[0], false).await;
    assert_only_deletes(&cluster, 0).await;
    set_full(&cluster, &[1], false).await;
    put(&cluster, 0, "after").await.unwrap();
    assert_paused(&cluster, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_does_not_campaign_when_the_process_of_the_leader_ends() {
    let (cluster, leading) = start(3, 35).await;
    let (full, other) = ((leading + 1) % 3, (leading + 2) % 3);
    set_full(&cluster, &[full], true).await;
    // The other member must not be elected first.
    cluster.network.cut(id(&cluster, other), id(&cluster, full));
    cluster.network.record(Method::PreVote);
    cluster.crash(leading);
    // Without a quorum the pause ends after three checks, which take at least two seconds.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_sent_nothing(&cluster, full);
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_does_not_campaign_after_its_repair() {
    let (cluster, leading) = start(3, 36).await;
    let full = (leading + 1) % 3;
    let running = cluster.running(full).unwrap();
    // The repair must begin before the pause and end during it. Its five messages take 15.5 s, so it ends between two checks of the
    // disk, which would disable elections again.
    cluster.network.slow_down_method(Method::Snapshot, Duration::from_millis(3_100));
    running.member.suspend();
    let until = Instant::now() + 2 * TIMEOUT;
    while cluster.network.take_recorded().is_empty() {
        assert!(Instant::now() < until, "no repair begins");
        cluster.network.record(Method::Snapshot);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.network.record(Method::PreVote);
    set_full(&cluster, &[full], true).await;
    assert_paused(&cluster, full).await;
    assert_sent_nothing(&cluster, full);

    // The first repair was complete: no further one can arrive.
    cluster.network.heal();
    cluster.network.slow_down_method(Method::Snapshot, Duration::from_secs(3600));
    set_full(&cluster, &[full], false).await;
    put(&cluster, full, "after").await.unwrap();
}
