//! NamespaceLifecycle: rejects new objects in missing or terminating namespaces, and the deletion of system namespaces.

use super::network_controller;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::gvk::GroupResource;
use api_machinery::status::{Cause, Status};

/// Namespaces that cannot be deleted. kube-apiserver protects only the first three.
const PROTECTED: &[&str] = &["default", "kube-system", "kube-public", network_controller::NAMESPACE];
const NAMESPACES: GroupResource<'static> = GroupResource { group: "", resource: "namespaces" };

/// Checks a new object, or a token, binding or eviction for the object with this name. Access reviews are exempt, because the
/// response would reveal the state of the namespace.
pub(crate) async fn create(registry: &Registry, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<(), Status> {
    if !kind.info.namespaced || kind.info.group == "authorization.k8s.io" || cx.namespace.is_empty() {
        return Ok(());
    }
    let namespace = super::cluster_object(registry, "namespaces", cx.namespace).await?;
    if !namespace.is_deleting() && namespace.field("status.phase") != Some("Terminating") {
        return Ok(());
    }
    let why = format!("unable to create new content in namespace {} because it is being terminated", cx.namespace);
    let cause = Cause {
        reason: "NamespaceTerminating".to_owned(),
        message: format!("namespace {} is being terminated", cx.namespace),
        field: "metadata.namespace".to_owned(),
    };
    Err(Status::forbidden(kind.resource(), name, why).with_cause(cause))
}

pub(super) fn delete(kind: &Kind, name: &str) -> Result<(), Status> {
    if kind.resource() == NAMESPACES && PROTECTED.contains(&name) {
        return Err(Status::forbidden(NAMESPACES, name, "this namespace may not be deleted"));
    }
    Ok(())
}
