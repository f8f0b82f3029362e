//! Claims as stored objects: a name is taken if its object exists. Each object refers to its service, as IPAddress in
//! `networking.k8s.io/v1` does.

use crate::registry::strategy::Claim;
use api_machinery::time::format_seconds;
use api_machinery::value;
use api_storage::{
    Change, FairSemaphore, Fields, ListOptions, NewObject, Preconditions, ReadRevision, Resource, ResourceStore,
    Storage, StorageError, Stored, UpdateError,
};
use async_trait::async_trait;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// Label of the IPAddress of a service.
pub(super) const MANAGED_BY: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");

/// The claims of all addresses, or of all ports.
#[derive(Clone, Debug)]
pub(super) struct Claims {
    store: ResourceStore,
    api_version: String,
    kind: &'static str,
    /// Returns the labels for the claim of a name.
    labels: fn(&str) -> Value,
    /// Lets one request at a time list the claims.
    list_turns: Arc<FairSemaphore>,
}

/// A name that is claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredClaim {
    pub name: String,
    /// Revision of the claim.
    pub revision: i64,
    /// `namespace/name` of the service or other owner; empty in claims of earlier versions.
    pub owner: String,
    /// False for an IPAddress that a client has created for another purpose.
    pub is_managed: bool,
}

impl Claims {
    pub(super) fn new(storage: &Storage, resource: Resource, kind: &'static str, labels: fn(&str) -> Value) -> Self {
        Self {
            api_version: resource.api_version(),
            store: storage.resource(resource.uncached()),
            kind,
            labels,
            list_turns: Arc::new(FairSemaphore::new(1)),
        }
    }

    pub(super) fn store(&self) -> &ResourceStore {
        &self.store
    }

    /// Claims a name for a service (`namespace/name`). Returns the revision of the claim, or `None` if the name is
    /// already taken, even by the same service.
    pub(super) async fn take(&self, name: &str, owner: &str) -> Result<Option<i64>, StorageError> {
        let value = self.object(name, owner);
        let new = NewObject { value: &value, fields: Fields::new() };
        match self.store.create(None, name, new, None).await {
            Ok(stored) => Ok(Some(stored.resource_version())),
            Err(StorageError::AlreadyExists { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn object(&self, name: &str, owner: &str) -> Value {
        let (namespace, service) = owner.split_once('/').unwrap_or_default();
        let now = format_seconds(jiff::Timestamp::now());
        let uid = uuid::Uuid::new_v4().to_string();
        let mut metadata = json!({"name": name, "uid": uid, "creationTimestamp": now});
        let labels = (self.labels)(name);
        if !labels.is_null() {
            metadata["labels"] = labels;
        }
        let parent = json!({"resource": "services", "namespace": namespace, "name": service});
        json!({"kind": self.kind, "apiVersion": self.api_version, "metadata": metadata, "spec": {"parentRef": parent}})
    }

    /// Releases a service's claim of a name, unless it was made at or after revision `before`.
    pub(super) async fn release(&self, name: &str, owner: &str, before: i64) -> Result<(), StorageError> {
        let anything = Preconditions::default();
        let released = self.store.delete_validated(None, name, &anything, |claim| {
            let is_old = claim.resource_version() < before;
            let found = claim.decode().map(|claim| owner_of(&claim)).unwrap_or_default();
            if is_old && (found.is_empty() || found == owner) { Ok(()) } else { Err(()) }
        });
        match released.await {
            Ok(_) | Err(UpdateError::Rejected(()) | UpdateError::Storage(StorageError::NotFound { .. })) => Ok(()),
            Err(UpdateError::Storage(error)) => Err(error),
        }
    }

    /// Releases the claim that was made at this revision; a later claim of the same name remains.
    pub(super) async fn release_at(&self, name: &str, revision: i64) -> Result<(), StorageError> {
        let exactly = Preconditions { resource_version: Some(revision), uid: None };
        match self.store.delete(None, name, &exactly).await {
            Ok(_) | Err(StorageError::NotFound { .. } | StorageError::InvalidObject { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Rewrites the claim for this service in the current format, unless it has changed since it was read.
    pub(super) async fn rewrite(&self, taken: &StoredClaim, owner: &str) -> Result<(), StorageError> {
        let exactly = Preconditions { resource_version: Some(taken.revision), uid: None };
        let change = |_: &Arc<Stored>, old: Value| {
            let mut value = self.object(&taken.name, owner);
            // Owner references and clients recognize the object by its uid. Claims of earlier versions may have none.
            for field in ["uid", "creationTimestamp"] {
                if let Some(known) = value::str_at(&old, &["metadata", field]).filter(|known| !known.is_empty()) {
                    value::set(&mut value, &["metadata", field], known);
                }
            }
            Ok::<_, std::convert::Infallible>(Change::Write { value, fields: Fields::new() })
        };
        match self.store.guaranteed_update(None, &taken.name, &exactly, None, change).await {
            Ok(_) | Err(UpdateError::Storage(StorageError::NotFound { .. } | StorageError::InvalidObject { .. })) => {
                Ok(())
            }
            Err(UpdateError::Storage(error)) => Err(error),
            Err(UpdateError::Rejected(never)) => match never {},
        }
    }

    pub(super) async fn is_taken(&self, name: &str) -> Result<bool, StorageError> {
        match self.store.get(None, name, ReadRevision::Consistent).await {
            Ok(_) => Ok(true),
            Err(StorageError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// All claimed names, for a request of the service `owner`. Namespaces take turns, because with a full range every request lists them.
    pub(super) async fn names(&self, owner: &str) -> Result<HashSet<String>, StorageError> {
        let (namespace, _) = owner.split_once('/').unwrap_or_default();
        let _turn = self.list_turns.acquire_for(namespace).await;
        let page = self.store.list(ListOptions::default()).await?;
        Ok(page.items.iter().map(|claim| claim.name().to_owned()).collect())
    }

    /// All claims with their owners.
    pub(super) async fn all(&self) -> Result<Vec<StoredClaim>, StorageError> {
        let page = self.store.list(ListOptions::default()).await?;
        let read = |item: &Arc<Stored>| {
            let owner = owner_of(&item.decode()?);
            let is_labelled = item.label(MANAGED_BY.0) == Some(MANAGED_BY.1);
            let is_managed = is_labelled || owner.is_empty() || (self.labels)(item.name()).is_null();
            let name = item.name().to_owned();
            Ok::<_, StorageError>(StoredClaim { name, revision: item.resource_version(), owner, is_managed })
        };
        page.items.iter().map(read).collect()
    }
}

/// `namespace/name` of the object that a claim is for; empty if the claim has no reference, as in earlier versions. An
/// IPAddress that a client has created may refer to an object without a namespace.
fn owner_of(claim: &Value) -> String {
    let parent = &claim["spec"]["parentRef"];
    let of = |field| value::str_at(parent, &[field]).unwrap_or_default();
    if parent.is_object() { format!("{}/{}", of("namespace"), of("name")) } else { String::new() }
}

/// A claim that was made for a write, or one to release after the write.
#[derive(Debug)]
pub struct Held {
    claims: Claims,
    name: String,
    reason: Reason,
}

#[derive(Debug)]
enum Reason {
    /// Made for this write, at this revision. Released if the write fails.
    New(i64),
    /// Belongs to the old object of this service. Released if the write succeeds.
    Old(String),
}

impl Held {
    pub(super) fn taken(claims: &Claims, name: String, revision: i64) -> Box<dyn Claim> {
        Box::new(Self { claims: claims.clone(), name, reason: Reason::New(revision) })
    }

    pub(super) fn to_release(claims: &Claims, name: String, owner: &str) -> Box<dyn Claim> {
        Box::new(Self { claims: claims.clone(), name, reason: Reason::Old(owner.to_owned()) })
    }

    fn note(&self, outcome: Result<(), StorageError>) {
        if let Err(error) = outcome {
            tracing::warn!(name = self.name, %error, "failed to release a claim; the repair loop will do it");
        }
    }
}

#[async_trait]
impl Claim for Held {
    async fn release(self: Box<Self>) {
        if let Reason::New(revision) = self.reason {
            self.note(self.claims.release_at(&self.name, revision).await);
        }
    }

    async fn commit(self: Box<Self>) {
        if let Reason::Old(owner) = &self.reason {
            self.note(self.claims.release(&self.name, owner, i64::MAX).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::ContinueKey;
    use std::time::Duration;
    use store_client::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn one_request_at_a_time_lists_the_claims() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let claims = Claims::new(&storage, Resource::new("", "v1", "ports", "Port", false), "Port", |_| Value::Null);
        claims.take("30000", "shop/web").await.unwrap();
        let turn = claims.list_turns.acquire_for("busy").await;
        assert!(tokio::time::timeout(Duration::from_secs(1), claims.names("shop/db")).await.is_err());
        drop(turn);
        assert_eq!(claims.names("shop/db").await.unwrap(), HashSet::from(["30000".to_owned()]));
    }
}
