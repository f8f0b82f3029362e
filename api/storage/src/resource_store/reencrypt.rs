//! Re-encryption of all objects of a resource with the current key, while the resource is in use.

use super::ResourceStore;
use crate::encryption::Transformer;
use crate::envelope::Layout;
use crate::error::StorageError;
use crate::store_ops::{Conditional, after, put_if, range_request};
use store_types::{KeyRange, KeyValue};

/// Objects that are read at once.
const PAGE_OBJECTS: i64 = 100;
/// Maximum number of attempts to write an object. An attempt fails only because another write succeeded.
const ATTEMPTS_MAX: u32 = 100;
/// Maximum number of unreadable objects, and of too large ones, that are reported by their key.
const REPORTED_KEYS_MAX: usize = 20;

/// Result of [`ResourceStore::reencrypt`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reencrypted {
    /// Objects that had the current key already.
    pub current: usize,
    /// Objects that were written with the current key.
    pub rewritten: usize,
    /// Objects that no configured key can decrypt. They are left as they are.
    pub unreadable: usize,
    /// Keys in the store of the first unreadable objects.
    pub unreadable_keys: Vec<String>,
    /// Keys of the first objects that would exceed the size limit of the store with the current key. They are left as they are.
    pub too_large_keys: Vec<String>,
}

impl ResourceStore {
    /// Writes all objects that are not encrypted with the current key again, without changing them. A resource that is not
    /// part of the configuration is read too, because its rule may have been removed by mistake.
    ///
    /// # Errors
    /// The store does not respond. Objects that are written until then keep their new key.
    pub async fn reencrypt(&self) -> Result<Reencrypted, StorageError> {
        let mut done = Reencrypted::default();
        let transformer = self.hub.encryption.of(&self.resource);
        let mut rest = KeyRange::prefix(self.resource.prefix());
        loop {
            // Each page is read at the current revision: objects that are created meanwhile have the current key.
            let page = self.hub.store.range(range_request(rest.clone(), PAGE_OBJECTS, 0)).await?;
            for kv in &page.kvs {
                let outcome = self.reencrypt_one(&transformer, kv, &mut done).await;
                match outcome {
                    Err(error) if error.is_too_large() => report(&mut done.too_large_keys, kv),
                    outcome => outcome?,
                }
            }
            match page.kvs.last() {
                Some(last) if page.more => rest = after(&rest, &last.key),
                _ => return Ok(done),
            }
        }
    }

    async fn reencrypt_one(
        &self,
        transformer: &Transformer,
        read: &KeyValue,
        done: &mut Reencrypted,
    ) -> Result<(), StorageError> {
        let mut found = Some(read.clone());
        for _ in 0..ATTEMPTS_MAX {
            // Deleted meanwhile.
            let Some(kv) = &found else { return Ok(()) };
            // AES-CBC accepts a wrong key for one in 256 values. The result must not replace the object.
            let opened = transformer.open(&kv.key, &kv.value).ok();
            let envelope = match opened.filter(|(envelope, _)| Layout::parse(envelope).is_ok()) {
                Some((_, key)) if key == transformer.current_key() => {
                    done.current += 1;
                    return Ok(());
                }
                Some((envelope, _)) => envelope,
                None => {
                    done.unreadable += 1;
                    report(&mut done.unreadable_keys, kv);
                    return Ok(());
                }
            };
            let (value, _) = transformer.seal(&kv.key, &envelope);
            match put_if(&*self.hub.store, &kv.key, kv.mod_revision, value, kv.lease, &mut []).await? {
                Conditional::Done(_) => {
                    done.rewritten += 1;
                    return Ok(());
                }
                Conditional::Lost(current) => found = current,
            }
        }
        let key = String::from_utf8_lossy(&read.key).into_owned();
        Err(StorageError::Contended { key, attempts: ATTEMPTS_MAX })
    }
}

fn report(keys: &mut Vec<String>, kv: &KeyValue) {
    if keys.len() < REPORTED_KEYS_MAX {
        keys.push(String::from_utf8_lossy(&kv.key).into_owned());
    }
}
