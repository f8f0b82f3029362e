//! Linearizable reads.

use super::*;

// proves: ST-06
#[tokio::test(start_paused = true)]
async fn a_follower_of_three_members_reads_the_latest_write_without_a_round_of_heartbeats() {
    let cluster = new_cluster(3, 16);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    let follower = (leading + 1) % 3;
    put(&cluster, leading, "new").await.unwrap();
    assert_eq!(get(&cluster, follower).await, Some(Bytes::from_static(b"new")));
    // No further heartbeat arrives before `get` gives up.
    cluster.network.slow_down_method(Method::Append, 2 * TIMEOUT);
    assert_eq!(get(&cluster, follower).await, Some(Bytes::from_static(b"new")));
}
