//! Create, update and delete as conditional writes (transactions) of the store. This is step 5 of the path of a write (see
//! the README).

use super::{Companion, ResourceStore};
use crate::encryption::KeyId;
use crate::envelope;
use crate::error::{StorageError, UpdateError};
use crate::options::{Change, NewObject, Preconditions, Updated};
use crate::store_ops::{Conditional, put_if};
use crate::stored::Stored;
use api_machinery::meta;
use bytes::Bytes;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use store_types::KeyValue;
use tracing::Instrument;

/// A new object that is not written yet.
pub struct Encoded(Arc<Stored>);

impl Encoded {
    pub fn bytes(&self) -> usize {
        self.0.envelope().len()
    }

    /// The object that was encoded, without a resourceVersion.
    pub fn decode(&self) -> Result<Value, StorageError> {
        let mut object = self.0.decode()?;
        meta::set_resource_version(&mut object, "");
        Ok(object)
    }
}

impl ResourceStore {
    /// Creates an object. With a TTL it is deleted after that time, up to a minute late.
    pub async fn create(
        &self,
        namespace: Option<&str>,
        name: &str,
        object: NewObject<'_>,
        ttl: Option<Duration>,
    ) -> Result<Arc<Stored>, StorageError> {
        let exists = || StorageError::AlreadyExists { key: self.resource.display_key(namespace, name) };
        self.create_with(&self.encode(namespace, name, object, None)?, ttl, &mut []).await?.ok_or_else(exists)
    }

    /// Encodes a new object for [`Self::create_with`]. `owners` is JSON that replaces its `metadata.managedFields`.
    pub fn encode(
        &self,
        namespace: Option<&str>,
        name: &str,
        object: NewObject<'_>,
        owners: Option<&[u8]>,
    ) -> Result<Encoded, StorageError> {
        let key = self.resource.key(namespace, name)?;
        let envelope =
            envelope::encode_with_owners(object.value, owners, &object.fields, self.hub.store.cluster_version())?;
        Ok(Encoded(self.stored(key, (envelope, KeyId::NONE), 0)?))
    }

    /// Creates an object and changes others in the same transaction. Returns `None` if one of these has changed: nothing was
    /// written, and the caller must start again with their newer state.
    pub async fn create_with(
        &self,
        Encoded(new): &Encoded,
        ttl: Option<Duration>,
        companions: &mut [Companion],
    ) -> Result<Option<Arc<Stored>>, StorageError> {
        let (key, envelope) = (new.key().clone(), new.envelope().clone());
        let (value, encrypted_with) = self.hub.encryption.of(&self.resource).seal(&key, &envelope);
        let put = self.put(&key, 0, value, ttl, companions).instrument(tracing::debug_span!("storage"));
        match put.await? {
            Conditional::Done(revision) => self.stored(key, (envelope, encrypted_with), revision).map(Some),
            Conditional::Lost(Some(_)) => {
                Err(StorageError::AlreadyExists { key: self.resource.display_key(new.namespace(), new.name()) })
            }
            Conditional::Lost(None) => Ok(None),
        }
    }

    /// Reads an object, computes its new state with `change`, and writes that if the object has not been changed in between;
    /// otherwise repeats this with the newer state. Nothing is written if the new state, serialized, equals the stored one.
    /// `change` may be called several times, and first with a slightly old state from the cache; an error that it returns
    /// for an old state is ignored.
    pub async fn guaranteed_update<E>(
        &self,
        namespace: Option<&str>,
        name: &str,
        preconditions: &Preconditions,
        ttl: Option<Duration>,
        mut change: impl FnMut(&Arc<Stored>, Value) -> Result<Change, E> + Send,
    ) -> Result<Updated, UpdateError<E>> {
        let mut edit = self.edit(namespace, name).await?;
        loop {
            let current = edit.current();
            let checked = self.check(current, namespace, name, preconditions).map_err(UpdateError::Storage);
            let changed = match checked {
                Ok(()) => change(current, current.decode()?).map_err(UpdateError::Rejected),
                Err(error) => Err(error),
            };
            match changed {
                Ok(change) => {
                    if let Some(updated) = edit.write(change, ttl).await? {
                        return Ok(updated);
                    }
                }
                // The cached state may be old. Read the current one before returning the error.
                Err(error) if !edit.refresh().await? => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Deletes an object and returns its last state, with the revision of the deletion.
    pub async fn delete(
        &self,
        namespace: Option<&str>,
        name: &str,
        preconditions: &Preconditions,
    ) -> Result<Arc<Stored>, StorageError> {
        self.delete_validated(namespace, name, preconditions, |_| Ok::<_, std::convert::Infallible>(())).await.map_err(
            |error| match error {
                UpdateError::Storage(error) => error,
                UpdateError::Rejected(never) => match never {},
            },
        )
    }

    /// Deletes an object if `validate` accepts its current state.
    pub async fn delete_validated<E>(
        &self,
        namespace: Option<&str>,
        name: &str,
        preconditions: &Preconditions,
        mut validate: impl FnMut(&Arc<Stored>) -> Result<(), E> + Send,
    ) -> Result<Arc<Stored>, UpdateError<E>> {
        let mut edit = self.edit(namespace, name).await?;
        loop {
            let current = edit.current();
            let checked = self.check(current, namespace, name, preconditions).map_err(UpdateError::Storage);
            match checked.and_then(|()| validate(current).map_err(UpdateError::Rejected)) {
                Ok(()) => {
                    if let Some(deleted) = edit.write(Change::Delete, None).await? {
                        return Ok(deleted.object);
                    }
                }
                // The cached state may be old. Read the current one before returning the error.
                Err(error) if !edit.refresh().await? => return Err(error),
                Err(_) => {}
            }
        }
    }

    fn check(
        &self,
        current: &Stored,
        namespace: Option<&str>,
        name: &str,
        preconditions: &Preconditions,
    ) -> Result<(), StorageError> {
        preconditions
            .check(current)
            .map_err(|message| StorageError::InvalidObject { key: self.resource.display_key(namespace, name), message })
    }

    pub(super) async fn put(
        &self,
        key: &Bytes,
        expected: i64,
        value: Bytes,
        ttl: Option<Duration>,
        companions: &mut [Companion],
    ) -> Result<Conditional, StorageError> {
        let Some(ttl) = ttl else {
            return put_if(&*self.hub.store, key, expected, value, 0, companions).await;
        };
        let lease = self.hub.leases.lease_for(ttl, value.len()).await?;
        match put_if(&*self.hub.store, key, expected, value.clone(), lease, companions).await {
            Err(StorageError::Store(error)) if error == store_client::Error::LEASE_NOT_FOUND => {
                self.hub.leases.forget(lease);
                let lease = self.hub.leases.lease_for(ttl, value.len()).await?;
                put_if(&*self.hub.store, key, expected, value, lease, companions).await
            }
            result => result,
        }
    }

    pub(super) fn found(&self, found: Option<KeyValue>) -> Result<Option<Arc<Stored>>, StorageError> {
        found.map(|kv| self.reader().read(&kv)).transpose()
    }

    /// The object after a write; `decrypted` are its envelope and the key that encrypts it.
    pub(super) fn stored(
        &self,
        key: Bytes,
        decrypted: (Bytes, KeyId),
        revision: i64,
    ) -> Result<Arc<Stored>, StorageError> {
        Stored::new(&self.resource, self.prefix_bytes, key, decrypted, revision)
    }
}
