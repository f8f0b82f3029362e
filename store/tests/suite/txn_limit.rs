//! The configured limit of operations in a transaction.

use crate::support::*;
use store_client::Error;
use store_types::etcdserverpb as pb;
use store_types::version::LONG_TRANSACTIONS;

fn puts(count: usize) -> pb::TxnRequest {
    let requests = (0..count).map(|key| pb::request_op::Request::RequestPut(put(&key.to_string(), "v")));
    pb::TxnRequest {
        success: requests.map(|request| pb::RequestOp { request: Some(request) }).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn members_with_a_lower_limit_apply_a_long_transaction() {
    let cluster = Cluster::start(|config| config.txn_operations_max = if config.name == "m0" { 200 } else { 2 }).await;
    let has_version = || async { (cluster.member(0).status().cluster_version >= LONG_TRANSACTIONS).then_some(()) };
    eventually("the cluster version is raised", has_version).await;
    assert_eq!(cluster.client(0).txn(puts(201)).await.unwrap_err(), Error::TOO_MANY_OPS);
    assert_eq!(cluster.client(1).txn(puts(3)).await.unwrap_err(), Error::TOO_MANY_OPS);
    cluster.client(0).txn(puts(200)).await.unwrap();
    assert_eq!(cluster.client(1).range(get("199")).await.unwrap().count, 1);
}

#[tokio::test]
async fn a_long_transaction_is_rejected_at_an_older_cluster_version() {
    let directory = tempfile::tempdir().unwrap();
    let config =
        store::Config { txn_operations_max: 200, supported_version: LONG_TRANSACTIONS - 1, ..single(directory.path()) };
    let member = store::start(config, &daemon::Supervisor::new()).await.unwrap();
    assert_eq!(member.client().txn(puts(129)).await.unwrap_err(), Error::TOO_MANY_OPS);
    member.shut_down().await;
}
