//! Protects the ConfigMaps that configure the whole cluster. kube-apiserver has no such checks.
//!
//! RBAC cannot limit `create` to some names, and many add-ons may write ConfigMaps in `kube-system` or in all namespaces. So a write of
//! these ConfigMaps also needs a permission that has the same effect in Kubernetes.

use super::network_controller;
use crate::auth::authz::Attributes;
use crate::auth::user::NETWORK_CONTROLLER;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::flowcontrol::block;
use api_machinery::status::Status;
use api_machinery::{isolation, meta};
use serde_json::Value;

/// Namespace and name of the ConfigMap with the upstream DNS servers. It does not exist by default, unlike that of CoreDNS.
const DNS: (&str, &str) = ("kube-system", "kube-dns");

/// Checks a create, update or deletion of the object `name`. `new` is `None` for a deletion.
pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    name: &str,
    new: Option<&Value>,
    is_create: bool,
) -> Result<(), Status> {
    if kind.key() != ("", "configmaps") {
        return Ok(());
    }
    let is_policy = || {
        name.starts_with(isolation::NAME_PREFIX) || new.is_some_and(|new| meta::label(new, isolation::LABEL).is_some())
    };
    let (needed, why) = match (cx.namespace, name) {
        (block::NAMESPACE, block::CONFIG_MAP) => (
            Attributes::on_object(cx.user, "patch", "flowcontrol.apiserver.k8s.io", "flowschemas", ""),
            "it can block all clients, so writing it also needs the permission to patch flowschemas",
        ),
        DNS if is_create => (
            Attributes::on_object(cx.user, "update", "", "configmaps", name).in_namespace(cx.namespace),
            "it sets the DNS servers of all pods, so creating it also needs the permission to update it",
        ),
        (network_controller::NAMESPACE, _) if cx.user.name != NETWORK_CONTROLLER && is_policy() => (
            Attributes::on_object(cx.user, "patch", "networking.k8s.io", "networkpolicies", ""),
            "nodes read it as a network policy, so writing it also needs the permission to patch networkpolicies in all namespaces",
        ),
        _ => return Ok(()),
    };
    if registry.authorizer().permits(&Attributes { version: "v1", ..needed }).await {
        return Ok(());
    }
    Err(Status::forbidden(kind.resource(), name, why))
}
