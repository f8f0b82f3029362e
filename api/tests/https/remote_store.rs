//! Limits that protect an external etcd.

use super::gate::Gate;
use super::*;
use std::sync::atomic::Ordering;

#[tokio::test]
async fn only_administrators_watch_the_history_of_a_remote_store() {
    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    let store = Arc::new(Gate::open());
    let writer = server_on(store.clone()).await;
    for name in ["a", "b"] {
        assert_eq!(writer.admin().await.post(MAPS, config_map(name)).await.code, 201);
    }
    // The cache of this server begins after the writes.
    let server = server_on(store.clone()).await;
    server.grant("tenant", &["watch"], "configmaps", &[]).await;
    let tenant = server.ca.client("tenant", "tenants");
    for (is_remote, user, expires) in [(false, &tenant, false), (true, &server.admin, false), (true, &tenant, true)] {
        store.is_remote.store(is_remote, Ordering::SeqCst);
        let mut client = server.dial(Some(user)).connect(server.address).await;
        let reply = client.get(&format!("{MAPS}?watch=1&resourceVersion=1&timeoutSeconds=1")).await;
        assert_eq!(reply.code, 200);
        assert_eq!(reply.text.contains("too old resource version"), expires);
    }
}
