//! Keeps the policy of the [`Authorizer`] up to date with the roles and bindings in storage.
//!
//! Each of the four kinds is listed and then watched. When a watch ends or fails, the kind is listed again; roles and
//! bindings that the list no longer contains are removed from the policy.
//!
//! A tenant can write faster than changes are decoded, so events are first read into a [`Backlog`].

mod backlog;
pub(super) mod barrier;

use crate::auth::authz::policy::{Binding, Role};
use crate::auth::authz::{Authorizer, escalation};
use api_storage::{
    EventKind, ListOptions, ListRevision, Resource, ResourceStore, Storage, StorageError, Stored, Watch, WatchOptions,
    WatchStart,
};
use backlog::Backlog;
use barrier::Waiters;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Memory of the authorizer per byte of a Role or RoleBinding, for the worst content: many service accounts with short names.
pub(crate) const DECODED_FACTOR: usize = 12;
/// Delay before the next attempt after a watch ended or failed. Until it succeeds, the last known policy is used.
const RETRY_MILLISECONDS: u64 = 500;
/// Size of changed objects after which a kind yields. The kinds share a task, so a steady backlog of RoleBindings would otherwise
/// keep a deleted ClusterRoleBinding in force. A yield after each event would let the policy fall behind on a busy server.
const TURN_BYTES_MAX: usize = 1 << 20;
/// The share of [`TURN_BYTES_MAX`] that a deletion takes. The size of the removed version is unknown.
const DELETION_BYTES: usize = 64 * 1024;

/// Failure to read the policy.
#[derive(Debug, thiserror::Error)]
pub enum FeedError {
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Reads the four RBAC kinds into the policy of an authorizer.
#[derive(Debug)]
pub struct Feed {
    kinds: [Kind; 4],
    authorizer: Arc<Authorizer>,
}

/// One of the four kinds.
struct Kind {
    content: Content,
    cluster: bool,
    store: ResourceStore,
    /// The revision of the last list or event.
    revision: i64,
    /// The resource version of each object, by namespace and name. These versions are in the policy or in the backlog, and are
    /// never queued again. So a backlog must be applied completely before it is dropped.
    versions: HashMap<(String, String), i64>,
    waiters: Waiters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    Role,
    Binding,
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} cluster={}", self.content, self.cluster)
    }
}

impl Feed {
    pub fn new(storage: &Storage, authorizer: Arc<Authorizer>) -> Self {
        let factor = |cluster: bool| if cluster { 0 } else { DECODED_FACTOR };
        let kind = |content, resource, name, cluster: bool| Kind {
            content,
            cluster,
            store: storage.resource(
                Resource::new(escalation::GROUP, "v1", resource, name, !cluster).with_decoded_factor(factor(cluster)),
            ),
            revision: 0,
            versions: HashMap::new(),
            waiters: Waiters::new(),
        };
        let kinds = [
            kind(Content::Role, "clusterroles", "ClusterRole", true),
            kind(Content::Role, "roles", "Role", false),
            kind(Content::Binding, "clusterrolebindings", "ClusterRoleBinding", true),
            kind(Content::Binding, "rolebindings", "RoleBinding", false),
        ];
        *authorizer.barriers.write() = kinds.iter().map(|kind| kind.waiters.barrier(&kind.store)).collect();
        Self { kinds, authorizer }
    }

    /// Reads all roles and bindings.
    ///
    /// # Errors
    /// Storage cannot be read.
    pub async fn load(&mut self) -> Result<(), FeedError> {
        for kind in &mut self.kinds {
            kind.load(&self.authorizer).await?;
        }
        Ok(())
    }

    /// Applies changes until `stop` is cancelled. Failures are logged and retried.
    ///
    /// # Errors
    /// None.
    pub async fn run(self, stop: CancellationToken) -> Result<(), FeedError> {
        let Self { kinds, authorizer } = self;
        let follow = futures::future::join_all(kinds.into_iter().map(|kind| kind.follow(&authorizer)));
        tokio::select! {
            () = stop.cancelled() => {}
            _ = follow => {}
        }
        Ok(())
    }
}

impl Kind {
    async fn load(&mut self, authorizer: &Authorizer) -> Result<(), StorageError> {
        let options = ListOptions { revision: ListRevision::Consistent, ..ListOptions::default() };
        let page = self.store.list(options).await?;
        self.revision = page.resource_version;
        self.versions = page.items.iter().map(|item| (key_of(item), item.resource_version())).collect();
        for (namespace, name) in unlisted(self.known(authorizer), &page.items) {
            self.remove(authorizer, &namespace, &name);
        }
        for item in &page.items {
            self.set(authorizer, item);
        }
        Ok(())
    }

    async fn follow(mut self, authorizer: &Authorizer) {
        loop {
            let error = match self.open().await {
                Ok(watch) => self.apply(watch, authorizer).await,
                Err(error) => error.to_string(),
            };
            tracing::warn!(kind = ?self, error, "watch of roles or bindings ended; listing them again");
            tokio::time::sleep(Duration::from_millis(RETRY_MILLISECONDS)).await;
            if let Err(error) = self.load(authorizer).await {
                tracing::warn!(kind = ?self, %error, "failed to list roles or bindings; using the last known ones");
            }
        }
    }

    async fn open(&self) -> Result<Watch, StorageError> {
        let start = WatchStart::From(self.revision);
        self.store.watch(WatchOptions { start, bookmarks: true, ..WatchOptions::default() }).await
    }

    /// Applies events until the watch ends, and returns the reason.
    async fn apply(&mut self, mut watch: Watch, authorizer: &Authorizer) -> String {
        let (mut backlog, mut turn_bytes) = (Backlog::default(), 0);
        let reason = loop {
            if let Err(reason) = poll_fn(|context| self.poll_events(context, &mut watch, &mut backlog)).await {
                break reason;
            }
            if self.needs_list(&watch) {
                match self.skip_history(&mut backlog).await {
                    Ok(current) => watch = current,
                    Err(error) => break error.to_string(),
                }
            }
            self.apply_next(&mut backlog, &mut turn_bytes, authorizer).await;
        };
        // The next watch begins after these changes.
        while !backlog.is_empty() {
            self.apply_next(&mut backlog, &mut turn_bytes, authorizer).await;
        }
        reason
    }

    /// Moves the available events to the backlog. Pending if there is nothing to do; the error is the reason why the watch ended.
    fn poll_events(
        &mut self,
        context: &mut Context<'_>,
        watch: &mut Watch,
        backlog: &mut Backlog,
    ) -> Poll<Result<(), String>> {
        self.waiters.receive(context);
        while !watch.is_behind_cache()
            && let Poll::Ready(item) = watch.poll_next_unpin(context)
        {
            let Some(item) = item else { return Poll::Ready(Err("the server closed the watch".to_owned())) };
            match (item.kind(), item.object()) {
                (EventKind::Added | EventKind::Modified, Some(object)) => self.queue(object, backlog),
                (EventKind::Deleted, Some(object)) => self.queue_deletion(&key_of(object), backlog),
                (EventKind::Error, _) => {
                    return Poll::Ready(Err(item.status().map_or_else(String::new, |status| status.message.clone())));
                }
                _ => {}
            }
            self.revision = item.revision();
        }
        if watch.is_drained() {
            self.waiters.mark_as_queued(backlog);
        }
        self.waiters.release(backlog);
        if backlog.is_empty() && !self.needs_list(watch) { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// True if the watch is behind, or if requests wait and the watch cannot report that it is drained.
    fn needs_list(&self, watch: &Watch) -> bool {
        watch.is_behind_cache() || (!watch.has_cache() && self.waiters.has_received())
    }

    /// Finds the missed changes with a list, and returns a watch of later ones. The store's history can be slower than the writes.
    async fn skip_history(&mut self, backlog: &mut Backlog) -> Result<Watch, StorageError> {
        tokio::task::yield_now().await;
        let options = ListOptions { revision: ListRevision::Consistent, ..ListOptions::default() };
        let page = self.store.list(options).await?;
        for item in &page.items {
            self.queue(item, backlog);
        }
        for key in unlisted(self.versions.keys().cloned().collect(), &page.items) {
            self.queue_deletion(&key, backlog);
        }
        self.revision = page.resource_version;
        self.waiters.mark_as_queued(backlog);
        self.open().await
    }

    /// Adds an object to the backlog unless its version is the known one. After a restore of etcd it can be an older one.
    fn queue(&mut self, object: &Arc<Stored>, backlog: &mut Backlog) {
        let known = self.versions.insert(key_of(object), object.resource_version());
        if known != Some(object.resource_version()) {
            backlog.set(object, known.is_none());
        }
    }

    fn queue_deletion(&mut self, key: &(String, String), backlog: &mut Backlog) {
        self.versions.remove(key);
        backlog.delete(&key.0, &key.1);
    }

    async fn apply_next(&self, backlog: &mut Backlog, turn_bytes: &mut usize, authorizer: &Authorizer) {
        let Some((namespace, change)) = backlog.pop() else { return };
        match &change.object {
            Some(object) => self.set(authorizer, object),
            None => self.remove(authorizer, &namespace, &change.name),
        }
        *turn_bytes += change.object.map_or(DELETION_BYTES, |object| object.json_bytes_max());
        if *turn_bytes >= TURN_BYTES_MAX {
            *turn_bytes = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Namespace and name of the objects of this kind in the policy.
    fn known(&self, authorizer: &Authorizer) -> Vec<(String, String)> {
        authorizer.read(|policy| match self.content {
            Content::Role => policy.role_names(self.cluster),
            Content::Binding => policy.binding_names(self.cluster),
        })
    }

    fn set(&self, authorizer: &Authorizer, object: &Stored) {
        let (namespace, name) = (object.namespace().unwrap_or_default(), object.name());
        let json = object.stored_json();
        let outcome = match self.content {
            Content::Role => serde_json::from_slice::<Role>(&json)
                .map(|role| authorizer.update(|policy| policy.set_role(namespace, name, role))),
            Content::Binding => serde_json::from_slice::<Binding>(&json)
                .map(|binding| authorizer.update(|policy| policy.set_binding(namespace, name, binding))),
        };
        if let Err(error) = outcome {
            tracing::error!(kind = ?self, namespace, name, %error, "failed to decode a role or binding; it grants nothing");
            self.remove(authorizer, namespace, name);
        }
    }

    fn remove(&self, authorizer: &Authorizer, namespace: &str, name: &str) {
        authorizer.update(|policy| match self.content {
            Content::Role => policy.remove_role(namespace, name),
            Content::Binding => policy.remove_binding(namespace, name),
        });
    }
}

fn key_of(object: &Stored) -> (String, String) {
    (object.namespace().unwrap_or_default().to_owned(), object.name().to_owned())
}

/// The pairs of namespace and name that none of the items has.
fn unlisted(mut names: Vec<(String, String)>, items: &[Arc<Stored>]) -> Vec<(String, String)> {
    let listed: HashSet<(&str, &str)> =
        items.iter().map(|item| (item.namespace().unwrap_or_default(), item.name())).collect();
    names.retain(|(namespace, name)| !listed.contains(&(namespace.as_str(), name.as_str())));
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, NewObject};
    use futures::FutureExt;
    use serde_json::json;

    fn storage() -> Storage {
        Storage::new(Arc::new(store_client::MemoryStore::new()), ContinueKey::new(b"test"))
    }

    /// Creates a binding of about this size, and waits for the cache.
    async fn create(bindings: &Kind, namespace: &str, name: &str, bytes: usize) {
        let value = json!({"metadata": {"name": name, "namespace": namespace, "uid": name},
            "subjects": [{"kind": "User", "name": "u".repeat(bytes)}]});
        let new = NewObject { value: &value, fields: Default::default() };
        bindings.store.create(Some(namespace), name, new, None).await.unwrap();
        bindings.store.catch_up().await.unwrap();
    }

    #[tokio::test]
    async fn the_decoded_policy_counts_as_stored_bytes() {
        let storage = storage();
        let Feed { kinds: [.., mut bindings], authorizer } = Feed::new(&storage, Arc::default());
        bindings.load(&authorizer).await.unwrap();
        create(&bindings, "n", "a", 100_000).await;
        assert!(storage.cached_bytes() > 1_000_000, "{}", storage.cached_bytes());
    }

    #[tokio::test]
    async fn a_backlog_of_role_bindings_yields_to_the_other_kinds() {
        let storage = storage();
        let Feed { kinds: [.., mut bindings], authorizer } = Feed::new(&storage, Arc::default());
        bindings.load(&authorizer).await.unwrap();
        let watch = bindings.open().await.unwrap();
        for name in ["a", "b", "c"] {
            create(&bindings, "n", name, 600_000).await;
        }

        assert_eq!(bindings.apply(watch, &authorizer).now_or_never(), None);
        assert_eq!(authorizer.read(|policy| policy.binding_names(false).len()), 2);
    }

    #[tokio::test]
    async fn a_backlog_of_one_namespace_does_not_delay_a_revocation_in_another() {
        // The longer backlog does not fit into the window of the cache.
        for count in [8_usize, 40] {
            let storage = storage();
            let Feed { kinds: [.., mut bindings], authorizer } = Feed::new(&storage, Arc::default());
            bindings.store.ensure_cache();
            create(&bindings, "other", "revoked", 1).await;
            bindings.load(&authorizer).await.unwrap();
            let watch = bindings.open().await.unwrap();
            for name in 0..count {
                create(&bindings, "busy", &name.to_string(), 600_000).await;
            }
            for (namespace, name) in [("busy", "0"), ("other", "revoked")] {
                bindings.store.delete(Some(namespace), name, &Default::default()).await.unwrap();
            }
            bindings.store.catch_up().await.unwrap();

            let names = || authorizer.read(|policy| policy.binding_names(false));
            let has = |wanted: &str| names().iter().any(|(_, name)| name == wanted);
            let mut apply = std::pin::pin!(bindings.apply(watch, &authorizer));
            while names().len() < count - 1 {
                assert_eq!(apply.as_mut().now_or_never(), None);
                assert!(!has("revoked") || names().len() <= 2, "{:?}", names());
                assert!(!has("0"));
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn bindings_that_a_restore_has_reset_to_older_versions_are_read_again() {
        let Feed { kinds: [.., mut bindings], authorizer } = Feed::new(&storage(), Arc::default());
        for name in ["kept", "new-1", "new-2", "changed"] {
            create(&bindings, "n", name, 1).await;
        }
        bindings.load(&authorizer).await.unwrap();
        let Feed { kinds: [.., restored], .. } = Feed::new(&storage(), Arc::default());
        for name in ["kept", "changed", "deleted"] {
            create(&restored, "n", name, 1).await;
        }

        bindings.store = restored.store;
        let mut backlog = Backlog::default();
        bindings.skip_history(&mut backlog).await.unwrap();
        let (mut written, mut removed) = (Vec::new(), Vec::new());
        while let Some((_, change)) = backlog.pop() {
            let names = if change.object.is_some() { &mut written } else { &mut removed };
            names.push(change.name);
        }
        removed.sort();
        assert_eq!(written, ["changed", "deleted"]);
        assert_eq!(removed, ["new-1", "new-2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_barrier_waits_for_the_backlog_of_its_namespace() {
        // The longer backlog does not fit into the window of the cache.
        for (count, has_cache) in [(8, true), (40, true), (8, false)] {
            let Feed { kinds: [.., mut bindings], authorizer } = Feed::new(&storage(), Arc::default());
            if !has_cache {
                let resource = Resource::new(escalation::GROUP, "v1", "rolebindings", "RoleBinding", true);
                bindings.store = storage().resource(resource.uncached());
            }
            bindings.load(&authorizer).await.unwrap();
            let watch = bindings.open().await.unwrap();
            for name in 0..count {
                create(&bindings, "busy", &name.to_string(), 600_000).await;
            }
            let barrier = bindings.waiters.barrier(&bindings.store);
            tokio::select! {
                biased;
                waited = tokio::time::timeout(Duration::from_secs(60), barrier.wait("busy")) => assert_eq!(waited, Ok(Some(()))),
                reason = bindings.apply(watch, &authorizer) => panic!("{reason}"),
            }
            assert_eq!(authorizer.read(|policy| policy.binding_names(false).len()), count);
        }
    }
}
