//! Gives the node of this server the ranges of `--pod-cidr`, before the controllers would choose them.

use super::clients;
use crate::config::{Component, Config, PodNetwork};
use api::auth::UserInfo;
use api::server::Handle;
use controllers::node_ipam;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;

pub(super) async fn assign(config: &Config, api: &Handle) {
    let ranges = wanted(config).unwrap_or_default();
    let Some(range) = ranges.first() else { return };
    let nodes: Api<Node> = Api::all(clients::client(api, UserInfo::new("raftsman", ["system:masters"]), "raftsman"));
    let name = &config.node.name;
    let spec = json!({"podCIDR": range, "podCIDRs": ranges});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec});
    if let Err(error) = nodes.patch(name, &PatchParams::apply("raftsman"), &Patch::Apply(node)).await {
        tracing::warn!(%range, %error, "failed to set the range of the pods; a Node keeps its range until it is deleted");
    }
}

/// Without the controller, the node gets the first range of each family: kube-controller-manager assigns none by default.
fn wanted(config: &Config) -> Option<Vec<IpNet>> {
    let node = &config.node;
    let is_assigned =
        !config.disabled.contains(&Component::Controllers) && config.controllers.contains(node_ipam::NAME);
    let needs_one = !is_assigned && node.runtime_socket.is_none() && node.pod_network != PodNetwork::Cni;
    let first = needs_one.then(|| config.pod_pools.iter().map(|pool| pool.range(0)).collect());
    node.pod_cidr.map(|ranges| ranges.iter().map(|range| range.trunc()).collect()).or(first).filter(|_| node.is_wanted)
}
