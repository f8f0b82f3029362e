//! Operations on the objects of one resource: create, get, list, update, delete and watch.

mod companion;
mod edit;
mod list;
mod members;
mod read;
mod reencrypt;
mod write;

use crate::cache::Cache;
use crate::encryption::Reader;
use crate::error::StorageError;
use crate::hub::Hub;
use crate::options::WatchOptions;
use crate::resource::Resource;
use crate::watch::Watch;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use tokio::task::JoinSet;

pub use companion::Companion;
pub use edit::Edit;
pub use members::Members;
pub use reencrypt::Reencrypted;
pub use write::Encoded;

/// Storage of one resource. Cheap to clone.
#[derive(Clone)]
pub struct ResourceStore {
    hub: Arc<Hub>,
    resource: Arc<Resource>,
    prefix_bytes: usize,
    cache: Arc<OnceLock<Arc<Cache>>>,
    /// The task that feeds a cache which is not shared through the hub. Dropping it ends the task.
    own_feed: Option<Arc<Mutex<JoinSet<()>>>>,
}

impl ResourceStore {
    pub(crate) fn new(hub: Arc<Hub>, resource: Arc<Resource>) -> Self {
        Self { prefix_bytes: resource.prefix_bytes(), hub, resource, cache: Arc::default(), own_feed: None }
    }

    pub(crate) fn with_own_cache(self) -> Self {
        Self { own_feed: Some(Arc::default()), ..self }
    }

    pub fn resource(&self) -> &Resource {
        &self.resource
    }

    /// Starts the cache if the resource has one, and does not wait until it is filled.
    pub fn ensure_cache(&self) {
        self.cache();
    }

    /// Number of objects in all namespaces; `None` if the cache is not filled.
    pub fn cached_objects(&self) -> Option<u64> {
        self.running_cache().map(|cache| cache.len() as u64)
    }

    /// Average length of the objects of all namespaces as JSON, in constant time; `None` if the cache is not filled.
    pub fn average_object_bytes(&self) -> Option<u64> {
        self.running_cache().map(|cache| cache.average_bytes() as u64)
    }

    /// Number of changes that a watch from `revision` may scan at its start, under the lock of the cache.
    pub fn cached_changes_after(&self, revision: i64) -> usize {
        self.running_cache().map_or(0, |cache| cache.changes_after(revision))
    }

    /// True if the configuration of the encryption has a rule for this resource.
    pub fn is_encrypted(&self) -> bool {
        self.hub.encryption.of(&self.resource).is_configured()
    }

    /// True if watches get no events, because the store's member has lost its leader or is suspended.
    pub fn is_cut_off(&self) -> bool {
        self.hub.store.is_cut_off()
    }

    /// Opens a watch. Errors that the API reports within the event stream, such as a compacted revision, are returned as
    /// ERROR items.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, StorageError> {
        let cache = self.usable_cache();
        let resource = cache.map_or(&self.resource, |cache| &cache.resource);
        Watch::open(&self.hub, resource, cache, options).await
    }

    /// Compares the cache with the store at one revision; for tests and checks.
    pub async fn check_consistency(&self) -> Result<crate::consistency::Report, StorageError> {
        let cache = self.cache().ok_or_else(|| StorageError::BadRequest("the resource has no cache".into()))?;
        crate::consistency::check(&*self.hub.store, &self.hub.confirmer, cache).await
    }

    /// The cache, started on the first call; `None` for uncached resources.
    fn cache(&self) -> Option<&Arc<Cache>> {
        self.resource.cached.then(|| self.cache.get_or_init(|| self.start_cache()))
    }

    fn start_cache(&self) -> Arc<Cache> {
        let Some(task) = &self.own_feed else { return self.hub.cache(&self.resource) };
        self.hub.start_cache(&self.resource, &mut task.lock())
    }

    /// The cache, unless an unreadable object blocks it.
    fn usable_cache(&self) -> Option<&Arc<Cache>> {
        self.cache().filter(|cache| !cache.is_blocked())
    }

    fn reader(&self) -> Reader<'_> {
        self.hub.encryption.reader(&self.resource)
    }

    /// The cache if it is started and filled. It can become unfilled at any moment, so callers must handle
    /// `Cached::Unknown`.
    fn running_cache(&self) -> Option<&Arc<Cache>> {
        self.cache.get().filter(|cache| cache.is_ready())
    }
}

impl std::fmt::Debug for ResourceStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "ResourceStore({})", self.resource.qualified_name())
    }
}

#[cfg(test)]
mod tests;
