//! Requests at a follower whose leader fails.

use super::*;

const LEASE: i64 = 1;
const TTL_SECONDS: i64 = 3;

#[tokio::test(start_paused = true)]
async fn a_renewal_goes_to_the_next_leader_after_a_crash() {
    let (cluster, old) = cluster_with_lease().await;
    cluster.crash(old);
    assert_eq!(renew(&cluster, (old + 1) % 3).await, Ok(TTL_SECONDS));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_does_not_wait_for_a_silent_leader_until_the_lease_expires() {
    let (cluster, old) = cluster_with_lease().await;
    cut_off(&cluster, old);
    assert_eq!(renew(&cluster, (old + 1) % 3).await, Ok(TTL_SECONDS));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_without_a_quorum_reports_that_there_is_no_leader() {
    let (cluster, old) = cluster_with_lease().await;
    cluster.crash(old);
    cluster.crash((old + 2) % 3);
    assert_eq!(renew(&cluster, (old + 1) % 3).await, Err(store_client::Error::NO_LEADER));
}

#[tokio::test(start_paused = true)]
async fn writes_that_wait_for_a_silent_leader_do_not_delay_those_for_the_next_one() {
    let (cluster, old) = cluster_with_lease().await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    cut_off(&cluster, old);
    let until = Instant::now() + TIMEOUT;
    while !others.iter().any(|member| cluster.running(*member).unwrap().member.status().is_leader) {
        assert!(Instant::now() < until, "no leader");
        for member in others {
            let _ = timeout(Duration::from_millis(20), put(&cluster, member, "unknown outcome")).await;
        }
    }
    for member in others {
        timeout(Duration::from_secs(1), put(&cluster, member, "new")).await.expect("the write was delayed").unwrap();
    }
}

fn cut_off(cluster: &Cluster, member: usize) {
    for other in [(member + 1) % 3, (member + 2) % 3] {
        cluster.network.cut(id(cluster, member), id(cluster, other));
        cluster.network.cut(id(cluster, other), id(cluster, member));
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_fails_if_the_lease_is_revoked_while_it_waits_for_the_quorum() {
    let (cluster, leading) = cluster_with_lease().await;
    cluster.network.slow_down_method(Method::Append, Duration::from_millis(100));
    let running = cluster.running(leading).unwrap();
    let revocation = call(&running, running.store.lease_revoke(pb::LeaseRevokeRequest { id: LEASE }));
    let renewal = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        renew(&cluster, leading).await
    };
    let (revoked, renewed) = tokio::join!(revocation, renewal);
    assert_eq!((revoked.is_ok(), renewed), (true, Ok(0)));
}

/// Three members, and the number of their leader.
async fn cluster_with_lease() -> (Cluster, usize) {
    let cluster = new_cluster(3, 19);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    wait_for_version(&cluster, version::NEWEST).await;
    let leading = leader(&cluster).await;
    let running = cluster.running(leading).unwrap();
    call(&running, running.store.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: TTL_SECONDS })).await.unwrap();
    (cluster, leading)
}

async fn renew(cluster: &Cluster, member: usize) -> store_client::Result<i64> {
    let running = cluster.running(member).unwrap();
    let renewal = running.store.lease_keep_alive(pb::LeaseKeepAliveRequest { id: LEASE });
    timeout(TIMEOUT, running.process.run(renewal)).await.unwrap().map(|response| response.ttl)
}
