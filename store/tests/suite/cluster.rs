//! Clusters of three members: every member serves, a lost leader is replaced, a member that was down catches up.

use crate::channel::*;
use crate::support::*;
use std::time::{Duration, Instant};
use store_client::remote::{RemoteOptions, RemoteStore};
use store_client::{Code, Error, Store};
use store_types::etcdserverpb as pb;

// proves: ST-01
// proves: ST-06
#[tokio::test]
async fn a_write_at_any_member_is_read_at_every_member() {
    let cluster = Cluster::start(|_| {}).await;
    for writer in 0..3 {
        let value = writer.to_string();
        put_at(&cluster.client(writer), "key", &value).await;
        // Its own member shows it even to a serializable read.
        let own = pb::RangeRequest { serializable: true, ..get("key") };
        assert_eq!(cluster.client(writer).range(own).await.unwrap().kvs[0].value, value);
        for reader in 0..3 {
            let read = cluster.client(reader).range(get("key")).await.unwrap();
            assert_eq!(read.kvs[0].value, value, "written at {writer}, read at {reader}");
        }
    }
}

#[tokio::test]
async fn errors_of_the_state_reach_the_client_of_a_follower_unchanged() {
    let cluster = Cluster::start(|_| {}).await;
    let store = cluster.client(cluster.follower().await);
    let missing = store.put(pb::PutRequest { lease: 404, ..put("a", "1") }).await;
    assert_eq!(missing, Err(store_client::Error::LEASE_NOT_FOUND));
    let future = store.compact(pb::CompactionRequest { revision: 99, physical: false }).await;
    assert_eq!(future, Err(store_client::Error::FUTURE_REVISION));
}

// proves: ST-05
#[tokio::test]
async fn writes_go_on_when_the_leader_stops_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let before = put_at(&cluster.client(leader), "before", "1").await;
    cluster.stop_member(leader).await;
    let survivor = cluster.follower().await;
    assert!(put_at(&cluster.client(survivor), "after", "2").await > before);
    assert_eq!(cluster.client(survivor).range(get("before")).await.unwrap().kvs.len(), 1);
    cluster.start_member(leader).await;
    let back = cluster.client(leader);
    let read = eventually("the old leader serves again", || async { back.range(get("after")).await.ok() }).await;
    assert_eq!(read.kvs[0].value.as_ref(), b"2");
}

/// An election that waits for the end of the leader's lease begins later than this.
const LONG_ELECTION_TIMEOUT: Duration = Duration::from_secs(6);

// proves: ST-05
#[tokio::test]
async fn a_leader_whose_process_has_ended_is_replaced_before_its_lease_ends() {
    let cluster = Cluster::start(|config| config.election_timeout = LONG_ELECTION_TIMEOUT).await;
    let ended = cluster.leader().await;
    put_at(&cluster.client(ended), "key", "old").await;
    let ended_at = Instant::now();
    cluster.net.end(cluster.id(ended));
    let new = cluster.leader_besides(ended).await;
    assert!(ended_at.elapsed() < LONG_ELECTION_TIMEOUT, "{:?}", ended_at.elapsed());
    put_at(&cluster.client(new), "key", "new").await;
}

#[tokio::test]
async fn a_write_that_cannot_be_sent_to_an_ended_leader_waits_for_the_next_one() {
    let cluster = Cluster::start(|_| {}).await;
    let ended = cluster.leader().await;
    let store = cluster.client((ended + 1) % 3);
    cluster.net.end(cluster.id(ended));
    put_at(&store, "key", "value").await;
    assert_eq!(store.range(get("key")).await.unwrap().kvs[0].version, 1);
}

#[tokio::test]
async fn a_leader_that_refuses_only_one_member_stays() {
    let cluster = Cluster::start(|_| {}).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let term = cluster.member(leader).status().term;
    cluster.net.refuse(cluster.id(leader), cluster.id(follower));
    // Several election timeouts.
    tokio::time::sleep(Duration::from_secs(2)).await;
    put_at(&cluster.client(leader), "key", "value").await;
    let status = cluster.member(leader).status();
    assert!(status.is_leader && status.term == term, "{status:?}");
}

// proves: ST-05
#[tokio::test]
async fn a_leader_without_a_quorum_serves_no_linearizable_read() {
    let cluster = Cluster::start(|_| {}).await;
    let old = cluster.leader().await;
    put_at(&cluster.client(old), "key", "old").await;
    cluster.net.cut(cluster.member(old).status().identity.member_id);
    let others: Vec<_> = (0..3).filter(|index| *index != old).collect();
    let new = eventually("another leader", || async {
        others.iter().copied().find(|index| cluster.member(*index).status().is_leader)
    })
    .await;
    put_at(&cluster.client(new), "key", "new").await;
    let cut_off = cluster.client(old);
    let stale = tokio::time::timeout(std::time::Duration::from_millis(500), cut_off.range(get("key"))).await;
    assert!(!matches!(&stale, Ok(Ok(_))), "{stale:?}");
    let local = cut_off.range(pb::RangeRequest { serializable: true, ..get("key") }).await.unwrap();
    assert_eq!(local.kvs[0].value.as_ref(), b"old");
    cluster.net.heal();
    let read = eventually("it reads again", || async { cut_off.range(get("key")).await.ok() }).await;
    assert_eq!(read.kvs[0].value.as_ref(), b"new");
}

// proves: ST-04
#[tokio::test]
async fn a_member_behind_the_purged_log_gets_a_snapshot_and_serves_all_of_it() {
    let mut cluster = Cluster::start(|config| config.catch_up_entries = 5).await;
    let away = cluster.follower().await;
    put_at(&cluster.client(away), "early", "1").await;
    cluster.stop_member(away).await;
    let leader = cluster.leader().await;
    let store = cluster.client(leader);
    let mut last = 0;
    for round in 0..60 {
        last = put_at(&store, &format!("k{}", round % 10), &round.to_string()).await;
    }
    for index in (0..3).filter(|index| *index != away) {
        cluster.member(index).flush().await.unwrap();
    }
    // More entries, so that the purge position is behind a flushed state for certain.
    for round in 60..70 {
        last = put_at(&store, &format!("k{}", round % 10), &round.to_string()).await;
    }
    cluster.start_member(away).await;
    let back = cluster.client(away);
    eventually("it caught up", || async { (cluster.member(away).status().revision >= last).then_some(()) }).await;
    let mine = back.range(pb::RangeRequest { range_end: "z".into(), serializable: true, ..get("a") }).await.unwrap();
    let theirs = store.range(pb::RangeRequest { range_end: "z".into(), ..get("a") }).await.unwrap();
    assert_eq!(mine.kvs, theirs.kvs);
    put_at(&back, "late", "1").await;
    cluster.stop_member(away).await;
    cluster.start_member(away).await;
    let again = cluster.client(away);
    let read = eventually("it serves after a restart", || async { again.range(get("late")).await.ok() }).await;
    assert_eq!(read.kvs.len(), 1);
}

// proves: ST-22
#[tokio::test]
async fn a_lease_granted_at_a_follower_survives_a_change_of_leader() {
    let mut cluster = Cluster::start(|_| {}).await;
    let follower = cluster.follower().await;
    let store = cluster.client(follower);
    let granted = store.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
    assert!(granted.id > 0);
    let renewed = store.lease_keep_alive(pb::LeaseKeepAliveRequest { id: granted.id }).await.unwrap();
    assert_eq!(renewed.ttl, 60);
    let leader = cluster.leader().await;
    cluster.stop_member(leader).await;
    let survivor = cluster.client(cluster.follower().await);
    let renewed = eventually("the new leader knows it", || async {
        survivor.lease_keep_alive(pb::LeaseKeepAliveRequest { id: granted.id }).await.ok()
    })
    .await;
    assert_eq!(renewed.ttl, 60);
}

#[tokio::test]
async fn all_members_are_listed_with_their_urls() {
    let cluster = Cluster::start(|_| {}).await;
    let listed = cluster.client(0).member_list(pb::MemberListRequest { linearizable: true }).await.unwrap();
    let mut names: Vec<_> =
        listed.members.iter().map(|member| (member.name.as_str(), member.peer_ur_ls.len())).collect();
    names.sort_unstable();
    assert_eq!(names, [("m0", 1), ("m1", 1), ("m2", 1)]);
}

#[tokio::test]
async fn a_write_whose_client_has_given_up_is_not_proposed_later() {
    let cluster = Cluster::start(|_| {}).await;
    let store = cluster.client(cluster.leader().await);
    (0..3).for_each(|index| cluster.net.cut(cluster.member(index).status().identity.member_id));
    // The entries of the first two writes cannot be committed. The third write waits for them in the queue.
    for key in ["first", "second", "third"] {
        let write = tokio::time::timeout(Duration::from_millis(50), store.put(put(key, "1")));
        assert!(write.await.is_err(), "{key}");
    }
    cluster.net.heal();
    eventually("the cluster accepts writes", || async { store.put(put("after", "1")).await.ok() }).await;
    assert_eq!(store.range(get("third")).await.unwrap().kvs, []);
}

#[tokio::test]
async fn a_write_whose_client_has_given_up_is_not_forwarded_later() {
    const FORWARDS_MAX: usize = 8;
    let cluster = Cluster::start(|_| {}).await;
    let store = cluster.client((cluster.leader().await + 1) % 3);
    put_at(&store, "before", "1").await;
    let gate = cluster.net.hold(store::peer::Method::Propose, None, false, 0);
    for held in 0..FORWARDS_MAX {
        let reached = || async { (gate.reached.load(std::sync::atomic::Ordering::SeqCst) > held).then_some(()) };
        tokio::select! {
            _ = store.put(put("held", "1")) => panic!("the write has passed the gate"),
            () = eventually("the write is forwarded", reached) => {}
        }
    }
    assert!(tokio::time::timeout(Duration::from_millis(50), store.put(put("late", "1"))).await.is_err());
    gate.permits.close();
    put_at(&store, "after", "1").await;
    assert_eq!(store.range(get("late")).await.unwrap().kvs, []);
}

// proves: ST-05
#[tokio::test]
async fn members_without_a_quorum_soon_report_no_leader_and_find_one_when_it_is_back() {
    let cluster = Cluster::start(|_| {}).await;
    let old = cluster.leader().await;
    put_at(&cluster.client(old), "key", "old").await;
    let ids = [0, 1, 2].map(|index| cluster.member(index).status().identity.member_id);
    let cut_off = std::time::Instant::now();
    ids.iter().for_each(|id| cluster.net.cut(*id));
    for (index, id) in ids.iter().enumerate() {
        eventually("it forgets the leader", || async { (cluster.member(index).status().leader == 0).then_some(()) })
            .await;
        assert!(!cluster.member(index).status().is_leader, "{id}");
        let status = cluster.client(index).status(pb::StatusRequest {}).await.unwrap();
        assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
    }
    // Two election timeouts, and time for a busy machine.
    assert!(cut_off.elapsed() < std::time::Duration::from_secs(5), "{:?}", cut_off.elapsed());
    let local = cluster.client(old).range(pb::RangeRequest { serializable: true, ..get("key") }).await.unwrap();
    assert_eq!(local.kvs.len(), 1);
    eventually("it reports the loss", || async { cluster.client(old).is_cut_off().then_some(()) }).await;
    cluster.net.heal();
    let leader = cluster.leader().await;
    put_at(&cluster.client(leader), "key", "new").await;
    for index in 0..3 {
        let status = cluster.client(index).status(pb::StatusRequest {}).await.unwrap();
        assert_eq!((status.leader, status.errors.len()), (ids[leader], 0));
        assert!(!cluster.client(index).is_cut_off());
    }
}

#[tokio::test]
async fn without_a_quorum_reads_and_renewals_fail_but_leases_can_be_listed() {
    let cluster = Cluster::start(|_| {}).await;
    let store = cluster.client(cluster.leader().await);
    let granted = store.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap().id;
    (0..3).for_each(|index| cluster.net.cut(cluster.member(index).status().identity.member_id));
    eventually("it forgets the leader", || async {
        (store.status(pb::StatusRequest {}).await.unwrap().leader == 0).then_some(())
    })
    .await;
    let leases = store.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().leases;
    assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [granted]);
    let local = pb::request_op::Request::RequestRange(pb::RangeRequest { serializable: true, ..get("key") });
    let local = pb::TxnRequest { success: vec![pb::RequestOp { request: Some(local) }], ..Default::default() };
    assert!(store.txn(local).await.expect("serializable ranges need no quorum").succeeded);
    let (range, remaining, renewal) = tokio::join!(
        store.range(get("key")),
        store.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: granted, keys: false }),
        store.lease_keep_alive(pb::LeaseKeepAliveRequest { id: granted }),
    );
    assert_eq!(range.unwrap_err(), Error::TIMEOUT);
    assert_eq!(remaining.unwrap_err(), Error::NO_LEADER);
    assert_eq!(renewal.unwrap_err(), Error::NO_LEADER);
}

#[tokio::test]
async fn a_write_without_a_leader_fails_on_the_wire_with_an_expired_context() {
    let cluster = Cluster::start(|config| config.listen_client_urls = vec!["http://127.0.0.1:0".into()]).await;
    // A leader without a quorum still accepts writes for a while.
    let follower = cluster.member(cluster.follower().await);
    let endpoints = vec![format!("http://{}", follower.client_addresses()[0])];
    let store = RemoteStore::new(&RemoteOptions { endpoints, tls: None }).unwrap();
    (0..3).for_each(|index| cluster.net.cut(cluster.member(index).status().identity.member_id));
    eventually("it forgets the leader", || async { (follower.status().leader == 0).then_some(()) }).await;
    let request = pb::PutRequest { key: "key".into(), value: "1".into(), ..Default::default() };
    let error = store.put(request).await.unwrap_err();
    assert_eq!((error.code, &*error.message), (Code::DeadlineExceeded, "context deadline exceeded"));
}

// proves: ST-19
#[tokio::test]
async fn streams_that_require_a_leader_end_without_one_and_the_others_stay() {
    let cluster = Cluster::start(|config| {
        config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
        // A busy machine must not end the streams before the test does.
        config.election_timeout = Duration::from_secs(1);
    })
    .await;
    let channel = connect(cluster.member(0)).await;
    let mut required = Watches::open(&channel, &[REQUIRES_LEADER]).await.unwrap();
    let mut patient = Watches::open(&channel, &[]).await.unwrap();
    assert!(required.create(watch_all(0)).await.created);
    assert!(patient.create(watch_all(0)).await.created);
    let mut renewals = Renewals::open(&channel, &[REQUIRES_LEADER]).await.unwrap();
    (0..3).for_each(|index| cluster.net.cut(cluster.member(index).status().identity.member_id));
    for ended in [required.end().await, renewals.end().await] {
        assert_eq!((ended.code(), ended.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    }
    let rejected = Watches::open(&channel, &[REQUIRES_LEADER]).await.err().expect("there is no leader");
    assert_eq!((rejected.code(), rejected.message()), (tonic::Code::Unavailable, "etcdserver: no leader"));
    // Both requests are empty messages.
    for path in ["/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status"] {
        let mut request = tonic::Request::new(());
        request.metadata_mut().insert(REQUIRES_LEADER.0, REQUIRES_LEADER.1.parse().unwrap());
        let rejected = unary_with_metadata::<(), ()>(&channel, path, request).await.expect_err(path);
        assert_eq!(rejected.message(), "etcdserver: no leader");
        unary::<(), ()>(&channel, path, ()).await.expect(path);
    }
    cluster.net.heal();
    let leader = cluster.leader().await;
    let revision = put_at(&cluster.client(leader), "key", "1").await;
    assert_eq!(patient.next().await.events[0].kv.as_ref().unwrap().mod_revision, revision);
}
