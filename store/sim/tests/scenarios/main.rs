//! Scenarios with faults at certain steps, some of them found by `seeds.rs`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod damage;
mod forwarding;
mod full_disk;
mod latency;
mod long_faults;
mod members;
mod reads;

use std::time::Duration;

use bytes::Bytes;
use store_sim::Trace;
use store_sim::checks::Online;
use store_sim::clients::call;
use store_sim::cluster::Cluster;
use store_sim::network::{HEALTHY, NetworkConditions, Request};
use store_simulated::peer::Method;
use store_types::etcdserverpb as pb;
use store_types::version;
use tokio::time::{Instant, timeout};

/// Timeout of each step: long enough for some elections.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Members that were never started. Their random numbers follow from the seed.
fn new_cluster(members: usize, seed: u64) -> Cluster {
    store_simulated::simulation::random::seed(seed);
    Cluster::new(members, seed, Trace::new(false)).unwrap()
}

async fn leader(cluster: &Cluster) -> usize {
    let until = Instant::now() + TIMEOUT;
    loop {
        for member in 0..cluster.len() {
            if cluster.running(member).is_some_and(|running| running.member.status().is_leader) {
                return member;
            }
        }
        assert!(Instant::now() < until, "no leader");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn put(cluster: &Cluster, member: usize, value: &'static str) -> Result<i64, String> {
    let running = cluster.running(member).unwrap();
    let request = pb::PutRequest { key: "key".into(), value: value.into(), ..Default::default() };
    call(&running, running.store.put(request))
        .await
        .map(|response| response.header.unwrap().revision)
        .map_err(|error| error.to_string())
}

async fn get(cluster: &Cluster, member: usize) -> Option<Bytes> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let running = cluster.running(member).unwrap();
        let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
        if let Ok(response) = call(&running, running.store.range(request)).await {
            return response.kvs.first().map(|kv| kv.value.clone());
        }
        assert!(Instant::now() < until, "member {member} does not answer");
    }
}

fn id(cluster: &Cluster, member: usize) -> u64 {
    cluster.running(member).unwrap().member.status().identity.member_id
}

/// Found by seed 2 of `seeds.rs`. The leader's disk is slow: followers commit a write that the leader's own disk never
/// gets. It crashes and starts again before another member can be elected.
#[tokio::test(start_paused = true)]
async fn a_leader_that_lost_what_its_followers_committed_does_not_go_on_in_its_term() {
    let cluster = new_cluster(3, 7);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    let others: Vec<usize> = (0..3).filter(|member| *member != old).collect();
    put(&cluster, old, "before").await.unwrap();
    cluster.set_disk_latency(old, Duration::from_secs(3600));
    let acknowledged = put(&cluster, old, "committed by the followers").await.unwrap();
    // The followers cannot elect each other, but both are connected to the old leader.
    cluster.network.cut(id(&cluster, others[0]), id(&cluster, others[1]));
    cluster.network.cut(id(&cluster, others[1]), id(&cluster, others[0]));
    cluster.crash(old);
    cluster.set_disk_latency(old, Duration::from_millis(1));
    cluster.start(old).await.unwrap();
    let _ = put(&cluster, old, "another one").await;
    cluster.network.heal();
    leader(&cluster).await;
    assert!(put(&cluster, old, "after").await.unwrap() > acknowledged);
    for member in 0..3 {
        assert_eq!(get(&cluster, member).await, Some(Bytes::from_static(b"after")));
    }
    Online::default().check(&cluster).unwrap();
    for member in 0..3 {
        let store = cluster.running(member).unwrap().store.clone();
        let request = pb::RangeRequest { key: "key".into(), revision: acknowledged, ..Default::default() };
        let then = store.range(request).await.unwrap();
        assert_eq!(then.kvs[0].value, "committed by the followers", "member {member}");
    }
}

/// The write is on two members. One of them is wiped and starts while the other one is down. With the third member, which never
/// got the write, it would be a majority.
#[tokio::test(start_paused = true)]
async fn a_wiped_member_is_rejected_and_the_committed_write_survives() {
    for seed in 0..5 {
        let cluster = new_cluster(3, seed);
        for member in 0..3 {
            cluster.start(member).await.unwrap();
        }
        let intact = leader(&cluster).await;
        let (wiped, behind) = ((intact + 1) % 3, (intact + 2) % 3);
        put(&cluster, wiped, "before").await.unwrap();
        let behind_id = id(&cluster, behind);
        for other in [intact, wiped] {
            cluster.network.cut(id(&cluster, other), behind_id);
            cluster.network.cut(behind_id, id(&cluster, other));
        }
        put(&cluster, intact, "committed").await.unwrap();
        for member in 0..3 {
            cluster.crash(member);
        }
        cluster.network.heal();
        cluster.wipe(wiped).unwrap();
        cluster.start(wiped).await.unwrap();
        cluster.start(behind).await.unwrap();
        let until = Instant::now() + TIMEOUT;
        while cluster.own_failure(wiped).is_none() {
            let elected = [wiped, behind].map(|member| cluster.running(member).unwrap().member.status().is_leader);
            assert_eq!(elected, [false, false], "a leader was elected without the write");
            assert!(Instant::now() < until, "the wiped member is not rejected");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.stop(wiped).await.unwrap();
        cluster.start(intact).await.unwrap();
        assert_eq!(get(&cluster, behind).await, Some(Bytes::from_static(b"committed")));
    }
}

/// After a crash, the flushed state can be ahead of the log. The member must start all the same.
#[tokio::test(start_paused = true)]
async fn a_member_whose_state_is_ahead_of_its_log_comes_back() {
    let cluster = new_cluster(3, 8);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    put(&cluster, old, "before").await.unwrap();
    cluster.set_disk_latency(old, Duration::from_secs(3600));
    let acknowledged = put(&cluster, old, "ahead").await.unwrap();
    let applied = cluster.running(old).unwrap().member.status().applied_index;
    let flush = cluster.running(old).unwrap();
    // The purge that follows the flush waits for the slow disk.
    let _ = timeout(Duration::from_millis(200), flush.member.flush()).await;
    drop(flush);
    cluster.crash(old);
    cluster.set_disk_latency(old, Duration::from_millis(1));
    cluster.start(old).await.unwrap();
    let back = cluster.running(old).unwrap().member.status();
    assert!(back.applied_index <= applied, "{back:?}");
    let after = put(&cluster, old, "after").await;
    let after = match after {
        Ok(revision) => revision,
        Err(_) => {
            leader(&cluster).await;
            put(&cluster, old, "after").await.unwrap()
        }
    };
    assert!(after > acknowledged);
    for member in 0..3 {
        assert_eq!(get(&cluster, member).await, Some(Bytes::from_static(b"after")));
    }
}

fn versions(cluster: &Cluster) -> Vec<u8> {
    let running = (0..cluster.len()).filter_map(|member| cluster.running(member));
    running.map(|running| running.member.status().cluster_version).collect()
}

/// Waits until all members have this cluster version.
async fn wait_for_version(cluster: &Cluster, version: u8) {
    let until = Instant::now() + TIMEOUT;
    while versions(cluster) != vec![version; cluster.len()] {
        assert!(Instant::now() < until, "cluster versions {:?} instead of {version}", versions(cluster));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// An upgrade one member at a time, and the attempt to go back.
#[tokio::test(start_paused = true)]
async fn a_mixed_cluster_writes_for_its_oldest_member_and_rejects_it_after_the_upgrade() {
    let cluster = new_cluster(3, 9);
    let old = 1;
    cluster.set_supported_version(old, version::OLDEST);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    let until = Instant::now() + Duration::from_secs(20);
    while Instant::now() < until {
        for member in 0..3 {
            put(&cluster, member, "mixed").await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(cluster.own_failure(old), None);
    assert_eq!(versions(&cluster), [version::OLDEST; 3]);

    cluster.stop(old).await.unwrap();
    cluster.set_supported_version(old, version::NEWEST);
    cluster.start(old).await.unwrap();
    wait_for_version(&cluster, version::NEWEST).await;
    for member in 0..3 {
        put(&cluster, member, "upgraded").await.unwrap();
    }

    cluster.stop(old).await.unwrap();
    cluster.set_supported_version(old, version::OLDEST);
    let rejected = cluster.start(old).await.unwrap_err();
    assert!(rejected.contains("run a newer release"), "{rejected}");
    leader(&cluster).await;
    assert_eq!(get(&cluster, 0).await, Some(Bytes::from_static(b"upgraded")));
}

/// The cluster version was raised while the member's disk was slow, so its own data has the old one.
#[tokio::test(start_paused = true)]
async fn a_member_that_is_too_old_is_rejected_although_its_own_data_is_old() {
    let cluster = new_cluster(3, 10);
    for member in 0..3 {
        cluster.set_supported_version(member, version::OLDEST);
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    put(&cluster, 0, "old").await.unwrap();
    for member in 0..3 {
        cluster.stop(member).await.unwrap();
        cluster.set_supported_version(member, version::NEWEST);
    }
    let downgraded = 2;
    cluster.set_disk_latency(downgraded, Duration::from_secs(20));
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let until = Instant::now() + TIMEOUT;
    while versions(&cluster)[..2] != [version::NEWEST; 2] {
        assert!(Instant::now() < until, "cluster versions {:?}", versions(&cluster));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.crash(downgraded);
    cluster.set_disk_latency(downgraded, Duration::from_millis(1));
    cluster.set_supported_version(downgraded, version::OLDEST);
    let reason = cluster.start(downgraded).await.unwrap_err();
    assert!(reason.contains("run a newer release"), "{reason}");
}

/// Every request between members arrives twice, and the leader changes meanwhile.
#[tokio::test(start_paused = true)]
async fn a_forwarded_command_is_applied_once_if_its_message_is_repeated() {
    let cluster = new_cluster(3, 11);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    wait_for_version(&cluster, version::NEWEST).await;
    cluster.network.set_conditions(NetworkConditions {
        delay_max: Duration::from_millis(20),
        loss: 0.0,
        repeated: 1.0,
    });
    let mut written = 0;
    for _ in 0..5 {
        let old = leader(&cluster).await;
        for member in 0..3 {
            for _ in 0..5 {
                put(&cluster, member, "once").await.unwrap();
                written += 1;
            }
        }
        cluster.stop(old).await.unwrap();
        cluster.start(old).await.unwrap();
    }
    let store = cluster.running(leader(&cluster).await).unwrap().store.clone();
    let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let found = timeout(TIMEOUT, store.range(request)).await.unwrap().unwrap();
    assert_eq!(found.kvs[0].version, written);
}

/// Found by seed 356. A follower that has not yet applied its log after a crash believes in the oldest cluster version, whose
/// messages have no id. Here such a message is recorded before an upgrade.
#[tokio::test(start_paused = true)]
async fn a_forwarded_command_without_an_id_is_not_applied_if_the_cluster_has_ids() {
    let cluster = new_cluster(3, 13);
    for member in 0..3 {
        cluster.set_supported_version(member, version::OLDEST);
        cluster.start(member).await.unwrap();
    }
    let follower = (leader(&cluster).await + 1) % 3;
    cluster.network.record(Method::Propose);
    put(&cluster, follower, "old").await.unwrap();
    let without_id = cluster.network.take_recorded().pop().unwrap();
    for member in 0..3 {
        cluster.stop(member).await.unwrap();
        cluster.set_supported_version(member, version::NEWEST);
        cluster.start(member).await.unwrap();
    }
    wait_for_version(&cluster, version::NEWEST).await;
    let leading = leader(&cluster).await;
    put(&cluster, leading, "new").await.unwrap();
    cluster.network.repeat(Request { to: id(&cluster, leading), ..without_id }).await.unwrap();
    assert_eq!(get(&cluster, leading).await, Some(Bytes::from_static(b"new")));
}

/// Requests and responses are lost, requests are repeated, and the leader changes. A follower does not know the outcome of a
/// command without a response: it returns an error that means this, and never sends the command again.
#[tokio::test(start_paused = true)]
async fn a_forwarded_command_without_a_response_is_not_repeated() {
    let cluster = new_cluster(3, 12);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    wait_for_version(&cluster, version::NEWEST).await;
    let (mut acknowledged, mut unknown) = (Vec::new(), 0);
    for round in 0..4 {
        cluster.network.set_conditions(NetworkConditions {
            delay_max: Duration::from_millis(20),
            loss: 0.1,
            repeated: 0.5,
        });
        let puts = (0..90).map(|number| {
            let store = cluster.running(number % 3).unwrap().store.clone();
            let key = format!("{round}-{number}");
            async move {
                // One after the other, so that many messages are sent.
                tokio::time::sleep(Duration::from_millis(10) * number as u32).await;
                let request = pb::PutRequest { key: key.clone().into(), ..Default::default() };
                (key, store.put(request).await)
            }
        });
        let leadership = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let old = leader(&cluster).await;
            cluster.crash(old);
            cluster.start(old).await.unwrap();
        };
        let (outcomes, ()) = tokio::join!(futures::future::join_all(puts), leadership);
        for (key, outcome) in outcomes {
            match outcome {
                Ok(_) => acknowledged.push(key),
                Err(error) => unknown += usize::from(error.outcome_unknown()),
            }
        }
        cluster.network.set_conditions(HEALTHY);
        leader(&cluster).await;
    }
    assert!(acknowledged.len() > 10 && unknown > 10, "{} acknowledged, {unknown} unknown", acknowledged.len());
    let store = cluster.running(leader(&cluster).await).unwrap().store.clone();
    let request = pb::RangeRequest { key: "0".into(), range_end: "9".into(), ..Default::default() };
    let found = timeout(TIMEOUT, store.range(request)).await.unwrap().unwrap().kvs;
    let twice: Vec<_> = found.iter().filter(|kv| kv.version != 1).collect();
    assert!(twice.is_empty(), "applied twice: {twice:?}");
    for key in acknowledged {
        assert!(found.iter().any(|kv| kv.key == key), "{key} is lost");
    }
}

/// The leader writes checkpoints with the remaining time of long leases. The next leader must respect a renewal after that.
// proves: ST-22
#[tokio::test(start_paused = true)]
async fn a_renewed_lease_has_its_whole_time_under_the_next_leader() {
    const TTL_SECONDS: i64 = 600;
    let cluster = new_cluster(3, 9);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    put(&cluster, old, "ready").await.unwrap();
    let store = cluster.running(old).unwrap().store.clone();
    let id = store.lease_grant(pb::LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 }).await.unwrap().id;
    tokio::time::sleep(Duration::from_secs(400)).await;
    assert_eq!(store.lease_keep_alive(pb::LeaseKeepAliveRequest { id }).await.unwrap().ttl, TTL_SECONDS);
    drop(store);
    cluster.crash(old);
    let new = leader(&cluster).await;
    let store = cluster.running(new).unwrap().store.clone();
    let left = store.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await.unwrap().ttl;
    assert!(left > TTL_SECONDS - 60, "{left} s are left");
}

/// Found by seed 4028. The leader appends the revocation of an expired lease without a quorum, and its next attempts are refused.
/// The entry is committed when the followers are back.
// proves: ST-22
#[tokio::test(start_paused = true)]
async fn a_lease_is_not_renewed_while_its_revocation_may_be_in_the_log() {
    for seed in 0..10 {
        let cluster = new_cluster(2, seed);
        for member in 0..2 {
            cluster.start(member).await.unwrap();
        }
        let leading = leader(&cluster).await;
        put(&cluster, leading, "ready").await.unwrap();
        let store = cluster.running(leading).unwrap().store.clone();
        let lease = store.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await.unwrap().id;
        tokio::time::sleep(Duration::from_millis(1_900)).await;
        cluster.network.cut(id(&cluster, leading), id(&cluster, 1 - leading));
        tokio::time::sleep(Duration::from_secs(10)).await;
        cluster.network.heal();
        let renewed = store.lease_keep_alive(pb::LeaseKeepAliveRequest { id: lease }).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        if renewed.is_ok_and(|renewed| renewed.ttl > 0) {
            let left = store.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: lease, keys: false }).await.unwrap();
            assert_ne!(left.ttl, -1, "seed {seed}: the renewed lease has ended");
        }
    }
}

/// A live follower behind a slow link gets further and further behind while clients write. The leader must not keep all of the
/// log for it.
// proves: ST-04
#[tokio::test(start_paused = true)]
async fn a_follower_that_is_too_slow_for_the_log_gets_a_snapshot() {
    const VALUE_BYTES: usize = 256 << 10;
    const LOG_BYTES_MAX: u64 = 12 << 20;
    let cluster = new_cluster(3, 10);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    put(&cluster, leading, "ready").await.unwrap();
    let slow = (leading + 1) % 3;
    // Fast enough to count as live.
    cluster.network.slow_down(id(&cluster, slow), Duration::from_millis(1_500));
    let store = cluster.running(leading).unwrap().store.clone();
    for _ in 0..192 {
        let value = Bytes::from(vec![7; VALUE_BYTES]);
        let response = store.put(pb::PutRequest { key: "key".into(), value, ..Default::default() }).await.unwrap();
        // A small state is cheaper to send than the log.
        let revision = response.header.unwrap().revision;
        store.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    }
    // From the log alone, the follower would need three times as long.
    let deadline = Instant::now() + Duration::from_secs(5);
    let log_bytes = || cluster.disk(leading).allocated();
    while log_bytes() > LOG_BYTES_MAX {
        assert!(Instant::now() < deadline, "the leader keeps {} bytes of log", log_bytes());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    put(&cluster, leading, "last").await.unwrap();
    assert_eq!(get(&cluster, slow).await, Some(Bytes::from_static(b"last")));
}

/// Found by seed 41 of the simulation. The alarm for a full disk is proposed while no other member runs, and committed when the disk
/// has space again.
#[tokio::test(start_paused = true)]
async fn an_alarm_that_is_raised_too_late_ends_too() {
    let cluster = new_cluster(3, 13);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    put(&cluster, leading, "before").await.unwrap();
    let others: Vec<_> = cluster.all_running().into_iter().filter(|(member, _)| *member != leading).collect();
    others.iter().for_each(|(_, running)| running.process.pause());
    let process = cluster.running(leading).unwrap().process.clone();
    process.set_disk_full(true);
    tokio::time::sleep(Duration::from_secs(12)).await;
    process.set_disk_full(false);
    tokio::time::sleep(Duration::from_secs(12)).await;
    others.iter().for_each(|(_, running)| running.process.resume());
    tokio::time::sleep(Duration::from_secs(12)).await;
    let until = Instant::now() + TIMEOUT;
    while let Err(error) = put(&cluster, leading, "after").await {
        assert!(Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Every write takes a whole block of the log, however small it is.
// proves: ST-03
#[tokio::test(start_paused = true)]
async fn small_writes_are_purged_long_before_their_payload_is_as_long_as_the_limit() {
    const LOG_BYTES_MAX: u64 = 512 << 10;
    let cluster = new_cluster(1, 14);
    cluster.start(0).await.unwrap();
    for _ in 0..250 {
        put(&cluster, 0, "small").await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    let bytes = cluster.disk(0).allocated();
    assert!(bytes < LOG_BYTES_MAX, "the log has {bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_stopping_leader_does_not_choose_a_dead_successor() {
    // In simulated time. No election timeout ends this soon.
    const THREE_HEARTBEATS: Duration = Duration::from_millis(300);
    let cluster = new_cluster(5, 7);
    for member in 0..5 {
        cluster.start(member).await.unwrap();
    }
    leader(&cluster).await;
    wait_for_version(&cluster, version::NEWEST).await;
    tokio::time::sleep(THREE_HEARTBEATS).await;
    let old = leader(&cluster).await;
    // All logs are equal, and the highest id wins a tie.
    cluster.crash((0..5).filter(|member| *member != old).max_by_key(|member| id(&cluster, *member)).unwrap());
    tokio::time::sleep(THREE_HEARTBEATS).await;
    let check = async {
        tokio::time::sleep(THREE_HEARTBEATS).await;
        cluster.all_running().iter().any(|(member, running)| *member != old && running.member.status().is_leader)
    };
    let (stopped, has_successor) = tokio::join!(cluster.stop(old), check);
    stopped.unwrap();
    assert!(has_successor);
}
