//! The user of a request, and the well-known user and group names.

use api_machinery::machines;
use std::collections::BTreeMap;

/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The group of the anonymous user.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The name of the anonymous user, for requests without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// The group that may do everything.
pub const MASTERS: &str = "system:masters";
/// The group of all nodes.
pub const NODES: &str = "system:nodes";
/// The user name of the controllers for load balancers, Ingresses and NetworkPolicies.
pub const NETWORK_CONTROLLER: &str = "system:raftsman-network-controller";
/// Prefix of the user names of kubelets.
const NODE_PREFIX: &str = "system:node:";

/// A name, a uid, groups and extra attributes, as in `authentication.k8s.io/v1` UserInfo.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    /// Distinguishes users that had the same name at different times; empty if the credentials contain none.
    pub uid: String,
    pub groups: Vec<String>,
    /// Further attributes from the credentials.
    pub extra: BTreeMap<String, Vec<String>>,
    /// True if the client has chosen this identity with impersonation headers.
    pub is_impersonated: bool,
}

impl UserInfo {
    /// A user with these groups and [`AUTHENTICATED`], unless the name or a group marks the user as anonymous.
    pub fn new<G: Into<String>>(name: impl Into<String>, groups: impl IntoIterator<Item = G>) -> Self {
        let name: String = name.into();
        let mut groups: Vec<String> = groups.into_iter().map(Into::into).collect();
        if name != ANONYMOUS && !groups.iter().any(|group| group == AUTHENTICATED || group == UNAUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        Self { name, groups, ..Self::default() }
    }

    pub fn anonymous() -> Self {
        Self { name: ANONYMOUS.to_owned(), groups: vec![UNAUTHENTICATED.to_owned()], ..Self::default() }
    }

    /// A service account with its groups.
    pub fn service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
        Self { uid: uid.to_owned(), ..Self::new(format!("system:serviceaccount:{namespace}:{name}"), groups) }
    }

    /// The name of the node if the user is a kubelet: `system:node:NAME` in the group [`NODES`]. The name may be empty.
    pub fn node_name(&self) -> Option<&str> {
        self.name.strip_prefix(NODE_PREFIX).filter(|_| self.in_group(NODES))
    }

    /// The name under which limits count the user. The service accounts of a namespace count as one, because a tenant can create any
    /// number.
    pub fn owner(&self) -> &str {
        match self.name.rsplit_once(':') {
            Some((namespace, _)) if namespace.starts_with("system:serviceaccount:") => namespace,
            _ => &self.name,
        }
    }

    /// The name under which a write in this namespace waits in shared queues. The controllers in `kube-system` work for all tenants,
    /// so their writes take turns by namespace.
    pub(crate) fn queue_owner<'a>(&'a self, namespace: &'a str) -> &'a str {
        match self.owner() {
            "system:serviceaccount:kube-system" => namespace,
            owner => owner,
        }
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// The node that a machine is limited to; `None` for other users. The role of machines is bound to their group, so a member
    /// with another name is limited too: its node is empty, and owns nothing.
    pub(crate) fn node_of_machine(&self) -> Option<&str> {
        self.name.strip_prefix(machines::USER_PREFIX).or(self.in_group(machines::GROUP).then_some(""))
    }
}
