//! Follows the stored definitions, writes their status, and deletes the objects of those that are being deleted. Every server
//! does this; all writes are conditional.

use super::definitions::Definition;
use super::resource::Objects;
use super::status;
use crate::bootstrap;
use crate::follow::{RETRY_INTERVAL, follow};
use crate::registry::{Cx, Kind, Part, Registry, metadata};
use crate::resources::apiextensions::{Condition, FINALIZER};
use api_machinery::meta;
use api_machinery::status::{Status, reason};
use api_storage::{Change, Fields, ListOptions, ReadRevision, ResourceStore, StorageError, Stored, WatchOptions};
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Objects of one definition that a sync deletes. Other definitions come before the rest.
const DELETIONS_MAX: usize = 2_000;
/// Concurrent deletions.
const WRITES_MAX: usize = 16;

/// Runs until `stop` is cancelled.
pub(crate) async fn run(registry: Arc<Registry>, stop: CancellationToken) -> Result<(), Status> {
    let (has_news, is_loaded) = (Notify::new(), Notify::new());
    let load = async {
        loop {
            has_news.notified().await;
            while let Err(error) = registry.load_definitions().await {
                tracing::warn!(%error, "failed to read the CustomResourceDefinitions; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            is_loaded.notify_one();
        }
    };
    let write = async {
        loop {
            is_loaded.notified().await;
            while !sync(&registry).await {
                let _ = tokio::time::timeout(RETRY_INTERVAL, is_loaded.notified()).await;
            }
        }
    };
    let store = registry.kind_of_definitions()?.store()?;
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        never = follow(store, WatchOptions::default(), &has_news) => match never {},
        never = load => never,
        never = write => never,
    }
}

/// Takes the next step for each loaded definition. Returns true if there was none.
pub(crate) async fn sync(registry: &Registry) -> bool {
    let (all, mut is_done) = (registry.definitions().all().await, true);
    for (definition, status) in status::changes(&all, Timestamp::now()) {
        is_done = false;
        update(registry, definition, &|object| object["status"].clone_from(&status)).await;
    }
    for definition in &all {
        if definition.stored.is_deleting() && definition.has_finalizer {
            is_done = false;
            finalize(registry, definition).await;
        }
    }
    is_done
}

async fn finalize(registry: &Registry, definition: &Definition) {
    let is_empty = match &definition.objects {
        Some(objects) => delete_objects(registry, definition, objects).await,
        None => Ok(true),
    };
    let (is_terminating, reason, message) = match is_empty {
        Ok(true) => (false, "InstanceDeletionCompleted", "removed all instances".to_owned()),
        Ok(false) => (true, "InstanceDeletionInProgress", "CustomResource deletion is in progress".to_owned()),
        Err(error) => (true, "InstanceDeletionFailed", format!("could not issue all deletes: {error}")),
    };
    let mut status = definition.status.clone();
    Condition::new("Terminating", is_terminating, reason, message).set(&mut status, Timestamp::now());
    let change = |object: &mut Value| {
        object["status"].clone_from(&status);
        if !is_terminating {
            meta::remove_finalizer(object, FINALIZER);
        }
    };
    if !is_terminating || status != definition.status {
        update(registry, definition, &change).await;
    }
}

/// Deletes objects in the version in which they are stored, because webhooks are often uninstalled before their definitions.
/// Returns true if there were none.
async fn delete_objects(registry: &Registry, definition: &Definition, objects: &Objects) -> Result<bool, StorageError> {
    let has_creates = Arc::strong_count(&objects.creates) > 1;
    let mut items = objects.store.list(ListOptions::default()).await?.items;
    // Another server may have finished this deletion. The listed objects can then belong to a new definition of the same name.
    // A restore of etcd may have undone the deletion.
    let Ok(definitions) = registry.kind_of_definitions().and_then(Kind::store) else { return Ok(false) };
    let current = definitions.get(None, definition.stored.name(), ReadRevision::Consistent).await?;
    if current.uid() != definition.stored.uid() || !current.is_deleting() {
        return Ok(false);
    }
    let is_empty = items.is_empty() && !has_creates;
    items.retain(|item| !item.is_deleting() || !item.has_finalizers());
    let (mut rest, mut result) = (items.into_iter().peekable(), Ok(is_empty));
    for _ in 0..DELETIONS_MAX / WRITES_MAX {
        let chunk: Vec<Arc<Stored>> = rest.by_ref().take(WRITES_MAX).collect();
        let outcomes = join_all(chunk.iter().map(|item| delete(&objects.store, item))).await;
        for (item, outcome) in chunk.iter().zip(outcomes) {
            match outcome {
                Ok(()) | Err(StorageError::NotFound { .. }) => {}
                // The mark does not fit into the object. As in kube-apiserver, only the rest of its namespace is skipped.
                Err(error) if error.is_too_large() => {
                    while rest.next_if(|next| next.namespace() == item.namespace()).is_some() {}
                    result = Err(error);
                }
                Err(error) => return Err(error),
            }
        }
    }
    result
}

/// Deletes an object, or marks one that has finalizers. If it has changed since the list, the next sync handles it.
async fn delete(store: &ResourceStore, item: &Stored) -> Result<(), StorageError> {
    let mut edit = store.edit(item.namespace(), item.name()).await?;
    let change = if edit.current().resource_version() != item.resource_version() {
        return Ok(());
    } else if item.has_finalizers() {
        let mut value = item.decode()?;
        metadata::mark_deleting(&mut value, Timestamp::now(), 0);
        metadata::count_deletion(&mut value);
        // Without the fingerprint of a schema, reads compute the fields.
        Change::Write { value, fields: Fields::new() }
    } else {
        Change::Delete
    };
    edit.write(change, None).await.map(drop)
}

/// Changes a definition, unless it has changed since it was loaded.
async fn update(registry: &Registry, definition: &Definition, change: &(dyn Fn(&mut Value) + Sync)) {
    let (user, name) = (bootstrap::server(), definition.stored.name());
    let cx = Cx { subresource: Some("status"), ..bootstrap::own_write(&user, "") };
    let Ok(kind) = registry.kind_of_definitions() else { return };
    let changed = |old: &Value| {
        let mut new = old.clone();
        meta::set_resource_version(&mut new, &definition.stored.resource_version().to_string());
        change(&mut new);
        // An exact update records no owners.
        kind.record(&cx, Part::Status, Some(old), &mut new);
        Ok(new)
    };
    if let Err(error) = registry.update(kind, &cx, name, Part::Exact, changed).await
        && !matches!(error.reason.as_str(), reason::CONFLICT | reason::NOT_FOUND)
    {
        tracing::warn!(name, %error, "failed to update the status of a CustomResourceDefinition; retrying");
    }
}
