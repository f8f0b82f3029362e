//! The Node authorizer: authorizes requests of kubelets (kube-apiserver: `plugin/pkg/auth/authorizer/node`).
//!
//! A kubelet may read its own Node, Lease, CSINode and pods, and the objects that its pods refer to. Requests for other
//! resources follow the rules of the ClusterRole `system:node`, which has no binding. This authorizer does not see the
//! content of written objects; the admission plugin NodeRestriction checks it. RBAC is evaluated afterwards and can allow
//! more.

mod pods;
mod volumes;

use crate::auth::authz::{Attributes, Rule};
use api_machinery::gotext::quote;
use api_storage::{Resource, ResourceStore, Storage, StorageError};
use pods::{Collect, Kind, Pods};
use serde_json::Value;
use std::borrow::Cow;
use std::time::Duration;
use volumes::{Budget, Volumes};

pub(crate) use pods::MIRROR_ANNOTATION;

/// The namespace of the nodes' Leases.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Maximum time to wait for the newest pods before a request of a node fails.
const CATCH_UP_SECONDS_MAX: u64 = 3;
/// Pods of a node above which decisions about it take turns. A kubelet runs 110 by default, but a tenant can bind any number to it.
const BRIEF_PODS_MAX: usize = 1_000;

/// Authorizes requests of nodes.
#[derive(Debug)]
pub struct NodeAuthorizer {
    pods: Pods,
    volumes: Volumes,
    /// The first `get` of a node starts their cache.
    certificate_requests: ResourceStore,
    rules: Vec<Rule>,
}

/// The Node authorizer does not allow a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Denial {
    /// kube-apiserver's message; may be empty.
    pub reason: Cow<'static, str>,
    /// True if no pod of the node refers to the object. A pod that is not yet cached or decoded may refer to it.
    pub is_unrelated: bool,
}

pub(super) type Outcome = Result<(), Denial>;

fn deny(reason: impl Into<Cow<'static, str>>) -> Outcome {
    Err(Denial { reason: reason.into(), is_unrelated: false })
}

impl NodeAuthorizer {
    /// An authorizer that reads the pods and volumes of the nodes from this storage. `rules` are those of the ClusterRole `system:node`.
    pub fn new(storage: &Storage, rules: Vec<Rule>) -> Self {
        let requests =
            Resource::new("certificates.k8s.io", "v1", "podcertificaterequests", "PodCertificateRequest", true);
        Self {
            pods: Pods::new(storage),
            volumes: Volumes::new(storage),
            certificate_requests: storage.resource(requests),
            rules,
        }
    }

    /// True if a decision may scan more than [`BRIEF_PODS_MAX`] pods. Heartbeats scan none.
    pub(super) fn is_slow(&self, node: &str, attributes: &Attributes<'_>) -> bool {
        !matches!(attributes.resource, "leases" | "nodes") && self.pods.count(node) > BRIEF_PODS_MAX
    }

    /// Decodes the node's new pods in the cache, and if necessary its changed ones and their claims. Returns true if the request is then allowed.
    pub(super) async fn find_relation(&self, node: &str, attributes: &Attributes<'_>) -> bool {
        self.pods.collect(node, Collect::New).await;
        // Read before the lookup, which would otherwise miss a pod that a concurrent request decodes between the two.
        let is_complete = self.pods.are_collected(node);
        if self.authorize(node, attributes).is_ok() {
            return true;
        }
        if !is_complete {
            self.pods.collect(node, Collect::NewAndChanged).await;
        }
        let is_secret = (attributes.group, attributes.resource) == ("", "secrets");
        let may_be_for_volume = is_secret && self.decode_claims(node, attributes).await;
        (!is_complete || may_be_for_volume) && self.authorize(node, attributes).is_ok()
    }

    /// Decodes the claims whose volumes name the requested Secret. Returns false if it is already certain that the node has none of them.
    async fn decode_claims(&self, node: &str, attributes: &Attributes<'_>) -> bool {
        let mut budget = Budget::default();
        if self.volumes_need_secret(node, attributes, &mut budget) {
            return true;
        }
        let has_skipped = budget.has_skipped();
        self.volumes.decode_skipped(budget).await;
        has_skipped
    }

    /// True if the volume of one of the node's claims needs the requested Secret.
    fn volumes_need_secret(&self, node: &str, attributes: &Attributes<'_>, budget: &mut Budget) -> bool {
        let secret = (attributes.namespace, attributes.name);
        self.pods.with_claims(node, |claims| self.volumes.need_secret(secret, claims, budget)) == Some(true)
    }

    /// Waits until the caches that decide about the request are as new as this call. Fails after [`CATCH_UP_SECONDS_MAX`].
    /// With an old etcd they can still be behind; see [`api_storage::ResourceStore::catch_up`].
    pub(super) async fn catch_up(&self, attributes: &Attributes<'_>) -> Result<(), String> {
        let caught_up = async {
            self.pods.catch_up().await?;
            match attributes.resource {
                "persistentvolumes" | "volumeattachments" | "secrets" => self.volumes.catch_up().await,
                "podcertificaterequests" => self.certificate_requests.catch_up().await,
                _ => Ok(()),
            }
        };
        match tokio::time::timeout(Duration::from_secs(CATCH_UP_SECONDS_MAX), caught_up).await {
            Ok(outcome) => outcome.map_err(|error| format!("failed to read the pods and volumes of the node: {error}")),
            Err(_) => Err("timed out reading the pods and volumes of the node".to_owned()),
        }
    }

    /// True if the CSI driver of one of the pod's volumes requests tokens for the audience.
    pub(crate) async fn volumes_need_token(&self, pod: &Value, audience: &str) -> Result<bool, StorageError> {
        self.volumes.drivers_request_token(pod, audience).await
    }

    /// Authorizes a request of the node by the pods that [`Self::find_relation`] has decoded.
    pub(super) fn authorize(&self, node: &str, attributes: &Attributes<'_>) -> Outcome {
        if node.is_empty() {
            return deny(format!("unknown node for user {}", quote(&attributes.user.name)));
        }
        match (attributes.group, attributes.resource) {
            ("", "secrets") => self.read(node, Kind::Secret, attributes),
            ("", "configmaps") => self.read(node, Kind::ConfigMap, attributes),
            ("", "persistentvolumeclaims") if attributes.subresource == "status" => match attributes.verb {
                "update" | "patch" => self.related(node, Kind::PersistentVolumeClaim, attributes),
                _ => deny("can only get/update/patch this type"),
            },
            ("", "persistentvolumeclaims") => self.get(node, Some(Kind::PersistentVolumeClaim), attributes),
            ("", "serviceaccounts") => self.service_account(node, attributes),
            ("", "nodes") => own_node(node, attributes),
            ("", "pods") => self.pod(node, attributes),
            ("coordination.k8s.io", "leases") => lease(node, attributes),
            ("storage.k8s.io", "csinodes") => csi_node(node, attributes),
            ("", "persistentvolumes") => self.get(node, Some(Kind::PersistentVolume), attributes),
            ("storage.k8s.io", "volumeattachments") => {
                single(attributes)?;
                let is_own = self.volumes.is_attached(attributes.name, node);
                if is_own { Ok(()) } else { Err(Denial { reason: unrelated(node).into(), is_unrelated: true }) }
            }
            ("resource.k8s.io", "resourceclaims") => self.get(node, Some(Kind::ResourceClaim), attributes),
            ("resource.k8s.io", "resourceslices")
                if matches!(attributes.verb, "list" | "watch" | "deletecollection") =>
            {
                match attributes.selects("spec.nodeName", node) {
                    true => Ok(()),
                    false => deny("can only list/watch/deletecollection resourceslices with nodeName field selector"),
                }
            }
            // Nodes need no single ResourceSlice.
            ("resource.k8s.io", "resourceslices") => self.get(node, None, attributes),
            ("certificates.k8s.io", "podcertificaterequests") => self.pod_certificate_request(node, attributes),
            _ if self.rules.iter().any(|rule| rule.allows(attributes)) => Ok(()),
            _ => deny(""),
        }
    }

    /// Allows get, list and watch of a single related object in a namespace.
    fn read(&self, node: &str, kind: Kind, attributes: &Attributes<'_>) -> Outcome {
        if !matches!(attributes.verb, "get" | "list" | "watch") {
            return deny("can only read resources of this type");
        }
        if !attributes.subresource.is_empty() {
            return deny("cannot read subresource");
        }
        if attributes.namespace.is_empty() {
            return deny("can only read namespaced object of this type");
        }
        self.related(node, kind, attributes)
    }

    /// Allows get of a single related object. Without a kind, no object is related to any node.
    fn get(&self, node: &str, kind: Option<Kind>, attributes: &Attributes<'_>) -> Outcome {
        single(attributes)?;
        match kind {
            Some(kind) => self.related(node, kind, attributes),
            None => deny(unrelated(node)),
        }
    }

    fn related(&self, node: &str, kind: Kind, attributes: &Attributes<'_>) -> Outcome {
        if attributes.name.is_empty() {
            return deny("No Object name found");
        }
        let (namespace, name) = (attributes.namespace, attributes.name);
        let by_volume = || match kind {
            Kind::PersistentVolume => {
                self.pods.with_claims(node, |claims| self.volumes.is_bound(name, claims)) == Some(true)
            }
            Kind::Secret => self.volumes_need_secret(node, attributes, &mut Budget::default()),
            _ => false,
        };
        if self.pods.refer_to(node, kind, namespace, name) || by_volume() {
            return Ok(());
        }
        Err(Denial { reason: unrelated(node).into(), is_unrelated: true })
    }

    fn service_account(&self, node: &str, attributes: &Attributes<'_>) -> Outcome {
        if attributes.verb == "get" {
            return self.read(node, Kind::ServiceAccount, attributes);
        }
        if attributes.verb != "create" || attributes.name.is_empty() {
            return deny("can only create tokens for individual service accounts");
        }
        if attributes.subresource != "token" {
            return deny("can only create token subresource of serviceaccount");
        }
        self.related(node, Kind::ServiceAccount, attributes)
    }

    /// NodeRestriction checks new requests.
    fn pod_certificate_request(&self, node: &str, attributes: &Attributes<'_>) -> Outcome {
        if !attributes.subresource.is_empty() {
            return deny("nodes may not access the status subresource of PodCertificateRequests");
        }
        match attributes.verb {
            "create" => Ok(()),
            "get" => {
                let request = self.certificate_requests.cached_object(Some(attributes.namespace), attributes.name);
                let is_own = request.is_some_and(|request| request.field("spec.nodeName") == Some(node));
                if is_own { Ok(()) } else { Err(Denial { reason: unrelated(node).into(), is_unrelated: true }) }
            }
            "list" | "watch" if attributes.selects("spec.nodeName", node) => Ok(()),
            "list" | "watch" => deny("can only list/watch podcertificaterequests with nodeName field selector"),
            verb => deny(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    fn pod(&self, node: &str, attributes: &Attributes<'_>) -> Outcome {
        match (attributes.subresource, attributes.verb) {
            ("", "get") if attributes.is_foreign_pod => deny(unrelated(node)),
            ("", "get") => {
                self.related(node, Kind::Pod, attributes).or_else(|_| self.related(node, Kind::MirrorPod, attributes))
            }
            ("", "list" | "watch") if attributes.selects("spec.nodeName", node) => Ok(()),
            // Not for a mirror pod: the node chooses its name, and would see earlier and later pods of other nodes with that name.
            ("", "list" | "watch") if !attributes.name.is_empty() => self.related(node, Kind::Pod, attributes),
            ("", "list" | "watch") => deny("can only list/watch pods with spec.nodeName field selector"),
            // NodeRestriction limits these to mirror pods and to pods of the node.
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
            _ => deny(""),
        }
    }
}

/// Allows only get of a whole object.
fn single(attributes: &Attributes<'_>) -> Outcome {
    if attributes.verb != "get" {
        return deny("can only get individual resources of this type");
    }
    if !attributes.subresource.is_empty() {
        return deny("cannot get subresource");
    }
    Ok(())
}

fn unrelated(node: &str) -> String {
    format!("no relationship found between node '{node}' and this object")
}

/// Allows access to the node's own Node object. Only the name is compared, because a kubelet requests its Node before it
/// exists.
fn own_node(node: &str, attributes: &Attributes<'_>) -> Outcome {
    match (attributes.subresource, attributes.verb) {
        // NodeRestriction limits these to the node's own object.
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") => match attributes.name {
            name if name == node => Ok(()),
            "" => deny(format!("node '{node}' cannot read all nodes, only its own Node object")),
            other => deny(format!("node '{node}' cannot read '{other}', only its own Node object")),
        },
        _ => deny(""),
    }
}

/// Allows access to the node's own Lease. The name of a new Lease is not known here; NodeRestriction checks it.
fn lease(node: &str, attributes: &Attributes<'_>) -> Outcome {
    if !matches!(attributes.verb, "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a node lease");
    }
    if attributes.namespace != LEASE_NAMESPACE {
        return deny(format!("can only access leases in the {} system namespace", quote(LEASE_NAMESPACE)));
    }
    if attributes.verb != "create" && attributes.name != node {
        return deny("can only access node lease with the same name as the requesting node");
    }
    Ok(())
}

fn csi_node(node: &str, attributes: &Attributes<'_>) -> Outcome {
    if !matches!(attributes.verb, "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a CSINode");
    }
    if !attributes.subresource.is_empty() {
        return deny("cannot authorize CSINode subresources");
    }
    if attributes.verb != "create" && attributes.name != node {
        return deny("can only access CSINode with the same name as the requesting node");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
