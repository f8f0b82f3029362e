//! Encryption at rest, with the configuration file and the stored form of kube-apiserver.
//!
//! An encrypted value is `k8s:enc:PROVIDER:v1:KEY_NAME:`, followed by the provider's nonce and ciphertext. AES-GCM also
//! authenticates the key in the store, so that a value cannot be moved to another object. Everything above the store works on
//! decrypted values; the watch cache decrypts each once.
//!
//! The configuration can be replaced while the server runs. Objects stay encrypted with their old key until the next write, which
//! also happens if it changes nothing, or until [`crate::ResourceStore::reencrypt`].

mod chain;
mod cipher;
mod config;

use crate::error::StorageError;
use crate::resource::Resource;
use crate::stored::Stored;
use bytes::Bytes;
pub(crate) use chain::KeyId;
use chain::{Chain, IDENTITY};
pub use config::{ConfigError, EncryptionConfig};
use std::sync::Arc;
use store_types::KeyValue;
use tokio::sync::watch;

/// Beginning of all encrypted values. Envelopes begin with their version.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// An encrypted value that cannot be read. Displays kube-apiserver's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecryptError(String);

impl DecryptError {
    fn new(message: &str) -> Self {
        Self(message.to_owned())
    }
}

/// The current configuration, shared by all resources of a store.
#[derive(Debug, Default)]
pub struct Encryption(watch::Sender<Arc<EncryptionConfig>>);

impl Encryption {
    pub fn new(config: EncryptionConfig) -> Self {
        Self(watch::Sender::new(Arc::new(config)))
    }

    /// Uses another configuration from now on.
    pub fn replace(&self, config: EncryptionConfig) {
        self.0.send_replace(Arc::new(config));
    }

    /// Reports each replacement of the configuration after this call.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<EncryptionConfig>> {
        self.0.subscribe()
    }

    pub(crate) fn of(&self, resource: &Resource) -> Transformer {
        Transformer(self.0.borrow().chain(&resource.group, &resource.resource))
    }

    pub(crate) fn reader<'a>(&self, resource: &'a Resource) -> Reader<'a> {
        Reader { resource, prefix_bytes: resource.prefix_bytes(), transformer: self.of(resource) }
    }
}

impl EncryptionConfig {
    /// Encrypts a value of a resource for this key in the store, if the configuration has a provider for it.
    pub fn seal(&self, group: &str, resource: &str, key: &[u8], value: &Bytes) -> Bytes {
        Transformer(self.chain(group, resource)).seal(key, value).0
    }

    /// Decrypts a value of a resource. One that is not encrypted is returned as it is.
    ///
    /// # Errors
    /// No provider of the resource can read the value.
    pub fn open(&self, group: &str, resource: &str, key: &[u8], value: &Bytes) -> Result<Bytes, DecryptError> {
        Ok(Transformer(self.chain(group, resource)).open(key, value)?.0)
    }
}

/// Encrypts and decrypts the values of one resource, with the configuration at the time of its creation.
#[derive(Clone, Debug)]
pub(crate) struct Transformer(Option<Arc<Chain>>);

impl Transformer {
    /// The value for the store, and the key that encrypts it.
    pub(crate) fn seal(&self, key: &[u8], envelope: &Bytes) -> (Bytes, KeyId) {
        match &self.0 {
            Some(chain) => chain.seal(key, envelope),
            None => (envelope.clone(), KeyId::NONE),
        }
    }

    /// The decrypted value, and the key that it was encrypted with.
    pub(crate) fn open(&self, key: &[u8], value: &Bytes) -> Result<(Bytes, KeyId), DecryptError> {
        match &self.0 {
            Some(chain) => chain.open(key, value),
            None if value.starts_with(ENCRYPTED) => Err(DecryptError::new(IDENTITY)),
            None => Ok((value.clone(), KeyId::NONE)),
        }
    }

    /// True if the configuration has a rule for the resource.
    pub(crate) fn is_configured(&self) -> bool {
        self.0.is_some()
    }

    /// The key that encrypts new values.
    pub(crate) fn current_key(&self) -> KeyId {
        self.0.as_ref().map_or(KeyId::NONE, |chain| chain.current_key())
    }
}

/// Converts values of the store to objects of one resource.
pub(crate) struct Reader<'a> {
    resource: &'a Resource,
    prefix_bytes: usize,
    transformer: Transformer,
}

impl Reader<'_> {
    /// Decrypts a value and checks its header. Does not parse the JSON.
    pub(crate) fn read(&self, kv: &KeyValue) -> Result<Arc<Stored>, StorageError> {
        let opened = self.transformer.open(&kv.key, &kv.value).map_err(|source| StorageError::Unreadable {
            key: String::from_utf8_lossy(&kv.key).into_owned(),
            source,
        })?;
        // The key can share a buffer with the value, and the branches of the cache's tree keep keys of replaced objects.
        let key = Bytes::copy_from_slice(&kv.key);
        Stored::new(self.resource, self.prefix_bytes, key, opened, kv.mod_revision)
    }
}

#[cfg(test)]
mod tests;
