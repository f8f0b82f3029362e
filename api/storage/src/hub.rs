//! State that all resources of one store share: the store itself, and one watch cache per resource.

use crate::cache::share::Share;
use crate::cache::{Cache, feed};
use crate::confirm::Confirmer;
use crate::continue_token::ContinueKey;
use crate::encryption::Encryption;
use crate::leases::Leases;
use crate::progress::Progress;
use crate::resource::Resource;
use crate::store_lists::StoreLists;
use crate::turns::{FairSemaphore, OwnerQueues};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use store_client::Store;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Watches of one owner that have a turn at the same time. With only one, many watches would start slowly on a busy server.
const SCANS_PER_OWNER_MAX: usize = 16;

/// Reads that may wait for a revision that does not exist yet. Each keeps its seats for up to 3 s, so without a limit any reader
/// could fill its priority level.
const REVISION_WAITS_MAX: usize = 4;

pub(crate) struct Hub {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) confirmer: Confirmer,
    /// See [`REVISION_WAITS_MAX`].
    pub(crate) revision_waits: Semaphore,
    pub(crate) leases: Leases,
    pub(crate) progress: Arc<Progress>,
    pub(crate) continue_key: ContinueKey,
    pub(crate) lists: StoreLists,
    /// The queue of watches that have a costly event from the store's history.
    pub(crate) history_turns: Arc<FairSemaphore>,
    /// The queues of watches that scan many objects or changes.
    pub(crate) scan_turns: OwnerQueues<SCANS_PER_OWNER_MAX, { usize::MAX }>,
    pub(crate) encryption: Arc<Encryption>,
    pub(crate) cached_bytes: Arc<AtomicU64>,
    registry: Mutex<Registry>,
    feeds: Mutex<JoinSet<()>>,
    /// The runtime of the feeds. The request that starts one can run on a thread that must stay free, such as that of leader elections.
    runtime: Option<Handle>,
}

#[derive(Default)]
struct Registry {
    definitions: HashMap<String, Arc<Resource>>,
    caches: HashMap<String, Arc<Cache>>,
}

impl Hub {
    pub(crate) fn new(store: Arc<dyn Store>, continue_key: ContinueKey, encryption: Arc<Encryption>) -> Self {
        Self {
            confirmer: Confirmer::new(Arc::clone(&store)),
            revision_waits: Semaphore::new(REVISION_WAITS_MAX),
            leases: Leases::new(Arc::clone(&store)),
            progress: Arc::default(),
            store,
            continue_key,
            lists: StoreLists::default(),
            history_turns: Arc::new(FairSemaphore::new(1)),
            scan_turns: OwnerQueues::default(),
            encryption,
            cached_bytes: Arc::default(),
            registry: Mutex::default(),
            feeds: Mutex::new(JoinSet::new()),
            runtime: Handle::try_current().ok(),
        }
    }

    /// Records the definition from which the resource's cache is created. The definition with the most indexed fields wins,
    /// because some users of a resource do not list its indexes.
    pub(crate) fn define(&self, resource: &Arc<Resource>) {
        let mut registry = self.registry.lock();
        let defined = registry.definitions.entry(resource.qualified_name()).or_insert_with(|| Arc::clone(resource));
        if resource.indexed_fields.len() > defined.indexed_fields.len() {
            *defined = Arc::clone(resource);
        }
    }

    /// The cache of a resource, started on the first call, which must be made within a Tokio runtime. [`Cache::resource`]
    /// may have other indexed fields than `resource`.
    pub(crate) fn cache(&self, resource: &Arc<Resource>) -> Arc<Cache> {
        let name = resource.qualified_name();
        let mut registry = self.registry.lock();
        if let Some(cache) = registry.caches.get(&name) {
            return Arc::clone(cache);
        }
        let definition = registry.definitions.get(&name).unwrap_or(resource);
        let cache = self.start_cache(definition, &mut self.feeds.lock());
        registry.caches.insert(name, Arc::clone(&cache));
        cache
    }

    /// Creates a cache, and adds the task that feeds it to `feeds`.
    pub(crate) fn start_cache(&self, resource: &Arc<Resource>, feeds: &mut JoinSet<()>) -> Arc<Cache> {
        let share = Share::of(&self.cached_bytes);
        let cache = Cache::new(Arc::clone(resource), Arc::clone(&self.encryption), share, self.store.is_remote());
        let feed = feed::run(Arc::clone(&cache), Arc::clone(&self.store), Arc::clone(&self.progress));
        feeds.spawn_on(feed, &self.runtime.clone().unwrap_or_else(Handle::current));
        cache
    }
}
