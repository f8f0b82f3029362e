//! A NetworkPolicy with addresses instead of selectors, as a controller passes it to the nodes.
//!
//! Nodes may not read the pods of other nodes, so they cannot resolve selectors themselves. Each policy is a ConfigMap.
//! Addresses that do not fit are in further ones, which nodes treat as separate policies.

mod enforcement;
mod sandboxes;

pub use api_machinery::isolation::{LABEL, NAME_PREFIX};
pub use enforcement::{Enforcement, NotEnforced};
pub use sandboxes::{SandboxAddresses, SandboxPod};

use crate::Key;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Namespace of the ConfigMaps. It exists in every cluster, and has nothing that nodes must not read.
pub const NAMESPACE: &str = "kube-node-lease";
/// Key of the data. A format gets a new key if older nodes would read it as allowing more connections.
/// Servers are upgraded first, so a release must also write the format that the nodes of the previous release read.
pub const DATA_KEY: &str = "v1.json";

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Policy {
    /// The namespace of the NetworkPolicy, by which nodes limit the rules. [`Self::read`] takes it from the annotation.
    #[serde(default, skip_serializing)]
    pub namespace: String,
    /// The addresses of the selected pods, by node.
    pub pods: BTreeMap<String, Vec<IpAddr>>,
    /// The [`pod_id`] of the selected pods, by node. Empty if there are too many; nodes then compare only addresses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pod_ids: BTreeMap<String, Vec<u32>>,
    /// The pod selector, by which nodes find the new pods that must wait for this policy; see [`Enforcement`].
    /// `None` if it is too long, or if the controller is older. No pod waits then.
    /// An empty selector can also stand for one that does not fit. The pods that are not in `pods` then keep waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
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
    /// The pods in which a named port has the numbers in `ports`. Only older controllers set this; see [`Ports::named`].
    /// A node that ignored it would open these ports on all destinations.
    pub destinations: Option<Vec<IpAddr>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Ports {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// First and last ports.
    pub ranges: Vec<(u16, u16)>,
    /// Named ports, each with the address of its pod. `ranges` is then empty, so a node that ignores this field allows nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<SocketAddr>,
}

impl Policy {
    /// # Errors
    /// The ConfigMap has no policy of this format.
    pub fn read(object: &ConfigMap) -> serde_json::Result<Self> {
        let text = object.data.as_ref().and_then(|data| data.get(DATA_KEY)).map_or("", String::as_str);
        Ok(Self { namespace: Self::key(object).namespace, ..serde_json::from_str::<Self>(text)? })
    }

    /// The namespace of the NetworkPolicy, and the name of its ConfigMap.
    pub fn key(object: &ConfigMap) -> Key {
        let key = object.metadata.annotations.as_ref().and_then(|annotations| annotations.get(LABEL));
        let (namespace, _) = key.and_then(|key| key.split_once('/')).unwrap_or_default();
        Key::new(namespace, object.metadata.name.as_deref().unwrap_or_default())
    }
}

/// A short hash of the UID (FNV-1a), which distinguishes the pods that have used one address. It is part of the format.
pub fn pod_id(pod: &Pod) -> u32 {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    uid.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_namespace_comes_from_the_annotation_and_is_not_in_the_data() {
        let text = r#"{"pods":{},"ingress":[],"egress":null}"#;
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"annotations": {LABEL: "shop/db"}}, "data": {DATA_KEY: text}});
        let policy = Policy::read(&serde_json::from_value(object).unwrap()).unwrap();
        assert_eq!(policy.namespace, "shop");
        assert_eq!(serde_json::to_string(&policy).unwrap(), text);
    }

    #[test]
    fn the_id_of_a_pod_is_the_same_in_all_releases() {
        assert_eq!(pod_id(&serde_json::from_value(json!({"metadata": {"uid": "foobar"}})).unwrap()), 0xbf9c_f968);
    }
}
