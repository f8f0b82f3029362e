//! Starts of servers in a cluster that already has its system objects.

use super::*;
use crate::registry::Settings;
use api_storage::{ContinueKey, Storage};
use std::sync::Arc;
use store_client::MemoryStore;

async fn cluster() -> (Arc<MemoryStore>, Arc<Registry>) {
    let store = Arc::new(MemoryStore::new());
    let storage = Storage::new(Arc::<MemoryStore>::clone(&store), ContinueKey::new(b"test"));
    let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
    let registry = Arc::new(Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings));
    run(&registry, None).await.unwrap();
    (store, registry)
}

#[tokio::test]
async fn servers_do_not_rewrite_endpoints_that_have_their_addresses() {
    let (store, registry) = cluster().await;
    let bootstrap = Bootstrap { registry: &registry, user: server() };
    let servers = [2, 1, 3].map(|host| SocketAddr::from(([192, 0, 2, host], 6443)));
    for is_new in [true, false] {
        for address in servers {
            let before = store.revision();
            service::write(&bootstrap, Some(address)).await.unwrap();
            assert_eq!(store.revision() > before, is_new, "{address}");
        }
    }
}
