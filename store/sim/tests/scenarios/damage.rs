//! Members whose database was found damaged: out of service until it is replaced.

use std::collections::BTreeSet;
use store_client::Error;
use store_sim::cluster::{CATCH_UP_ENTRIES, peer_url};

use super::*;

async fn start_three(seed: u64) -> (Cluster, usize, usize) {
    let cluster = new_cluster(3, seed);
    for member in 0..3 {
        cluster.start(member).await.unwrap();
    }
    let leading = leader(&cluster).await;
    put(&cluster, leading, "before").await.unwrap();
    (cluster, leading, (leading + 1) % 3)
}

/// Reads from the member's own database, which needs no leader.
async fn read_locally(cluster: &Cluster, member: usize) -> Result<(), Error> {
    let running = cluster.running(member).unwrap();
    let request = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    call(&running, running.store.range(request)).await.map(drop)
}

async fn wait_for_service(cluster: &Cluster, member: usize) {
    let until = Instant::now() + TIMEOUT;
    while read_locally(cluster, member).await.is_err() {
        assert!(Instant::now() < until, "member {member} stays suspended");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

// proves: ST-28
#[tokio::test(start_paused = true)]
async fn a_read_fails_if_the_damage_is_found_while_it_waits_for_the_leader() {
    let (cluster, leading, damaged) = start_three(16).await;
    cluster.network.cut(id(&cluster, damaged), id(&cluster, leading));
    let running = cluster.running(damaged).unwrap();
    let read = call(&running, running.store.range(pb::RangeRequest { key: "key".into(), ..Default::default() }));
    let found = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        running.member.suspend();
        cluster.network.heal();
        // The request to the leader is lost. Its retry would succeed if the member were repaired by then.
        cluster.network.slow_down_method(Method::Snapshot, TIMEOUT);
    };
    let (response, ()) = tokio::join!(read, found);
    assert_eq!(response.unwrap_err(), Error::UNHEALTHY);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_member_does_not_campaign_when_the_process_of_the_leader_ends() {
    let (cluster, leading, _) = start_three(16).await;
    let followers = [(leading + 1) % 3, (leading + 2) % 3];
    for member in followers {
        assert!(get(&cluster, member).await.is_some());
    }
    for member in followers {
        cluster.running(member).unwrap().member.suspend();
    }
    // A suspended leader would soon hand over, so only the terms show an election.
    let terms = || followers.map(|member| cluster.running(member).unwrap().member.status().term);
    let before = terms();
    cluster.crash(leading);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(terms(), before);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_member_passes_on_the_entries_that_the_intact_one_needs_to_lead() {
    let (cluster, leading, damaged) = start_three(16).await;
    let intact = (leading + 2) % 3;
    wait_for_version(&cluster, version::NEWEST).await;
    cluster.network.cut(id(&cluster, leading), id(&cluster, intact));
    put(&cluster, leading, "newest").await.unwrap();
    cluster.running(damaged).unwrap().member.suspend();
    cluster.crash(leading);
    let until = Instant::now() + TIMEOUT;
    while !cluster.running(intact).unwrap().member.status().is_leader {
        assert!(Instant::now() < until, "the intact member is not elected");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(get(&cluster, intact).await, Some(Bytes::from_static(b"newest")));
    put(&cluster, intact, "after").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_suspended_member_passes_on_its_entries_to_one_that_is_short_of_space() {
    let (cluster, leading, damaged) = start_three(16).await;
    let full = (leading + 2) % 3;
    wait_for_version(&cluster, version::NEWEST).await;
    full_disk::set_full(&cluster, &[full], true).await;
    put(&cluster, leading, "newest").await.unwrap();
    cluster.running(damaged).unwrap().member.suspend();
    cluster.crash(leading);
    wait_for_service(&cluster, full).await;
    assert_eq!(get(&cluster, full).await, Some(Bytes::from_static(b"newest")));
}

#[tokio::test(start_paused = true)]
async fn a_suspended_leader_expires_no_lease_and_changes_no_member() {
    let (cluster, leading, other) = start_three(16).await;
    wait_for_version(&cluster, version::NEWEST).await;
    let running = cluster.running(leading).unwrap();
    call(&running, running.store.lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 7 })).await.unwrap();
    // The lease expires before the transfer of the leadership, which begins one second after the suspension.
    tokio::time::sleep(Duration::from_millis(9_500)).await;
    running.member.suspend();
    let (members, before) = (running.member.members(), running.member.status().last_index);
    let update = call(&running, members.update(id(&cluster, other), vec![peer_url(9)]));
    let before_transfer = async {
        tokio::time::sleep(Duration::from_millis(900)).await;
        running.member.status()
    };
    let (updated, status) = tokio::join!(update, before_transfer);
    assert_eq!((status.is_leader, status.last_index), (true, before));
    assert_eq!(updated, Ok(()), "the next leader makes the change");
}

#[tokio::test(start_paused = true)]
async fn the_only_intact_voter_keeps_the_leadership_and_is_not_removed() {
    let cluster = new_cluster(2, 16);
    for member in 0..2 {
        cluster.start(member).await.unwrap();
    }
    let intact = leader(&cluster).await;
    let damaged = 1 - intact;
    put(&cluster, intact, "before").await.unwrap();
    cluster.running(damaged).unwrap().member.suspend();
    let running = cluster.running(intact).unwrap();
    let members = running.member.members();
    assert_eq!(call(&running, members.remove(id(&cluster, intact))).await, Err(Error::UNHEALTHY));
    assert_eq!(call(&running, members.lead(id(&cluster, damaged))).await, Err(Error::UNHEALTHY));
    put(&cluster, intact, "after").await.unwrap();
    call(&running, members.remove(id(&cluster, damaged))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_backup_fails_if_the_damage_is_found_while_it_waits_for_the_leader() {
    let (cluster, leading, damaged) = start_three(16).await;
    cluster.network.cut(id(&cluster, damaged), id(&cluster, leading));
    let running = cluster.running(damaged).unwrap();
    let backups = running.member.backups();
    let save = backups.save(Vec::new(), |_| Ok(std::io::sink()));
    let found = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        running.member.suspend();
        cluster.network.heal();
        // The request to the leader is lost. Its retry would succeed if the member were repaired by then.
        cluster.network.slow_down_method(Method::Snapshot, TIMEOUT);
    };
    let (saved, ()) = tokio::join!(save, found);
    assert_eq!(saved.map(drop).unwrap_err().to_string(), Error::UNHEALTHY.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_suspension_survives_restarts_until_the_database_is_replaced() {
    let (cluster, leading, _) = start_three(16).await;
    let followers = [(leading + 1) % 3, (leading + 2) % 3];
    // All logs become equal, so that the intact member can be elected again.
    wait_for_version(&cluster, version::NEWEST).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    for member in followers {
        cluster.running(member).unwrap().member.suspend();
    }
    let terms = || followers.map(|member| cluster.running(member).unwrap().member.status().term);
    let before = terms();
    // Long enough to write the marks, and too short for a repair.
    tokio::time::sleep(Duration::from_millis(100)).await;
    for member in 0..3 {
        cluster.crash(member);
    }
    for member in followers {
        cluster.start(member).await.unwrap();
        assert_eq!(read_locally(&cluster, member).await, Err(Error::UNHEALTHY));
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(terms(), before, "a suspended member has campaigned");

    cluster.start(leading).await.unwrap();
    for member in followers {
        wait_for_service(&cluster, member).await;
    }
    cluster.crash(followers[0]);
    cluster.start(followers[0]).await.unwrap();
    assert_eq!(read_locally(&cluster, followers[0]).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_repair_does_not_cancel_the_snapshot_of_a_member_behind_the_purged_log() {
    let (cluster, leading, behind) = start_three(16).await;
    assert!(get(&cluster, behind).await.is_some());
    cluster.crash(behind);
    for _ in 0..2 * CATCH_UP_ENTRIES {
        put(&cluster, leading, "missed").await.unwrap();
    }
    // The log is kept for a member until it has been silent for a while.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.running(leading).unwrap().member.flush().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;

    // No snapshot arrives until the next comparison, after which the leader tries to repair the member all the time.
    cluster.network.slow_down_method(Method::Snapshot, Duration::from_secs(3600));
    cluster.start(behind).await.unwrap();
    cluster.running(behind).unwrap().member.suspend();
    tokio::time::sleep(Duration::from_secs(70)).await;

    cluster.network.heal();
    cluster.network.slow_down_method(Method::Snapshot, Duration::from_secs(3));
    cluster.network.record(Method::Snapshot);
    wait_for_service(&cluster, behind).await;
    assert_eq!(cluster.network.take_recorded().len(), 3, "one transfer has a beginning, one piece and an end");
    assert_eq!(get(&cluster, behind).await, Some(Bytes::from_static(b"missed")));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_cannot_be_repaired_does_not_stop_the_comparison_of_other_parts() {
    let (cluster, leading, damaged) = start_three(16).await;
    let running = cluster.running(leading).unwrap();
    // Two parts: the first one ends after 4 MiB.
    for _ in 0..20 {
        let request = pb::PutRequest { key: "key".into(), value: vec![7; 256 << 10].into(), ..Default::default() };
        call(&running, running.store.put(request)).await.unwrap();
    }
    cluster.network.slow_down_method(Method::Snapshot, Duration::from_secs(3600));
    cluster.running(damaged).unwrap().member.suspend();
    // The next scan begins meanwhile.
    tokio::time::sleep(Duration::from_secs(70)).await;

    cluster.network.record(Method::Compare);
    tokio::time::sleep(Duration::from_secs(40)).await;
    let intact = id(&cluster, (leading + 2) % 3);
    let requests = cluster.network.take_recorded().into_iter().filter(|request| request.to == intact);
    let parts: BTreeSet<Bytes> = requests.map(|request| request.body).collect();
    assert_eq!(parts.len(), 2, "the leader must compare both parts");
}
