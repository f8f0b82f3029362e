//! Protects the ConfigMaps that configure the whole cluster. kube-apiserver has no such checks.
//!
//! RBAC cannot limit `create` to some names, and many add-ons may write ConfigMaps in `kube-system` or in all namespaces. So a write of
//! these ConfigMaps also needs a permission that has the same effect in Kubernetes.

use super::network_controller;
use crate::auth::authz::Attributes;
use crate::auth::user::NETWORK_CONTROLLER;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::flowcontrol::block;
use api_machinery::meta;
use api_machinery::status::Status;
use serde_json::Value;

/// Namespace and name of the ConfigMap with the upstream DNS servers. It does not exist by default, unlike that of CoreDNS.
const DNS: (&str, &str) = ("kube-system", "kube-dns");
/// Nodes read each ConfigMap with this label as a NetworkPolicy.
const POLICY_LABEL: &str = "raftsman.io/network-policy";
/// Prefix of the names that the network controller gives to these ConfigMaps.
const POLICY_PREFIX: &str = "network-policy-";

/// Checks a create, update or deletion of the object `name`. A create has no `old` state, and a deletion has neither.
pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    name: &str,
    [old, new]: [Option<&Value>; 2],
) -> Result<(), Status> {
    if kind.key() != ("", "configmaps") {
        return Ok(());
    }
    let is_policy =
        || name.starts_with(POLICY_PREFIX) || new.is_some_and(|new| meta::label(new, POLICY_LABEL).is_some());
    let (needed, why) = match (cx.namespace, name) {
        (block::NAMESPACE, block::CONFIG_MAP) => (
            Attributes::on_object(cx.user, "patch", "flowcontrol.apiserver.k8s.io", "flowschemas", ""),
            "it can block all clients, so writing it also needs the permission to patch flowschemas",
        ),
        DNS if old.is_none() && new.is_some() => (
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
