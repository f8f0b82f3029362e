//! Finds the pods of a node and the objects that they refer to, through the index of the pod cache by `spec.nodeName`.
//!
//! The references are collected on the first request of a node, and again after a pod was added or removed. Ephemeral
//! containers can add references to a bound pod, so changed pods are parsed again before a request is denied.

use super::volumes::Place;
use crate::resources::core::pod::references::{Referenced, references};
use api_machinery::meta;
use api_machinery::value::{items_at, str_at};
use api_storage::{Members, MembersVersion, Resource, ResourceStore, Storage, StorageError, Stored};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

const NODE_NAME: &str = "spec.nodeName";
/// The annotation of mirror pods. The node chooses their content, so they must not give it access to other objects.
pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Number of nodes whose references are cached. Above this the cache is cleared.
const NODES_MAX: usize = 16_384;

/// A kind of object that can be related to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ConfigMap,
    PersistentVolume,
    PersistentVolumeClaim,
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
#[derive(Debug, Default)]
struct Related {
    version: Option<MembersVersion>,
    /// By the uid of the pod, with the revision of the pod that they were collected from. Each list is sorted.
    /// They are not merged: a tenant could make each request sort millions of references by changing one small pod.
    by_pod: HashMap<Box<str>, (i64, Arc<[Object]>)>,
}

/// The pods of all nodes.
#[derive(Debug)]
pub(super) struct Pods {
    store: ResourceStore,
    nodes: Mutex<HashMap<Box<str>, Arc<Related>>>,
}

impl Pods {
    pub(super) fn new(storage: &Storage) -> Self {
        let resource = Resource::new("", "v1", "pods", "Pod", true).indexed(&[NODE_NAME]);
        Self { store: storage.resource(resource), nodes: Mutex::default() }
    }

    /// Waits until the cache contains every pod that was written before the call.
    pub(super) async fn catch_up(&self) -> Result<(), StorageError> {
        self.store.catch_up().await
    }

    /// True if the object is a pod of the node, or if a pod of the node refers to it. False until the cache is filled.
    pub(super) fn refer_to(&self, node: &str, kind: Kind, namespace: &str, name: &str) -> bool {
        let Some(members) = self.store.members(NODE_NAME, node) else { return false };
        let related = self.related(node, &members);
        related.contains(kind, namespace, name)
            || related.is_outdated(&members)
                && self.collect(node, &members, &related, true).contains(kind, namespace, name)
    }

    /// Passes the claims that pods of the node refer to.
    pub(super) fn with_claims<R>(&self, node: &str, act: impl FnOnce(Claims<'_>) -> R) -> Option<R> {
        let members = self.store.members(NODE_NAME, node)?;
        let related = self.related(node, &members);
        Some(act(Claims(&related)))
    }

    fn related(&self, node: &str, members: &Members) -> Arc<Related> {
        let known = self.nodes.lock().get(node).cloned();
        match known {
            Some(known) if known.version == Some(members.version()) => known,
            known => self.collect(node, members, &known.unwrap_or_default(), false),
        }
    }

    /// Collects the references of new pods, and if `again` is true also those of changed ones.
    fn collect(&self, node: &str, members: &Members, before: &Related, again: bool) -> Arc<Related> {
        let related = Arc::new(Related::collect(members, before, again));
        let mut nodes = self.nodes.lock();
        if related.by_pod.is_empty() {
            // Clients can send names of nodes that do not exist; these must not fill the cache.
            nodes.remove(node);
        } else {
            if nodes.len() >= NODES_MAX {
                nodes.clear();
            }
            nodes.insert(node.into(), Arc::clone(&related));
        }
        related
    }
}

impl Related {
    fn collect(members: &Members, before: &Self, again: bool) -> Self {
        let mut by_pod = HashMap::new();
        for pod in members.objects() {
            let revision = pod.resource_version();
            let known = before.by_pod.get(pod.uid()).filter(|(known, _)| !again || *known == revision);
            by_pod.insert(pod.uid().into(), known.cloned().unwrap_or_else(|| (revision, objects_of(pod))));
        }
        Self { version: Some(members.version()), by_pod }
    }

    fn contains(&self, kind: Kind, namespace: &str, name: &str) -> bool {
        let wanted = (kind, namespace, name);
        self.by_pod.values().any(|(_, objects)| {
            objects.binary_search_by(|one| (one.kind, &*one.namespace, &*one.name).cmp(&wanted)).is_ok()
        })
    }

    /// True if a pod has changed since its references were collected.
    fn is_outdated(&self, members: &Members) -> bool {
        members
            .objects()
            .any(|pod| self.by_pod.get(pod.uid()).is_none_or(|(known, _)| *known != pod.resource_version()))
    }
}

fn objects_of(pod: &Stored) -> Arc<[Object]> {
    let namespace: Arc<str> = pod.namespace().unwrap_or_default().into();
    let object = |kind, name: &str| Object { kind, namespace: Arc::clone(&namespace), name: name.into() };
    let mut objects = vec![object(Kind::Pod, pod.name())];
    match pod.decode() {
        Ok(pod) if meta::annotation(&pod, MIRROR_ANNOTATION).is_some() => {}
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
