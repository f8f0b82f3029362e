//! Read-modify-write of one object. An edit begins with the cached state, so that an ordinary update needs no read of the store,
//! but no error and no "unchanged" is final before the current state has been read.

use super::{Companion, ResourceStore};
use crate::envelope;
use crate::error::StorageError;
use crate::options::{Change, Outcome, Updated};
use crate::store_ops::delete_if;
use crate::stored::Stored;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts of an edit; then the client gets 429. An attempt fails only because another write
/// succeeded, so ordinary contention stays far below this limit.
const ATTEMPTS_MAX: u32 = 100;

/// A running read-modify-write.
///
/// The caller computes a change from [`Self::current`]. If that fails, it calls [`Self::refresh`], else [`Self::write`]. Both
/// return whether the object has changed in the meantime; the caller then starts again with the newer state.
#[derive(Debug)]
pub struct Edit<'a> {
    store: &'a ResourceStore,
    key: Bytes,
    /// The key in error messages.
    display_key: String,
    current: Arc<Stored>,
    /// False if the state is from the cache and may be old.
    is_fresh: bool,
    attempts_left: u32,
    bytes_max: usize,
}

impl ResourceStore {
    /// Begins to change an object.
    pub async fn edit(&self, namespace: Option<&str>, name: &str) -> Result<Edit<'_>, StorageError> {
        let key = self.resource.key(namespace, name)?;
        let display_key = self.resource.display_key(namespace, name);
        let (current, is_fresh) = match self.cached(&key) {
            Some(cached) => (cached, false),
            None => match self.get_from_store(&key).await?.0 {
                Some(read) => (read, true),
                None => return Err(StorageError::NotFound { key: display_key }),
            },
        };
        Ok(Edit {
            store: self,
            key,
            display_key,
            current,
            is_fresh,
            attempts_left: ATTEMPTS_MAX,
            bytes_max: usize::MAX,
        })
    }
}

impl Edit<'_> {
    /// The state that the change starts from.
    pub fn current(&self) -> &Arc<Stored> {
        &self.current
    }

    /// Rejects writes that grow the encoded object beyond this size, with the error of the store for a request that is too large.
    pub fn limit_size(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Makes sure that the state is the current one. Returns true if it was old: the caller must start again.
    ///
    /// # Errors
    /// The object has been deleted, or the store does not respond.
    pub async fn refresh(&mut self) -> Result<bool, StorageError> {
        if self.is_fresh {
            return Ok(false);
        }
        let read = self.store.get_consistent(&self.key).await?;
        let read = read.ok_or_else(|| StorageError::NotFound { key: self.display_key.clone() })?;
        self.is_fresh = true;
        let was_old = read.resource_version() != self.current.resource_version();
        if was_old {
            self.current = read;
        }
        Ok(was_old)
    }

    /// Writes a change if the object is still in the current state. Returns `None` if it is not: the caller must start again.
    /// Nothing is written if the new state, serialized, equals the stored one.
    ///
    /// # Errors
    /// The object has been deleted, too many other writes came first, or the store does not respond.
    pub async fn write(&mut self, change: Change, ttl: Option<Duration>) -> Result<Option<Updated>, StorageError> {
        self.write_with(change, ttl, &mut []).await
    }

    /// As [`Self::write`], and changes other objects in the same transaction. Also returns `None` if one of these has changed.
    pub async fn write_with(
        &mut self,
        change: Change,
        ttl: Option<Duration>,
        companions: &mut [Companion],
    ) -> Result<Option<Updated>, StorageError> {
        let (store, revision) = (self.store, self.current.resource_version());
        let transformer = store.hub.encryption.of(&store.resource);
        let envelope = match change {
            Change::Write { value, fields } => {
                let envelope = envelope::encode(&value, &fields, store.hub.store.cluster_version())?;
                let is_changed = envelope != *self.current.envelope();
                // An unchanged object is written if that encrypts it with the current key.
                (is_changed || self.current.encrypted_with() != transformer.current_key()).then_some(envelope)
            }
            Change::Delete => {
                let deleted = delete_if(&*store.hub.store, &self.key, revision).await?;
                let deleted = deleted.map(|revision| self.current.at_revision(revision));
                return self.finish(deleted, Outcome::Deleted);
            }
            Change::Nothing => None,
        };
        let Some(envelope) = envelope else {
            let object = Arc::clone(&self.current);
            return Ok((!self.refresh().await?).then_some(Updated { object, outcome: Outcome::Unchanged }));
        };
        if envelope.len() > self.bytes_max.max(self.current.envelope().len()) {
            return if self.refresh().await? { Ok(None) } else { Err(StorageError::TOO_LARGE) };
        }
        let (value, encrypted_with) = transformer.seal(&self.key, &envelope);
        let put = store.put(&self.key, revision, value, ttl, companions).await?;
        let put = match put.map(|revision| store.stored(self.key.clone(), (envelope, encrypted_with), revision)) {
            Ok(stored) => Ok(stored?),
            Err(found) => Err(found),
        };
        self.finish(put, Outcome::Written)
    }

    fn finish(
        &mut self,
        written: Result<Arc<Stored>, Option<store_types::KeyValue>>,
        outcome: Outcome,
    ) -> Result<Option<Updated>, StorageError> {
        let found = match written {
            Ok(object) => return Ok(Some(Updated { object, outcome })),
            Err(found) => found,
        };
        let found = self.store.found(found)?;
        self.current = found.ok_or_else(|| StorageError::NotFound { key: self.display_key.clone() })?;
        self.is_fresh = true;
        self.attempts_left -= 1;
        if self.attempts_left == 0 {
            return Err(StorageError::Contended { key: self.display_key.clone(), attempts: ATTEMPTS_MAX });
        }
        Ok(None)
    }
}
