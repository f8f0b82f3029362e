//! A NetworkPolicy with addresses instead of selectors, as a controller passes it to the nodes.
//!
//! Nodes may not read the pods of other nodes, so they cannot resolve selectors themselves. Each policy is a ConfigMap.

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Namespace of the ConfigMaps. It exists in every cluster, users cannot write to it, and it has nothing that nodes must not read.
pub const NAMESPACE: &str = "kube-node-lease";
/// Label of the ConfigMaps.
pub const LABEL: &str = "raftsman.io/network-policy";
/// Key of the data. A new format gets a new key.
pub const DATA_KEY: &str = "v1.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Policy {
    /// The addresses of the selected pods, by node.
    pub pods: BTreeMap<String, Vec<IpAddr>>,
    /// The allowed connections; `None` if the policy does not isolate the pods in this direction.
    pub ingress: Option<Vec<Rule>>,
    pub egress: Option<Vec<Rule>>,
}

/// Allows the connections of the selected pods that match all fields. `None` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Rule {
    /// First and last addresses of the other side.
    pub peers: Option<Vec<(IpAddr, IpAddr)>>,
    pub ports: Option<Ports>,
    /// The pods in which a named port has the number in `ports`.
    pub destinations: Option<Vec<IpAddr>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Ports {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// First and last ports.
    pub ranges: Vec<(u16, u16)>,
}

impl Policy {
    /// # Errors
    /// The ConfigMap has no policy of this format.
    pub fn read(object: &ConfigMap) -> serde_json::Result<Self> {
        serde_json::from_str(object.data.as_ref().and_then(|data| data.get(DATA_KEY)).map_or("", String::as_str))
    }
}
