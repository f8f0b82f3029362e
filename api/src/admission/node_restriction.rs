//! The admission plugin NodeRestriction: kubelets may write only objects of their own node (kube-apiserver:
//! `plugin/pkg/admission/noderestriction`).
//!
//! The Node authorizer checks the names of objects; this plugin checks their content. Other users are not restricted.
//! Kubelets can create ResourceSlices only if a role allows it; the restrictions still apply then.

mod certificate;
mod claim;
mod labels;
mod mirror_pod;
mod pod_certificate;
mod token;

use super::Operation;
use crate::auth::authz::node::LEASE_NAMESPACE;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::codec::memory_bytes;
use api_machinery::gotext::quote;
use api_machinery::gvk::GroupResource;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value;
use serde_json::Value;

pub(crate) use token::check as check_token;

const PODS: GroupResource<'static> = GroupResource { group: "", resource: "pods" };
const CLAIMS: GroupResource<'static> = GroupResource { group: "", resource: "persistentvolumeclaims" };
const NODES: GroupResource<'static> = GroupResource { group: "", resource: "nodes" };
const LEASES: GroupResource<'static> = GroupResource { group: "coordination.k8s.io", resource: "leases" };
const CSI_NODES: GroupResource<'static> = GroupResource { group: "storage.k8s.io", resource: "csinodes" };
const CERTIFICATES: GroupResource<'static> =
    GroupResource { group: "certificates.k8s.io", resource: "certificatesigningrequests" };
const POD_CERTIFICATES: GroupResource<'static> =
    GroupResource { group: "certificates.k8s.io", resource: "podcertificaterequests" };
const SLICES: GroupResource<'static> = GroupResource { group: "resource.k8s.io", resource: "resourceslices" };

/// Memory to which a node can grow its decoded Node or a claim: about 7,000 images. It is far below the limits for all clients, which
/// would otherwise reject the taints and conditions that others add.
const DECODED_MIB_MAX: usize = 8;

const ONLY_CLAIM_STATUS: &str = "may only update PVC status";
const FOREIGN_CSI_NODE: &str = "can only access CSINode with the same name as the requesting node";

/// The node whose kubelet sends the request; `None` for other users.
///
/// # Errors
/// 403 for a kubelet without a node name.
fn node_of<'a>(resource: GroupResource<'_>, cx: &Cx<'a>, name: &str) -> Result<Option<&'a str>, Status> {
    match cx.user.node_name() {
        Some("") => {
            let reason = format!("could not determine node from user {}", quote(&cx.user.name));
            Err(Status::forbidden(resource, name, reason))
        }
        node => Ok(node),
    }
}

/// Checks a new object.
pub(super) async fn create(registry: &Registry, kind: &Kind, cx: &Cx<'_>, object: &Value) -> Result<(), Status> {
    let shown = super::name_of(object);
    let Some(node) = node_of(kind.resource(), cx, shown)? else { return Ok(()) };
    let forbid = |reason: String| Err(Status::forbidden(kind.resource(), shown, reason));
    // Empty if the name will be generated. A generated name never matches the node.
    let name = meta::name(object);
    match kind.resource() {
        PODS => mirror_pod::check(registry, kind, node, object).await,
        LEASES => check_lease(node, cx.namespace, name).or_else(forbid),
        NODES if name != node => forbid(foreign_node(node, name)),
        NODES => check_new_node(node, object).and_then(|()| check_size(object, &Value::Null)).or_else(forbid),
        CSI_NODES if name != node => forbid(FOREIGN_CSI_NODE.to_owned()),
        CERTIFICATES => certificate::check(node, object).or_else(forbid),
        POD_CERTIFICATES => pod_certificate::check(registry, kind, cx, node, object).await,
        SLICES => check_slice(node, "create", object).or_else(forbid),
        CLAIMS => forbid(ONLY_CLAIM_STATUS.to_owned()),
        _ => Ok(()),
    }
}

/// Rejects a node's Binding. This precedes webhooks, which can act on a request that is denied later.
pub(crate) fn check_binding(cx: &Cx<'_>, name: &str) -> Result<(), Status> {
    match node_of(PODS, cx, name)? {
        Some(_) => Err(Status::forbidden(PODS, name, unexpected_subresource("binding"))),
        None => Ok(()),
    }
}

/// Checks that an existing object belongs to the node, before any operation on it.
pub(super) fn touch(kind: &Kind, cx: &Cx<'_>, operation: Operation, object: &Value) -> Result<(), Status> {
    let name = meta::name(object);
    let Some(node) = node_of(kind.resource(), cx, name)? else { return Ok(()) };
    let checked = match kind.resource() {
        PODS => check_pod(node, cx.subresource, operation, object),
        LEASES => check_lease(node, cx.namespace, name),
        NODES if name != node => Err(foreign_node(node, name)),
        CSI_NODES if name != node => Err(FOREIGN_CSI_NODE.to_owned()),
        POD_CERTIFICATES if operation == Operation::Delete => Err("unexpected operation DELETE".to_owned()),
        POD_CERTIFICATES => Err("unexpected operation UPDATE".to_owned()),
        SLICES if operation == Operation::Delete => check_slice(node, "delete", object),
        CLAIMS if operation == Operation::Delete => Err(ONLY_CLAIM_STATUS.to_owned()),
        _ => Ok(()),
    };
    checked.map_err(|reason| Status::forbidden(kind.resource(), name, reason))
}

/// Checks a change of an object that belongs to the node.
pub(super) fn update(kind: &Kind, cx: &Cx<'_>, new: &Value, old: &Value) -> Result<(), Status> {
    let name = meta::name(old);
    let Some(node) = node_of(kind.resource(), cx, name)? else { return Ok(()) };
    let checked = match kind.resource() {
        PODS => check_pod_status(node, new, old),
        NODES => check_node_change(node, new, old).and_then(|()| check_size(new, old)),
        CLAIMS => check_size(new, old).and_then(|()| claim::check(node, cx.subresource, new, old)),
        _ => Ok(()),
    };
    checked.map_err(|reason| Status::forbidden(kind.resource(), name, reason))
}

fn check_size(new: &Value, old: &Value) -> Result<(), String> {
    let bytes = memory_bytes(new);
    if bytes <= DECODED_MIB_MAX << 20 || bytes <= memory_bytes(old) {
        return Ok(());
    }
    Err(format!("a node may not grow an object to more than {DECODED_MIB_MAX} MiB of memory"))
}

fn foreign_node(node: &str, name: &str) -> String {
    format!("node {} is not allowed to modify node {}", quote(node), quote(name))
}

fn check_lease(node: &str, namespace: &str, name: &str) -> Result<(), String> {
    if namespace != LEASE_NAMESPACE {
        return Err(format!("can only access leases in the {} system namespace", quote(LEASE_NAMESPACE)));
    }
    if name != node {
        return Err("can only access node lease with the same name as the requesting node".to_owned());
    }
    Ok(())
}

fn check_slice(node: &str, verb: &str, slice: &Value) -> Result<(), String> {
    if value::str_or_empty(slice, &["spec", "nodeName"]) == node {
        return Ok(());
    }
    Err(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"))
}

fn check_pod(node: &str, subresource: Option<&str>, operation: Operation, pod: &Value) -> Result<(), String> {
    let quoted = quote(node);
    let is_own = value::str_or_empty(pod, &["spec", "nodeName"]) == node;
    match (subresource, operation) {
        (Some("status"), _) if !is_own => {
            Err(format!("node {quoted} can only update pod status for pods with spec.nodeName set to itself"))
        }
        (Some("eviction"), _) if !is_own => {
            Err(format!("node {node} can only evict pods with spec.nodeName set to itself"))
        }
        (None, Operation::Delete) if !is_own => {
            Err(format!("node {quoted} can only delete pods with spec.nodeName set to itself"))
        }
        (Some("status" | "eviction"), _) | (None, Operation::Delete) => Ok(()),
        (None, Operation::Update) => {
            Err(format!("unexpected operation \"UPDATE\", node {quoted} can only create and delete mirror pods"))
        }
        (Some(other), _) => Err(unexpected_subresource(other)),
    }
}

fn unexpected_subresource(subresource: &str) -> String {
    format!("unexpected pod subresource {}, only 'status' and 'eviction' are allowed", quote(subresource))
}

fn check_pod_status(node: &str, new: &Value, old: &Value) -> Result<(), String> {
    let same = |path: &[&str]| value::semantic_eq(value::get(new, path), value::get(old, path));
    let node = quote(node);
    if !same(&["metadata", "labels"]) {
        return Err(format!("node {node} cannot update labels through pod status"));
    }
    if !same(&["status", "resourceClaimStatuses"]) {
        return Err(format!("node {node} cannot update resource claim statues"));
    }
    if !same(&["status", "extendedResourceClaimStatus"]) {
        return Err(format!("node {node} cannot update extended resource claim status"));
    }
    Ok(())
}

/// Checks a Node that a kubelet registers.
///
/// Unlike kube-apiserver, this rejects owner references. With an owner that it may delete, a kubelet could have its Node
/// deleted, and register again without the taints that were added since.
fn check_new_node(node: &str, object: &Value) -> Result<(), String> {
    let quoted = quote(node);
    if value::get(object, &["spec", "configSource"]).is_some() {
        return Err(format!("node {quoted} is not allowed to create pods with a non-nil configSource"));
    }
    if !value::items_at(object, &["metadata", "ownerReferences"]).is_empty() {
        return Err(format!("node {quoted} is not allowed to set ownerReferences"));
    }
    check_pod_ranges(&quoted, object, &Value::Null)?;
    match labels::forbidden(object, &Value::Null).as_str() {
        "" => Ok(()),
        forbidden => Err(format!("node {quoted} is not allowed to set the following labels: {forbidden}")),
    }
}

/// Unlike kube-apiserver, this keeps a kubelet from choosing the ranges of its pods, because all other nodes route them to it.
fn check_pod_ranges(quoted_node: &str, new: &Value, old: &Value) -> Result<(), String> {
    let same = |key: &str| value::semantic_eq(value::get(new, &["spec", key]), value::get(old, &["spec", key]));
    if same("podCIDR") && same("podCIDRs") {
        return Ok(());
    }
    Err(format!("node {quoted_node} is not allowed to set podCIDRs"))
}

fn check_node_change(node: &str, new: &Value, old: &Value) -> Result<(), String> {
    let same = |path: &[&str]| value::semantic_eq(value::get(new, path), value::get(old, path));
    let node = quote(node);
    let source = ["spec", "configSource"];
    if value::get(new, &source).is_some() && !same(&source) {
        return Err(format!("node {node} is not allowed to update configSource to a new non-nil configSource"));
    }
    if !same(&["spec", "taints"]) {
        return Err(format!("node {node} is not allowed to modify taints"));
    }
    if !same(&["metadata", "ownerReferences"]) {
        return Err(format!("node {node} is not allowed to modify ownerReferences"));
    }
    check_pod_ranges(&node, new, old)?;
    match labels::forbidden(new, old).as_str() {
        "" => Ok(()),
        forbidden => Err(format!("is not allowed to modify labels: {forbidden}")),
    }
}
