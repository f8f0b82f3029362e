//! GET, and the reads that updates and deletions begin with.

use super::ResourceStore;
use crate::cache::Cached;
use crate::error::StorageError;
use crate::options::ReadRevision;
use crate::store_ops::{header_revision, range_request};
use crate::stored::Stored;
use bytes::Bytes;
use std::sync::Arc;
use store_types::KeyRange;
use store_types::etcdserverpb::RangeRequest;

impl ResourceStore {
    pub async fn get(
        &self,
        namespace: Option<&str>,
        name: &str,
        revision: ReadRevision,
    ) -> Result<Arc<Stored>, StorageError> {
        let key = self.resource.key(namespace, name)?;
        let not_found = || StorageError::NotFound { key: self.resource.display_key(namespace, name) };
        if let ReadRevision::Consistent = revision {
            return self.get_consistent(&key).await?.ok_or_else(not_found);
        }
        if let Some(cache) = self.running_cache() {
            let waited = match revision {
                ReadRevision::NotOlderThan(revision) => cache.wait_for_requested(revision, &self.hub).await,
                _ => Ok(()),
            };
            match (waited, cache.get(&key)) {
                (Ok(()), Cached::Object(object)) => return Ok(object),
                (Ok(()), Cached::Absent) => return Err(not_found()),
                (Ok(()), Cached::Unknown) | (Err(StorageError::Initializing), _) => {}
                (Err(error), _) => return Err(error),
            }
        }
        let (object, current) = self.get_from_store(&key).await?;
        match revision {
            ReadRevision::NotOlderThan(requested) if requested > current => {
                Err(StorageError::TooLargeResourceVersion { requested, current })
            }
            _ => object.ok_or_else(not_found),
        }
    }

    /// Reads the current state. If the object is cached, only its revision is read from the store; if that has not changed,
    /// the cached version is returned, so its encodings are shared.
    pub(super) async fn get_consistent(&self, key: &Bytes) -> Result<Option<Arc<Stored>>, StorageError> {
        if let Some(cached) = self.cached(key) {
            let range = range_request(KeyRange::One(key.clone()), 0, 0);
            let response = self.hub.store.range(RangeRequest { keys_only: true, ..range }).await?;
            match response.kvs.first() {
                None => return Ok(None),
                Some(kv) if kv.mod_revision == cached.resource_version() => return Ok(Some(cached)),
                Some(_) => {}
            }
        }
        Ok(self.get_from_store(key).await?.0)
    }

    /// The cached state of an object, which may be old. `None` if it does not exist, or if the cache is not filled.
    pub fn cached_object(&self, namespace: Option<&str>, name: &str) -> Option<Arc<Stored>> {
        self.cached(&self.resource.key(namespace, name).ok()?)
    }

    /// The cached state, which may be old.
    pub(super) fn cached(&self, key: &[u8]) -> Option<Arc<Stored>> {
        match self.running_cache()?.get(key) {
            Cached::Object(object) => Some(object),
            Cached::Absent | Cached::Unknown => None,
        }
    }

    /// The object and the store's current revision.
    pub(super) async fn get_from_store(&self, key: &Bytes) -> Result<(Option<Arc<Stored>>, i64), StorageError> {
        let response = self.hub.store.range(range_request(KeyRange::One(key.clone()), 0, 0)).await?;
        let object = match response.kvs.first() {
            Some(kv) => Some(self.reader().read(kv)?),
            None => None,
        };
        Ok((object, header_revision(response.header.as_ref())))
    }
}
