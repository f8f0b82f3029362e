//! Members that need longer than a heartbeat interval to respond.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_leader_stays_if_a_round_trip_takes_longer_than_the_heartbeat_interval() {
    for one_way_milliseconds in [60, 180] {
        let cluster = new_cluster(3, 17);
        for member in 0..3 {
            cluster.start(member).await.unwrap();
        }
        let leading = leader(&cluster).await;
        put(&cluster, leading, "value").await.unwrap();
        let before = term(&cluster, leading).await;
        cluster.network.slow_down_method(Method::Append, Duration::from_millis(one_way_milliseconds));
        tokio::time::sleep(TIMEOUT).await;
        for member in 0..3 {
            assert_eq!(term(&cluster, member).await, before, "{one_way_milliseconds} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_sends_one_heartbeat_per_interval() {
    let cluster = new_cluster(2, 18);
    for member in 0..2 {
        cluster.start(member).await.unwrap();
    }
    wait_for_version(&cluster, version::NEWEST).await;
    cluster.network.record(Method::Append);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let heartbeats = cluster.network.take_recorded().len();
    assert!((80..=110).contains(&heartbeats), "{heartbeats}");
}

/// The term in the response to a linearizable read.
async fn term(cluster: &Cluster, member: usize) -> u64 {
    let running = cluster.running(member).unwrap();
    let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
    call(&running, running.store.range(request)).await.unwrap().header.unwrap().raft_term
}

#[tokio::test(start_paused = true)]
async fn a_distant_follower_of_a_busy_leader_serves_linearizable_reads() {
    let cluster = new_cluster(5, 19);
    for member in 0..5 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    put(&cluster, leading, "value").await.unwrap();
    let before = term(&cluster, leading).await;
    for crashed in [1, 2] {
        cluster.crash((leading + crashed) % 5);
    }
    for method in [Method::Append, Method::ReadIndex] {
        cluster.network.slow_down_method(method, Duration::from_millis(190));
    }
    let reads_at_leader = async {
        loop {
            term(&cluster, leading).await;
        }
    };
    let reads_at_follower = async {
        for _ in 0..20 {
            assert_eq!(term(&cluster, (leading + 3) % 5).await, before);
        }
    };
    tokio::select! {
        () = reads_at_leader => {}
        () = reads_at_follower => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_wait_for_the_response_of_a_replaced_leader() {
    let cluster = new_cluster(3, 20);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let old = leader(&cluster).await;
    put(&cluster, old, "value").await.unwrap();
    for other in [(old + 1) % 3, (old + 2) % 3] {
        cluster.network.cut(id(&cluster, old), id(&cluster, other));
        cluster.network.cut(id(&cluster, other), id(&cluster, old));
    }
    let began = Instant::now();
    term(&cluster, (old + 1) % 3).await;
    // The request to the old leader would time out after 2.5 s of simulated time.
    assert!(began.elapsed() < Duration::from_millis(2_500), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_read_fails_at_its_deadline_while_its_request_to_the_leader_hangs() {
    let cluster = new_cluster(3, 21);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    put(&cluster, leading, "value").await.unwrap();
    cluster.network.slow_down_method(Method::ReadIndex, TIMEOUT);
    let running = cluster.running((leading + 1) % 3).unwrap();
    let request = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let began = Instant::now();
    assert_eq!(call(&running, running.store.range(request)).await.unwrap_err(), store_client::Error::TIMEOUT);
    assert!(began.elapsed() < Duration::from_millis(7_100), "{:?}", began.elapsed());
}
