//! One follower has a fault for a long time. The logs stay bounded, the others keep their pace, and the follower catches up by itself.

use store_sim::cluster::DISK_LATENCY_MAX;

use super::*;

/// Writes of one phase. Each takes a block of 4 KiB, so they add up to more than [`LOG_BYTES_MAX`].
const WRITES: usize = 400;
const WRITE_PAUSE: Duration = Duration::from_millis(100);
/// About twice the limit for members that are in step: a purge waits for entries that are being sent.
const LOG_BYTES_MAX: u64 = 1 << 20;

struct Scenario {
    cluster: Cluster,
    faulty: usize,
    /// Sum of the latencies of one phase before the fault.
    healthy_latency: Duration,
}

impl Scenario {
    async fn start(seed: u64) -> Self {
        let cluster = new_cluster(3, seed);
        for member in 0..3 {
            cluster.start(member).await.unwrap();
        }
        wait_for_version(&cluster, version::NEWEST).await;
        let healthy_latency = write_with_bounded_logs(&cluster).await;
        let faulty = (leader(&cluster).await + 1) % 3;
        Self { cluster, faulty, healthy_latency }
    }

    async fn assert_pace_and_bounded_logs(&self) {
        let (latency, healthy) = (write_with_bounded_logs(&self.cluster).await, self.healthy_latency);
        // The quorum no longer has the faster one of two followers.
        assert!(latency < 2 * healthy, "the writes took {latency:?}, and {healthy:?} before the fault");
    }

    async fn repair_and_assert_catch_up(&self) {
        let cluster = &self.cluster;
        put(cluster, leader(cluster).await, "last").await.unwrap();
        cluster.network.heal();
        cluster.set_disk_latency(self.faulty, DISK_LATENCY_MAX);
        cluster.start(self.faulty).await.unwrap();
        assert_eq!(get(cluster, self.faulty).await, Some(Bytes::from_static(b"last")));
        Online::default().check(cluster).unwrap();
    }
}

/// Writes at the leader, and checks all logs after each write. Returns the sum of the latencies.
async fn write_with_bounded_logs(cluster: &Cluster) -> Duration {
    let running = cluster.running(leader(cluster).await).unwrap();
    let mut latency = Duration::ZERO;
    for write in 0..WRITES {
        // A slow link does not delay shorter messages.
        let request = pb::PutRequest { key: "key".into(), value: vec![7u8; 256].into(), ..Default::default() };
        let sent = Instant::now();
        call(&running, running.store.put(request)).await.unwrap();
        latency += sent.elapsed();
        for member in 0..cluster.len() {
            let bytes = cluster.disk(member).allocated();
            assert!(bytes <= LOG_BYTES_MAX, "member {member} has {bytes} bytes of log after write {write}");
        }
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    latency
}

// proves: ST-03
// proves: ST-04
#[tokio::test(start_paused = true)]
async fn a_member_that_is_down_for_a_day_does_not_hinder_the_others_and_catches_up() {
    let scenario = Scenario::start(20).await;
    scenario.cluster.crash(scenario.faulty);
    scenario.assert_pace_and_bounded_logs().await;
    // The heartbeats of a day would take too long, so the clock jumps. That can cause an election.
    tokio::time::advance(Duration::from_secs(24 * 3600)).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    scenario.assert_pace_and_bounded_logs().await;
    scenario.repair_and_assert_catch_up().await;
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_member_does_not_hinder_the_others_and_catches_up() {
    let scenario = Scenario::start(21).await;
    let (cluster, faulty) = (&scenario.cluster, scenario.faulty);
    for other in (0..3).filter(|member| *member != faulty) {
        cluster.network.cut(id(cluster, other), id(cluster, faulty));
        cluster.network.cut(id(cluster, faulty), id(cluster, other));
    }
    scenario.assert_pace_and_bounded_logs().await;
    scenario.repair_and_assert_catch_up().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_slow_link_does_not_hinder_the_others_and_catches_up() {
    let scenario = Scenario::start(22).await;
    // Entries time out while heartbeats arrive, so the member counts as live and needs ever more of the log.
    scenario.cluster.network.slow_down(id(&scenario.cluster, scenario.faulty), Duration::from_secs(3));
    scenario.assert_pace_and_bounded_logs().await;
    scenario.repair_and_assert_catch_up().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_with_little_bandwidth_gets_a_large_entry() {
    let Scenario { cluster, faulty, .. } = Scenario::start(24).await;
    let leading = leader(&cluster).await;
    cluster.network.limit_rate(id(&cluster, faulty), 128 << 10);
    // The write now needs the slow member, and takes 4 s to reach it.
    cluster.crash(3 - leading - faulty);
    let running = cluster.running(leading).unwrap();
    let request = pb::PutRequest { key: "large".into(), value: vec![7u8; 512 << 10].into(), ..Default::default() };
    call(&running, running.store.put(request)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_slow_disk_does_not_hinder_the_others_and_catches_up() {
    let scenario = Scenario::start(23).await;
    scenario.cluster.set_disk_latency(scenario.faulty, Duration::from_secs(3));
    scenario.assert_pace_and_bounded_logs().await;
    scenario.repair_and_assert_catch_up().await;
}
