//! Looks up the objects that tokens depend on, mostly in the watch caches.

use crate::auth::tokens::legacy::{INVALID_SINCE, LAST_USED};
use crate::auth::tokens::{Bound, Objects, Presence};
use crate::registry::Kinds;
use crate::registry::kind::SharedStrategy;
use api_machinery::meta;
use api_machinery::status::Status;
use api_storage::{Change, Preconditions, ReadRevision, ResourceStore, StorageError, Stored};
use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::civil::Date;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Number of deleted objects that are cached. Above this the cache is cleared.
const GONE_MAX: usize = 16 * 1024;
/// Concurrent reads of the store. Authentication happens before the limits of requests in flight, so it needs its own limit.
const READS_MAX: usize = 64;

/// Looks up objects in the watch caches, then in the store, because the caches may be older than the object.
///
/// Objects that the store no longer has are cached as deleted: uids are never reused, and clients of deleted pods often
/// continue to send their tokens.
pub struct LiveObjects {
    accounts: ResourceStore,
    pods: ResourceStore,
    secrets: ResourceStore,
    secret_strategy: SharedStrategy,
    nodes: ResourceStore,
    /// Uids of deleted objects.
    gone: Mutex<HashSet<Box<str>>>,
    reads: Semaphore,
}

impl std::fmt::Debug for LiveObjects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LiveObjects")
    }
}

impl LiveObjects {
    /// Uses the storage and the caches of these kinds.
    ///
    /// # Errors
    /// A kind that tokens can be bound to is missing.
    pub fn new(kinds: &Kinds) -> Result<Self, Status> {
        let kind = |resource: &str| {
            let kind = kinds.stored("", resource);
            kind.ok_or_else(|| Status::internal_error(format!("the table of kinds has no {resource}")))
        };
        Ok(Self {
            accounts: kind("serviceaccounts")?.store()?.clone(),
            pods: kind("pods")?.store()?.clone(),
            secrets: kind("secrets")?.store()?.clone(),
            secret_strategy: kind("secrets")?.strategy.clone(),
            nodes: kind("nodes")?.store()?.clone(),
            gone: Mutex::default(),
            reads: Semaphore::new(READS_MAX),
        })
    }

    /// Reads an object from the store; `None` if it does not exist.
    async fn read(
        &self,
        store: &ResourceStore,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<Arc<Stored>>, String> {
        let _permit = self.reads.acquire().await.map_err(|error| error.to_string())?;
        match store.get(namespace, name, ReadRevision::Consistent).await {
            Ok(object) => Ok(Some(object)),
            Err(StorageError::NotFound { .. } | StorageError::BadRequest(_)) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// True if the label of a Secret already has this day as the last use of its token, or the next day, which another server
/// writes if its clock is ahead.
fn is_use_recorded(secret: &Stored, today: Date) -> bool {
    let last_used = secret.label(LAST_USED).and_then(|day| day.parse::<Date>().ok());
    last_used.is_some_and(|day| day == today || Some(day) == today.tomorrow().ok())
}

/// The token in a Secret; `None` if the Secret is being deleted, its token is marked as invalid, or it has none.
fn token_of(secret: &Stored) -> Result<Option<String>, String> {
    if secret.is_deleting() || secret.label(INVALID_SINCE).is_some() {
        return Ok(None);
    }
    let secret = secret.decode().map_err(|error| error.to_string())?;
    let encoded = secret["data"]["token"].as_str().filter(|_| secret["type"] == "kubernetes.io/service-account-token");
    let token = encoded.and_then(|encoded| BASE64.decode(encoded).ok());
    Ok(token.and_then(|token| String::from_utf8(token).ok()))
}

/// The state of an existing object. The object is only parsed if it is being deleted.
fn presence(object: &Stored) -> Result<Presence, String> {
    if !object.is_deleting() {
        return Ok(Presence::Present);
    }
    let object = object.decode().map_err(|error| error.to_string())?;
    let at = meta::deletion_timestamp(&object).and_then(|text| text.parse::<jiff::Timestamp>().ok());
    Ok(at.map_or(Presence::Missing, |at| Presence::Deleted { at_seconds: at.as_second() }))
}

#[async_trait]
impl Objects for LiveObjects {
    async fn presence(&self, what: Bound, namespace: &str, name: &str, uid: &str) -> Result<Presence, String> {
        let (store, namespace) = match what {
            Bound::ServiceAccount => (&self.accounts, Some(namespace)),
            Bound::Pod => (&self.pods, Some(namespace)),
            Bound::Secret => (&self.secrets, Some(namespace)),
            Bound::Node => (&self.nodes, None),
        };
        if self.gone.lock().contains(uid) {
            return Ok(Presence::Missing);
        }
        if let Ok(object) = store.get(namespace, name, ReadRevision::Any).await
            && object.uid() == uid
        {
            return presence(&object);
        }
        if let Some(object) = self.read(store, namespace, name).await?.filter(|object| object.uid() == uid) {
            return presence(&object);
        }
        let mut gone = self.gone.lock();
        if gone.len() >= GONE_MAX {
            gone.clear();
        }
        gone.insert(uid.into());
        Ok(Presence::Missing)
    }

    async fn token_in(&self, namespace: &str, secret: &str) -> Result<Option<String>, String> {
        self.read(&self.secrets, Some(namespace), secret).await?.map_or(Ok(None), |secret| token_of(&secret))
    }

    async fn bootstrap_secret(&self, name: &str) -> Result<Option<Value>, String> {
        match self.secrets.get(Some("kube-system"), name, ReadRevision::Any).await {
            Ok(secret) => secret.decode().map(Some).map_err(|error| error.to_string()),
            Err(StorageError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn token_used(&self, namespace: &str, secret: &str, today: Date) -> Result<(), String> {
        let known = self.secrets.get(Some(namespace), secret, ReadRevision::Any).await;
        if known.is_ok_and(|known| is_use_recorded(&known, today)) {
            return Ok(());
        }
        let preconditions = Preconditions::default();
        let update =
            self.secrets.guaranteed_update(Some(namespace), secret, &preconditions, None, |current, mut value| {
                if is_use_recorded(current, today) {
                    return Ok::<_, std::convert::Infallible>(Change::Nothing);
                }
                meta::set_label(&mut value, LAST_USED, &today.to_string());
                let fields = self.secret_strategy.fields(&value);
                Ok(Change::Write { value, fields })
            });
        update.await.map(drop).map_err(|error| error.to_string())
    }
}
