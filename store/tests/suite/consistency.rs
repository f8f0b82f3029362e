//! A member whose database differs is taken out of service and gets the database of the others.

use crate::support::*;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use store_types::etcdserverpb as pb;

const RIGHT: &[u8] = b"right";
const WRONG: &[u8] = b"wrong";

/// Replaces a value in the database of a stopped member.
fn damage(data_dir: &Path) {
    let mut generations = std::fs::read_dir(data_dir.join("state")).unwrap().map(|entry| entry.unwrap().path());
    let path = generations.find(|path| path.is_dir()).unwrap();
    let columns = ["default", "revisions", "leases", "meta"];
    let database = rocksdb::DB::open_cf(&rocksdb::Options::default(), path, columns).unwrap();
    let revisions = database.cf_handle("revisions").unwrap();
    let rows = database.iterator_cf(revisions, rocksdb::IteratorMode::Start).map(Result::unwrap);
    let (key, row) = rows.into_iter().find(|(_, row)| row.ends_with(RIGHT)).expect("the value is flushed");
    let changed = [&row[..row.len() - RIGHT.len()], WRONG].concat();
    database.put_cf(revisions, key, changed).unwrap();
}

/// The value that this member alone returns; `None` while it is out of service.
async fn value(cluster: &Cluster, index: usize) -> Option<bytes::Bytes> {
    let read = cluster.client(index).range(pb::RangeRequest { serializable: true, ..get("k") }).await;
    Some(read.ok()?.kvs.first()?.value.clone())
}

/// Waits until all members have the right database, and follow.
async fn check_repaired(cluster: &Cluster, damaged: usize) {
    eventually("the value is right again", || async { value(cluster, damaged).await.filter(|value| value == RIGHT) })
        .await;
    let leader = cluster.client(cluster.leader().await);
    let last = put_at(&leader, "later", "1").await;
    for index in 0..3 {
        let caught_up = || async { (cluster.member(index).status().revision == last).then_some(()) };
        eventually("the member has the newest write", caught_up).await;
        assert_eq!(value(cluster, index).await.as_deref(), Some(RIGHT));
    }
}

// proves: ST-28
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_database_is_replaced_by_that_of_the_majority() {
    let adjust = |config: &mut store::Config| config.consistency_check_interval = Duration::from_millis(50);
    let mut cluster = Cluster::start(adjust).await;
    let store = cluster.client(cluster.leader().await);
    put_at(&store, "k", "right").await;
    let odd = cluster.follower().await;
    let caught_up = || async { value(&cluster, odd).await };
    eventually("the member has the value", caught_up).await;
    cluster.stop_member(odd).await;
    damage(cluster.directory(odd));
    cluster.start_member(odd).await;
    check_repaired(&cluster, odd).await;

    // The suspension had disabled elections. No connection is refused, so only a timeout can start one.
    let has_campaigned = cluster.net.observe_campaign(cluster.id(odd));
    cluster.net.cut(cluster.id(odd));
    eventually("the repaired member campaigns", || async {
        (has_campaigned.load(Ordering::SeqCst) || cluster.member(odd).status().is_leader).then_some(())
    })
    .await;
}

/// Damages a follower, which then fails a transaction and a compaction that succeed on the others. Its history cannot be compared.
async fn start_with_a_member_that_falls_behind(adjust: fn(&mut store::Config)) -> Cluster {
    let mut cluster = Cluster::start(adjust).await;
    lead(&cluster, 0).await;
    let store = cluster.client(0);
    put_at(&store, "k", "right").await;
    eventually("the member has the value", || async { value(&cluster, 2).await }).await;
    cluster.stop_member(2).await;
    damage(cluster.directory(2));
    let is_right = pb::Compare {
        key: "k".into(),
        target: pb::compare::CompareTarget::Value as i32,
        target_union: Some(pb::compare::TargetUnion::Value(RIGHT.into())),
        ..Default::default()
    };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("other", "1"))) }];
    let done = store.txn(pb::TxnRequest { compare: vec![is_right], success, failure: Vec::new() }).await.unwrap();
    store.compact(pb::CompactionRequest { revision: done.header.unwrap().revision, physical: false }).await.unwrap();
    cluster.start_member(2).await;
    cluster
}

async fn lead(cluster: &Cluster, index: usize) {
    let leads = || async {
        let leader = cluster.leader().await;
        if leader == index { Some(()) } else { cluster.member(leader).members().lead(cluster.id(index)).await.ok() }
    };
    eventually("the member leads", leads).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_revisions_have_fallen_behind_is_repaired() {
    let cluster =
        start_with_a_member_that_falls_behind(|config| config.consistency_check_interval = Duration::from_millis(50))
            .await;
    check_repaired(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_revisions_have_fallen_behind_is_repaired() {
    // The first leader compares nothing.
    let cluster = start_with_a_member_that_falls_behind(|config| {
        config.consistency_check_interval = Duration::from_millis(if config.name == "m0" { 0 } else { 50 });
    })
    .await;
    lead(&cluster, 2).await;
    cluster.leader_besides(2).await;
    lead(&cluster, 1).await;
    check_repaired(&cluster, 2).await;
}

// proves: ST-28
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_damaged_database_hands_over_and_is_repaired() {
    // The others do not stand for election while there is any leader.
    let mut cluster = Cluster::start(|config| {
        config.consistency_check_interval = Duration::from_millis(50);
        if config.name != "m0" {
            config.election_timeout = Duration::from_secs(3);
        }
    })
    .await;
    let store = cluster.client(cluster.leader().await);
    put_at(&store, "k", "right").await;
    for index in 0..3 {
        eventually("the member has the value", || async { value(&cluster, index).await }).await;
    }
    // Two members do not show which one is right, so nothing is repaired while the third one is down.
    cluster.stop_member(1).await;
    cluster.stop_member(0).await;
    damage(cluster.directory(0));
    cluster.start_member(0).await;
    lead(&cluster, 0).await;
    assert_eq!(value(&cluster, 0).await.as_deref(), Some(WRONG));
    cluster.start_member(1).await;
    check_repaired(&cluster, 0).await;
}
