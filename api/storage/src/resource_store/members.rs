//! Lookup of cached objects by an indexed field or by namespace, for decisions that depend on them. For example, the Node
//! authorizer uses the pods of each node, and admission the LimitRanges of a namespace.

use super::ResourceStore;
use crate::cache::topics::TopicKey;
use crate::cache::{MembersVersion, objects};
use crate::error::StorageError;
use crate::store_ops::bounds;
use crate::stored::Stored;
use std::sync::Arc;
use std::time::Duration;

/// Time for events that are on their way. Without progress marks, a cache never reaches the revision of a write to another resource.
const WAIT_WITHOUT_PROGRESS: Duration = Duration::from_millis(100);

/// The cached objects with one value of an indexed field.
pub struct Members {
    version: MembersVersion,
    members: objects::Members,
}

impl Members {
    /// Version of the set of objects. It does not change when an object is updated, so it can validate data that is derived
    /// only from immutable fields.
    pub fn version(&self) -> MembersVersion {
        self.version
    }

    /// Number of objects.
    pub fn count(&self) -> usize {
        self.members.objects.len()
    }

    /// The objects, ordered by namespace and name.
    pub fn objects(&self) -> impl Iterator<Item = &Arc<Stored>> {
        self.members.objects.values()
    }
}

impl ResourceStore {
    /// The objects whose indexed `field` has this value, in constant time. `None` if the cache is not started or not filled,
    /// or if the field has no index.
    pub fn members(&self, field: &str, value: &str) -> Option<Members> {
        let cache = self.running_cache()?;
        let index = cache.resource.indexed_fields.iter().position(|indexed| *indexed == field)?;
        let (version, members) = cache.members(index, value)?;
        Some(Members { version, members })
    }

    /// The cached objects of a namespace, which may be old. `None` if the cache is not started or not filled. If there are no
    /// objects at all, this takes less than a microsecond.
    pub fn cached_in(&self, namespace: &str) -> Option<Vec<Arc<Stored>>> {
        let snapshot = self.running_cache()?.snapshot(&TopicKey::All)?;
        if snapshot.objects.is_empty() {
            return Some(Vec::new());
        }
        let range = self.resource.range(Some(namespace)).ok()?;
        Some(snapshot.objects.range::<_, [u8]>(bounds(&range)).map(|(_, object)| Arc::clone(object)).collect())
    }

    /// Waits until the cache, if it is running, has all changes up to this revision. Gives up after 3 s.
    pub async fn cached_up_to(&self, revision: i64) {
        if let Some(cache) = self.running_cache()
            && let Err(error) = cache.wait_for(revision).await
        {
            tracing::debug!(%error, "a cache is behind a write of this server");
        }
    }

    /// Waits until the cache includes every write acknowledged before the call. Concurrent calls share their requests to the
    /// store. With an etcd that has no reliable progress marks, it succeeds after a short wait even if the cache may be behind.
    ///
    /// # Errors
    /// Fails if the store does not respond, or if the cache does not catch up within 3 s.
    pub async fn catch_up(&self) -> Result<(), StorageError> {
        let Some(cache) = self.cache() else { return Ok(()) };
        cache.wait_ready().await?;
        let caught_up = cache.wait_for(self.hub.confirmer.current_revision().await?);
        if self.hub.progress.is_trusted(&*self.hub.store).await? {
            caught_up.await
        } else {
            tokio::time::timeout(WAIT_WITHOUT_PROGRESS, caught_up).await.unwrap_or(Ok(()))
        }
    }
}
