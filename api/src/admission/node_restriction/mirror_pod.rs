//! Checks pods that a kubelet creates. Only mirror pods of its static pods are allowed: bound to the node, owned by it, and
//! without references to other objects, which the kubelet could then read.

use super::NODES;
use crate::auth::authz::node::MIRROR_ANNOTATION;
use crate::registry::{Kind, Registry};
use crate::resources::core::pod::references::first_reference;
use api_machinery::gotext::quote;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value;
use api_storage::{ReadRevision, ResourceStore, StorageError};
use serde_json::Value;

/// Maximum number of mirror pods of a node. Further ones get 403; concurrent requests can exceed it. kube-apiserver has no limit.
const MIRROR_PODS_MAX: usize = 500;
/// Mirror pods that a node can have in each namespace despite that limit, which tenants can reach with forged ones.
const RESERVED_PER_NAMESPACE: usize = 20;

pub(super) async fn check(registry: &Registry, kind: &Kind, node: &str, pod: &Value) -> Result<(), Status> {
    let forbid = |reason: String| Err(Status::forbidden(kind.resource(), super::super::name_of(pod), reason));
    let quoted = quote(node);
    if meta::annotation(pod, MIRROR_ANNOTATION).is_none() {
        let annotation = quote(MIRROR_ANNOTATION);
        return forbid(format!("pod does not have {annotation} annotation, node {quoted} can only create mirror pods"));
    }
    if value::str_or_empty(pod, &["spec", "nodeName"]) != node {
        return forbid(format!("node {quoted} can only create pods with spec.nodeName set to itself"));
    }
    let owner = match value::items_at(pod, &["metadata", "ownerReferences"]) {
        [owner] if is_node(owner, node) => owner,
        [_, _, ..] => {
            return forbid(format!("node {quoted} can only create pods with a single owner reference set to itself"));
        }
        _ => return forbid(format!("node {quoted} can only create pods with an owner reference set to itself")),
    };
    if value::bool_at(owner, &["controller"]) != Some(true) {
        return forbid(format!("node {quoted} can only create pods with a controller owner reference set to itself"));
    }
    if value::bool_at(owner, &["blockOwnerDeletion"]) == Some(true) {
        return forbid(format!("node {quoted} must not set blockOwnerDeletion on an owner reference"));
    }
    let nodes = registry.kinds().stored("", "nodes").ok_or_else(|| Status::not_found(NODES, node))?;
    let found = nodes.store()?.get(None, node, ReadRevision::Consistent).await;
    let found = found.map_err(|error| nodes.status(&error, node))?;
    let uid = value::str_or_empty(owner, &["uid"]);
    if uid != found.uid() {
        return forbid(format!("node {node} UID mismatch: expected {uid} got {}", found.uid()));
    }
    if let Some(resource) = first_reference(pod) {
        return forbid(format!("node {quoted} can not create pods that reference {resource}"));
    }
    if is_full(kind.store()?, node, meta::namespace(pod)).await.map_err(|error| kind.status(&error, ""))? {
        return forbid(format!("node {quoted} can not have more than {MIRROR_PODS_MAX} mirror pods"));
    }
    Ok(())
}

/// True if a node can have no further mirror pod in the namespace. To avoid decoding, it counts the pods without a service account:
/// the plugin ServiceAccount gives one to all others.
async fn is_full(pods: &ResourceStore, node: &str, namespace: &str) -> Result<bool, StorageError> {
    pods.catch_up().await?;
    let members = pods.members("spec.nodeName", node).ok_or(StorageError::Initializing)?;
    let mirrors = || members.objects().filter(|pod| pod.field("spec.serviceAccountName").is_none_or(str::is_empty));
    let in_namespace = mirrors().filter(|pod| pod.namespace() == Some(namespace)).count();
    Ok(in_namespace >= RESERVED_PER_NAMESPACE && mirrors().count() >= MIRROR_PODS_MAX)
}

fn is_node(owner: &Value, node: &str) -> bool {
    (meta::api_version(owner), meta::kind(owner)) == ("v1", "Node") && value::str_or_empty(owner, &["name"]) == node
}
