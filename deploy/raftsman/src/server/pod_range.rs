//! Gives the node of this server the ranges of `--pod-cidr`, before the controllers would choose them.

use super::clients;
use crate::config::{Component, Config, PodNetwork};
use api::auth::UserInfo;
use api::server::Handle;
use controllers::node_ipam;
use daemon::{OnError, Supervisor, TaskKind};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ASSIGN: TaskKind = TaskKind { name: "range of pods", on_error: OnError::Log };
/// Maximum delay of the server's start. A failing webhook may need the controllers or this node to recover.
const WAIT_MAX: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Sets the ranges. After [`WAIT_MAX`], the attempts continue in a task.
pub(super) async fn assign(config: &Config, api: &Handle, supervisor: &Supervisor) {
    let Some(ranges) = wanted(config) else { return };
    let nodes = Api::all(clients::client(api, UserInfo::new("raftsman", ["system:masters"]), "raftsman"));
    let (name, has_ipam_controller) = (config.node.name.clone(), has_ipam_controller(config));
    let mut writing = Box::pin(write(nodes, name, ranges, has_ipam_controller));
    if timeout(WAIT_MAX, &mut writing).await.is_err() {
        let token = supervisor.token().clone();
        supervisor.spawn(ASSIGN, async move {
            token.run_until_cancelled(writing).await;
            Ok::<(), Infallible>(())
        });
    }
}

/// Retries until the API server accepts or rejects the ranges. If they overlap those of another node and the IPAM controller runs,
/// that controller chooses instead.
async fn write(nodes: Api<Node>, name: String, ranges: Vec<IpNet>, has_ipam_controller: bool) {
    let Some(range) = ranges.first() else { return };
    let spec = json!({"podCIDR": range, "podCIDRs": ranges});
    let node = Patch::Apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec}));
    let attempt = || async {
        if has_ipam_controller && let Some(other) = overlapping_node(&nodes, &name, &ranges).await? {
            tracing::warn!(%range, other, "--pod-cidr overlaps the range of another node; this node gets a free range");
            return Ok(());
        }
        nodes.patch(&name, &PatchParams::apply("raftsman"), &node).await.map(drop)
    };
    while let Err(error) = attempt().await {
        if matches!(&error, kube::Error::Api(status) if status.code < 500 && status.code != 429) {
            tracing::warn!(%range, %error, "failed to set the range of the pods; a Node keeps its range until it is deleted");
            return;
        }
        tracing::warn!(%range, %error, "failed to set the range of the pods; retrying");
        sleep(RETRY_INTERVAL).await;
    }
}

/// The name of a node that has a part of these ranges. `None` also if the node `own` has ranges already, since they cannot change.
async fn overlapping_node(nodes: &Api<Node>, own: &str, ranges: &[IpNet]) -> kube::Result<Option<String>> {
    if nodes.get_opt(own).await?.is_some_and(|node| !node_ipam::ranges(&node).is_empty()) {
        return Ok(None);
    }
    let overlaps = |other: &IpNet| ranges.iter().any(|range| range.contains(other) || other.contains(range));
    let request = kube::core::Request::new(nodes.resource_url()).list(&ListParams::default());
    let mut found = None;
    let check = |node: Node| {
        if found.is_none() && node_ipam::ranges(&node).iter().any(overlaps) {
            found = node.metadata.name;
        }
    };
    api_client::lists::for_each(&nodes.clone().into_client(), request.map_err(kube::Error::BuildRequest)?, check)
        .await?;
    Ok(found)
}

fn has_ipam_controller(config: &Config) -> bool {
    !config.disabled.contains(&Component::Controllers) && config.controllers.contains(node_ipam::NAME)
}

/// Without the controller, the node gets the first range of each family: kube-controller-manager assigns none by default.
fn wanted(config: &Config) -> Option<Vec<IpNet>> {
    let node = &config.node;
    let needs_one =
        !has_ipam_controller(config) && node.runtime_socket.is_none() && node.pod_network != PodNetwork::Cni;
    let first = needs_one.then(|| config.pod_pools.iter().map(|pool| pool.range(0)).collect());
    node.pod_cidr.map(|ranges| ranges.iter().map(|range| range.trunc()).collect()).or(first).filter(|_| node.is_wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;

    #[tokio::test(start_paused = true)]
    async fn the_range_is_written_again_unless_it_was_rejected() {
        const NODE: &str = "/api/v1/nodes/a";
        for (code, is_retried) in [(500, true), (429, true), (409, false), (422, false)] {
            let server = Server::with([(NODE, json!({"metadata": {"name": "a"}, "spec": {}}))]);
            server.fail_requests(Some(code));
            let ranges = vec!["10.42.7.0/24".parse().unwrap()];
            let mut writing = Box::pin(write(Api::all(server.client()), "a".to_owned(), ranges, true));
            assert_eq!(timeout(WAIT_MAX, &mut writing).await.is_err(), is_retried, "{code}");
            if is_retried {
                server.fail_requests(None);
                writing.await;
                assert_eq!(server.get(NODE).unwrap()["spec"]["podCIDR"], "10.42.7.0/24");
            }
        }
    }

    #[tokio::test]
    async fn the_range_of_another_node_is_not_taken() {
        for (other, is_free) in
            [("10.42.1.0/24", false), ("10.42.0.0/23", false), ("10.42.1.128/25", false), ("10.42.2.0/24", true)]
        {
            let server = Server::with([
                ("/api/v1/nodes/a", json!({"metadata": {"name": "a"}, "spec": {}})),
                ("/api/v1/nodes/b", json!({"metadata": {"name": "b"}, "spec": {"podCIDRs": [other]}})),
            ]);
            write(Api::all(server.client()), "a".to_owned(), vec!["10.42.1.0/24".parse().unwrap()], true).await;
            assert_eq!(!server.writes().is_empty(), is_free, "{other}");
        }
    }
}
