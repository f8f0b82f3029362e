//! Entry point of the crate: access to all resources of one store.

use crate::continue_token::ContinueKey;
use crate::encryption::Encryption;
use crate::error::StorageError;
use crate::hub::Hub;
use crate::resource::Resource;
use crate::resource_store::ResourceStore;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use store_client::Store;

/// Access to all resources of one store. Cheap to clone. The watch caches stop when the last clone and the last
/// [`ResourceStore`] created from it are dropped. They run on the runtime in which it was created, if there is one.
#[derive(Clone)]
pub struct Storage {
    hub: Arc<Hub>,
    cached_bytes_max: u64,
}

impl Storage {
    /// `continue_key` signs continue tokens and must be the same on all servers of a cluster.
    pub fn new(store: Arc<dyn Store>, continue_key: ContinueKey) -> Self {
        Self::encrypted(store, continue_key, Arc::default())
    }

    /// As [`Self::new`], with encryption at rest. All servers of a cluster need the same keys.
    pub fn encrypted(store: Arc<dyn Store>, continue_key: ContinueKey, encryption: Arc<Encryption>) -> Self {
        Self { hub: Arc::new(Hub::new(store, continue_key, encryption)), cached_bytes_max: 0 }
    }

    /// Sets the limit of [`Self::cached_bytes`]; 0, the default, for none. The API server enforces it, because it knows the users.
    pub fn with_cached_bytes_max(self, cached_bytes_max: u64) -> Self {
        Self { cached_bytes_max, ..self }
    }

    pub fn cached_bytes_max(&self) -> u64 {
        self.cached_bytes_max
    }

    /// Total size of the objects in all watch caches: their JSON, and a fixed amount for each.
    pub fn cached_bytes(&self) -> u64 {
        self.hub.cached_bytes.load(Relaxed)
    }

    /// Storage of one resource. All calls for the same resource share one watch cache. It is started by the first list or
    /// watch, with the indexed fields of the definition that has the most of them at that time.
    pub fn resource(&self, resource: Resource) -> ResourceStore {
        let resource = Arc::new(resource);
        self.hub.define(&resource);
        ResourceStore::new(Arc::clone(&self.hub), resource)
    }

    /// Storage of a resource that exists only for a time, such as a custom one. It has a watch cache of its own, which starts with
    /// the first list or watch and ends when the last clone of the result is dropped.
    pub fn temporary(&self, resource: Resource) -> ResourceStore {
        ResourceStore::new(Arc::clone(&self.hub), Arc::new(resource)).with_own_cache()
    }

    /// Returns a revision at least as new as every write acknowledged before the call.
    pub async fn current_revision(&self) -> Result<i64, StorageError> {
        self.hub.confirmer.current_revision().await
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        &self.hub.store
    }
}
