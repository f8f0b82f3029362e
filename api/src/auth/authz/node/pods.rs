//! Finds the pods of a node and the objects that they refer to, through the index of the pod cache by `spec.nodeName`.
//!
//! Lookups decode no pods: they know only the references that [`Pods::collect`] has found, which runs before a request is denied.
//! A pod that has left the cache gives no access, even without such a call.

use super::volumes::Place;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::resources::core::pod::references::{Referenced, references};
use api_machinery::meta;
use api_machinery::names::SUBDOMAIN_BYTES_MAX;
use api_machinery::value::{items_at, str_at};
use api_storage::{MembersVersion, Resource, ResourceStore, Storage, StorageError, Stored};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const NODE_NAME: &str = "spec.nodeName";
/// The annotation of mirror pods. The node chooses their content, so they must not give it access to other objects.
pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Number of nodes whose references are cached. Above this, all that are not in use are forgotten.
const NODES_MAX: usize = 16_384;
/// Total length of collected pods after which the references of deleted pods are released on all nodes.
const SWEEP_INTERVAL_BYTES: usize = 8 * 1024 * 1024;

/// A kind of object that can be related to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ConfigMap,
    MirrorPod,
    PersistentVolume,
    PersistentVolumeClaim,
    /// A pod other than a mirror pod.
    Pod,
    ResourceClaim,
    Secret,
    ServiceAccount,
}

impl From<Referenced> for Kind {
    fn from(referenced: Referenced) -> Self {
        match referenced {
            Referenced::ConfigMap => Self::ConfigMap,
            Referenced::PersistentVolumeClaim => Self::PersistentVolumeClaim,
            Referenced::Secret => Self::Secret,
            Referenced::ServiceAccount => Self::ServiceAccount,
        }
    }
}

/// An object in a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Object {
    kind: Kind,
    namespace: Arc<str>,
    name: Arc<str>,
}

impl Object {
    fn place(&self) -> Place<'_> {
        (&*self.namespace, &*self.name)
    }
}

/// The claims that the pods of a node refer to. A claim appears once for each of its pods.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claims<'a>(&'a Related);

impl<'a> Claims<'a> {
    pub(super) fn count(self) -> usize {
        self.by_pod().map(<[Object]>::len).sum()
    }

    /// True if a pod refers to one of these claims, which must be sorted.
    pub(super) fn contains_any(self, wanted: &[Place<'_>]) -> bool {
        self.by_pod().any(|own| {
            let (Some(first), Some(last)) = (own.first(), own.last()) else { return false };
            // Skips the claims of other namespaces.
            let start = wanted.partition_point(|claim| *claim < first.place());
            let end = wanted.partition_point(|claim| *claim <= last.place());
            if own.len() < end - start {
                return own.iter().any(|one| wanted.binary_search(&one.place()).is_ok());
            }
            wanted[start..end].iter().any(|claim| own.binary_search_by(|one| one.place().cmp(claim)).is_ok())
        })
    }

    pub(super) fn places(self) -> impl Iterator<Item = Place<'a>> {
        self.by_pod().flatten().map(Object::place)
    }

    fn by_pod(self) -> impl Iterator<Item = &'a [Object]> {
        self.0.by_pod.values().map(|(_, objects)| {
            let start = objects.partition_point(|object| object.kind < Kind::PersistentVolumeClaim);
            let end = objects.partition_point(|object| object.kind <= Kind::PersistentVolumeClaim);
            &objects[start..end]
        })
    }
}

/// The pods of one node and the objects that they refer to.
#[derive(Clone, Debug, Default)]
struct Related {
    /// A version of the node's set of pods that has all pods of `by_pod`.
    version: Option<MembersVersion>,
    /// By the uid of the pod, with the revision of the pod that they were collected from. Each list is sorted.
    /// They are not merged: a tenant could make each request sort millions of references by changing one small pod.
    by_pod: HashMap<Box<str>, (i64, Arc<[Object]>)>,
}

#[derive(Debug, Default)]
struct Node {
    related: Mutex<Arc<Related>>,
    /// Held by the request that decodes pods, so that others do not repeat its work.
    turn: tokio::sync::Mutex<()>,
}

/// The pods that [`Pods::collect`] decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Collect {
    New,
    /// Ephemeral containers can add references to a bound pod, and its status can add and remove ResourceClaims.
    NewAndChanged,
}

/// The pods of all nodes.
#[derive(Debug)]
pub(super) struct Pods {
    store: ResourceStore,
    nodes: Mutex<HashMap<Box<str>, Arc<Node>>>,
    /// Total length of the pods that were collected since the last sweep.
    unswept_bytes: AtomicUsize,
}

impl Pods {
    pub(super) fn new(storage: &Storage) -> Self {
        let resource = Resource::new("", "v1", "pods", "Pod", true).indexed(&[NODE_NAME]);
        Self { store: storage.resource(resource), nodes: Mutex::default(), unswept_bytes: AtomicUsize::new(0) }
    }

    /// Waits until the cache contains every pod that was written before the call.
    pub(super) async fn catch_up(&self) -> Result<(), StorageError> {
        self.store.catch_up().await
    }

    /// Number of the node's pods in the cache.
    pub(super) fn count(&self, node: &str) -> usize {
        self.store.members(NODE_NAME, node).map_or(0, |members| members.count())
    }

    /// Collects the references of the node's pods. Yields between large pods.
    pub(super) async fn collect(&self, name: &str, which: Collect) {
        let Some(node) = self.find_or_add(name) else { return };
        let _turn = node.turn.lock().await;
        let mut bytes = 0;
        for pod in self.uncollected(name, which) {
            node.add(&pod);
            self.sweep_if_due(pod.json_bytes_max());
            bytes += pod.json_bytes_max();
            if bytes > BRIEF_OBJECT_BYTES_MAX {
                bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// True if the node has no new or changed pods for [`Self::collect`].
    pub(super) fn are_collected(&self, name: &str) -> bool {
        self.uncollected(name, Collect::NewAndChanged).is_empty()
    }

    /// True if the object is a pod of the node, or if a pod of the node refers to it. False until the cache is filled.
    pub(super) fn refer_to(&self, node: &str, kind: Kind, namespace: &str, name: &str) -> bool {
        let Some(related) = self.related(node) else { return false };
        let contains = |objects: &[Object]| {
            objects.binary_search_by(|one| (one.kind, one.place()).cmp(&(kind, (namespace, name)))).is_ok()
        };
        if kind != Kind::ResourceClaim {
            return related.by_pod.values().any(|(_, objects)| contains(objects));
        }
        // Only these references can be removed from a pod, so they count only for the revision that they were collected from.
        // If a pod changes after each collection of a request, that request is denied, and the node has to repeat it.
        let Some(members) = self.store.members(NODE_NAME, node) else { return false };
        members.objects().any(|pod| {
            let known = related.by_pod.get(pod.uid());
            known.is_some_and(|(revision, objects)| *revision == pod.resource_version() && contains(objects))
        })
    }

    /// Passes the claims that pods of the node refer to.
    pub(super) fn with_claims<R>(&self, node: &str, act: impl FnOnce(Claims<'_>) -> R) -> Option<R> {
        let related = self.related(node)?;
        Some(act(Claims(&related)))
    }

    /// The collected references of the pods that the node still has. Releases those of its other pods.
    fn related(&self, name: &str) -> Option<Arc<Related>> {
        let node = self.nodes.lock().get(name).cloned()?;
        let mut related = node.related.lock();
        // Read under the lock: an older set could remove a pod that was just collected.
        let members = self.store.members(NODE_NAME, name)?;
        if related.version != Some(members.version()) {
            let by_pod = members
                .objects()
                .filter_map(|pod| related.by_pod.get_key_value(pod.uid()))
                .map(|(uid, known)| (uid.clone(), known.clone()))
                .collect();
            *related = Arc::new(Related { version: Some(members.version()), by_pod });
        }
        Some(Arc::clone(&*related))
    }

    /// Releases the references of deleted pods on all nodes. Access reviews can collect pods of a node that never sends a request.
    fn sweep_if_due(&self, collected_bytes: usize) {
        if self.unswept_bytes.fetch_add(collected_bytes, Ordering::Relaxed) + collected_bytes < SWEEP_INTERVAL_BYTES {
            return;
        }
        self.unswept_bytes.store(0, Ordering::Relaxed);
        let names: Vec<Box<str>> = self.nodes.lock().keys().cloned().collect();
        for name in names {
            self.related(&name);
        }
    }

    fn uncollected(&self, name: &str, which: Collect) -> Vec<Arc<Stored>> {
        let related = self.related(name).unwrap_or_default();
        let Some(members) = self.store.members(NODE_NAME, name) else { return Vec::new() };
        members.objects().filter(|pod| !related.has_collected(pod, which)).cloned().collect()
    }

    /// `None` for a node without pods: clients can send names of nodes that do not exist, which must not fill the cache.
    fn find_or_add(&self, name: &str) -> Option<Arc<Node>> {
        // A stored pod can have any node name from an earlier Binding.
        if name.len() > SUBDOMAIN_BYTES_MAX || self.count(name) == 0 {
            return None;
        }
        let mut nodes = self.nodes.lock();
        if nodes.len() >= NODES_MAX && !nodes.contains_key(name) {
            nodes.retain(|_, node| Arc::strong_count(node) > 1);
        }
        let node: &Arc<Node> = nodes.entry(name.into()).or_default();
        Some(Arc::clone(node))
    }
}

impl Node {
    fn add(&self, pod: &Stored) {
        let objects = objects_of(pod);
        let mut guard = self.related.lock();
        let related = Arc::make_mut(&mut *guard);
        related.by_pod.insert(pod.uid().into(), (pod.resource_version(), objects));
        // The pod may have been deleted in the meantime.
        related.version = None;
    }
}

impl Related {
    fn has_collected(&self, pod: &Stored, which: Collect) -> bool {
        let known = self.by_pod.get(pod.uid());
        known.is_some_and(|(revision, _)| which == Collect::New || *revision == pod.resource_version())
    }
}

fn objects_of(pod: &Stored) -> Arc<[Object]> {
    let namespace: Arc<str> = pod.namespace().unwrap_or_default().into();
    let object = |kind, name: &str| Object { kind, namespace: Arc::clone(&namespace), name: name.into() };
    let mut objects = vec![object(Kind::Pod, pod.name())];
    match pod.decode() {
        Ok(pod) if meta::annotation(&pod, MIRROR_ANNOTATION).is_some() => objects[0].kind = Kind::MirrorPod,
        Ok(pod) => {
            objects.extend(references(&pod).iter().map(|(kind, name)| object((*kind).into(), name)));
            objects.extend(resource_claims(&pod).map(|name| object(Kind::ResourceClaim, name)));
        }
        Err(error) => {
            tracing::warn!(%error, "failed to decode a pod; its node gets no access to the objects that it refers to")
        }
    }
    objects.sort_unstable();
    objects.dedup();
    objects.into()
}

/// The names of a pod's ResourceClaims. Those of generated claims are in its status, where NodeRestriction protects them.
fn resource_claims(pod: &Value) -> impl Iterator<Item = &str> {
    let named = items_at(pod, &["spec", "resourceClaims"]).iter();
    let generated = items_at(pod, &["status", "resourceClaimStatuses"]).iter();
    let claims = named.chain(generated).chain([&pod["status"]["extendedResourceClaimStatus"]]);
    claims.filter_map(|claim| str_at(claim, &["resourceClaimName"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Strategy;
    use crate::resources::core::pod::Pod;
    use api_storage::{ContinueKey, NewObject, Preconditions};
    use serde_json::json;
    use store_client::MemoryStore;

    /// Creates a pod whose uid is its name, and collects its references.
    async fn add(pods: &Pods, name: &str, node: &str, secret: &str) {
        let pod = json!({"metadata": {"name": name, "namespace": "a", "uid": name},
            "spec": {"nodeName": node, "imagePullSecrets": [{ "name": secret }]}});
        let new = NewObject { value: &pod, fields: Pod.fields(&pod) };
        pods.store.create(Some("a"), name, new, None).await.expect("created");
        pods.catch_up().await.expect("the cache catches up");
        pods.collect(node, Collect::New).await;
    }

    #[tokio::test]
    async fn the_references_of_deleted_pods_are_released_without_a_request_of_their_node() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let pods = Pods::new(&storage);
        add(&pods, "kept", "n0", "s").await;
        let long_name = "s".repeat(512 * 1024);
        let mut collected = Vec::new();
        for round in 0..20 {
            let node = format!("n{round}");
            add(&pods, "deleted", &node, &long_name).await;
            let related = pods.related(&node).expect("the node has pods");
            collected.push(Arc::downgrade(&related.by_pod["deleted"].1));
            pods.store.delete(Some("a"), "deleted", &Preconditions::default()).await.expect("deleted");
        }
        assert_eq!(collected[0].strong_count(), 0, "on a node with another pod");
        assert_eq!(collected[1].strong_count(), 0, "on a node without pods");
        assert!(pods.refer_to("n0", Kind::Secret, "a", "s"));
    }

    #[tokio::test]
    async fn a_name_that_no_node_can_have_is_not_kept() {
        let pods = Pods::new(&Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test")));
        add(&pods, "p", &"n".repeat(60_000), "s").await;
        assert!(pods.nodes.lock().is_empty());
    }
}
