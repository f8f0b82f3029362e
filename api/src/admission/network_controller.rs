//! The exceptions that admission makes for the network controller, which resolves NetworkPolicies for the nodes. kube-apiserver has
//! no such exceptions.

use crate::auth::authz::node::LEASE_NAMESPACE;
use crate::auth::user::NETWORK_CONTROLLER;
use crate::registry::{Cx, Kind};

/// Namespace of the ConfigMaps from which nodes read NetworkPolicies, and of the roles for them. It cannot be deleted.
pub(super) const NAMESPACE: &str = LEASE_NAMESPACE;
/// Namespace and name of the controller's Lease.
const LEASE: (&str, &str) = ("kube-system", "raftsman-network-controller");
/// The user with which servers compete for [`LEASE`].
const CANDIDATE: &str = "system:kube-controller-manager";

/// True for the writes of the controller's ConfigMaps and Lease, to which no webhook or policy applies. After a rejection, also by a
/// webhook that is down, pods would run without isolation. After a reboot, the pod of that webhook can itself wait for the controller.
pub(super) fn is_exempt(kind: &Kind, cx: &Cx<'_>, name: &str) -> bool {
    match kind.key() {
        ("", "configmaps") => cx.user.name == NETWORK_CONTROLLER && cx.namespace == NAMESPACE,
        ("coordination.k8s.io", "leases") => cx.user.name == CANDIDATE && (cx.namespace, name) == LEASE,
        _ => false,
    }
}
