//! Runs the conformance suite of `store-client` on a member in this process, over gRPC, and on a follower.

use crate::support::*;
use std::sync::Arc;
use store::start;
use store_client::Store;
use store_client::conformance::run_all;
use store_client::remote::{RemoteOptions, RemoteStore};

// proves: ST-06, ST-09, ST-10, ST-12, ST-13, ST-20
#[tokio::test]
async fn a_member_in_this_process_passes_the_conformance_suite() {
    let directory = tempfile::tempdir().unwrap();
    let member = start_single(directory.path()).await;
    run_all(|| async { member.client() }).await;
    member.shut_down().await;
}

// proves: ST-34
#[tokio::test]
async fn a_member_over_grpc_passes_the_conformance_suite() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let endpoints = vec![format!("http://{}", member.client_addresses()[0])];
    let remote = RemoteStore::new(&RemoteOptions { endpoints, tls: None }).unwrap();
    let remote: Arc<dyn Store> = Arc::new(remote);
    run_all(|| async { Arc::clone(&remote) }).await;
    member.shut_down().await;
}

#[tokio::test]
async fn a_follower_passes_the_conformance_suite() {
    // The suite does not tolerate a change of leader, so the election timeout is long.
    let cluster = Cluster::start(|config| config.election_timeout = std::time::Duration::from_secs(3)).await;
    let follower = cluster.follower().await;
    run_all(|| async { cluster.client(follower) }).await;
}

#[tokio::test]
async fn the_values_of_a_remote_range_share_no_buffer() {
    use store_types::etcdserverpb::{PutRequest, RangeRequest};
    let directory = tempfile::tempdir().unwrap();
    let mut config = single(directory.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".into()];
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let endpoints = vec![format!("http://{}", member.client_addresses()[0])];
    let remote = RemoteStore::new(&RemoteOptions { endpoints, tls: None }).unwrap();
    for key in ["a", "b"] {
        remote.put(PutRequest { key: key.into(), value: "1".into(), ..Default::default() }).await.unwrap();
    }
    let page =
        remote.range(RangeRequest { key: "a".into(), range_end: "c".into(), ..Default::default() }).await.unwrap();
    assert_eq!(page.kvs.iter().filter(|kv| kv.key.is_unique() && kv.value.is_unique()).count(), 2);
    member.shut_down().await;
}
