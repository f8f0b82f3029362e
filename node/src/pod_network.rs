//! The built-in network of pods: a bridge with the node's range, and routes to the ranges of the other nodes.
//!
//! Packets go directly to nodes in the same network, and through VXLAN to all others. The state of the kernel stays when the
//! agent stops, because the pods keep running.

pub mod host;
pub(crate) mod loopback;
mod plan;
#[cfg(test)]
mod tests;

pub use plan::VXLAN_PORT;

use crate::programs;
use crate::tasks::spawn;
use daemon::{OnError, Supervisor, TaskKind};
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use node_cri::Runtime;
use node_cri::supervise::{BRIDGE, Bridge, Containerd, find_program};
use plan::{Peer, Plan};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Label of a node. With the value `vxlan`, other nodes of the same network do not reach its pods directly.
pub const MODE_LABEL: &str = "raftsman.io/pod-network";

const TASK: TaskKind = TaskKind { name: "pod network", on_error: OnError::Log };
/// Time after which routes and rules are written again, in case another program has removed them.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two syncs, so that many changes of nodes are applied together.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Access to the nodes whose pods are connected.
#[derive(Clone)]
pub enum Peers {
    /// A client that may watch all nodes.
    All(Client),
    /// A client that may watch only this node. Another program has to add the routes.
    None(Client),
}

/// The nodes by name, each with the time of its creation.
type Nodes = BTreeMap<String, (Option<Time>, Peer)>;

struct Network {
    node: String,
    nodes: watch::Receiver<Nodes>,
    containerd: Containerd,
    runtime: node_cri::Client,
}

/// Chooses between the agent's nftables rules and the CNI plugin. The plugin also masquerades connections to pods of other nodes,
/// for the whole life of a pod.
#[derive(Default)]
struct Masquerading {
    has_rules: bool,
}

impl Masquerading {
    /// Repeats a failed run once if the CNI plugin would otherwise take over. There is no pause, because pods can start meanwhile with the
    /// CNI configuration of an earlier agent, which needs the rules.
    async fn run_nft<F: Future<Output = io::Result<String>>>(&self, mut run: impl FnMut() -> F) -> io::Result<String> {
        match run().await {
            Err(error) if !self.has_rules && error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "failed to write the rules for the network of pods; retrying");
                run().await
            }
            result => result,
        }
    }

    /// Records the result of `nft`. A failed update leaves the earlier rules in the kernel.
    fn needs_plugin(&mut self, filtered: &io::Result<String>) -> bool {
        match filtered {
            Ok(_) => self.has_rules = true,
            // The removal of the package may have flushed the rules.
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.has_rules = false,
            Err(_) => {}
        }
        !self.has_rules
    }
}

/// Keeps the network until the supervisor stops. The runtime reports a ready network once the node has a range.
pub(crate) fn start(
    peers: Peers,
    node: &str,
    containerd: Containerd,
    runtime: node_cri::Client,
    supervisor: &Supervisor,
) {
    let ((sender, nodes), own) = (watch::channel(Nodes::new()), node.to_owned());
    spawn(supervisor, TASK, move || follow(peers.clone(), own.clone(), sender.clone()));
    let network = Arc::new(Network { node: node.to_owned(), nodes, containerd, runtime });
    spawn(supervisor, TASK, move || Arc::clone(&network).run());
}

/// Reports only complete lists, and only changes that concern the network.
async fn follow(peers: Peers, own: String, known: watch::Sender<Nodes>) {
    let params = watcher::Config::default().labels("type!=hollow");
    let (client, params) = match peers {
        // kube decodes a page of a list at once, and each Node can take 8 MiB. A watch sends them one by one.
        Peers::All(client) => (client, params.streaming_lists()),
        Peers::None(client) => (client, params.fields(&format!("metadata.name={own}"))),
    };
    let entry = |node: &Node| Some((node.creation_timestamp(), Peer::of(node)?));
    let set = |name: String, entry: Option<(Option<Time>, Peer)>| {
        known.send_if_modified(|nodes| match entry {
            Some(entry) => nodes.insert(name, entry.clone()) != Some(entry),
            None => nodes.remove(&name).is_some(),
        });
    };
    let (mut events, mut listed) = (watcher(Api::<Node>::all(client), params).default_backoff().boxed(), Nodes::new());
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(node)) => listed.extend(entry(&node).map(|entry| (node.name_any(), entry))),
            Ok(Event::InitDone) => drop(known.send_replace(std::mem::take(&mut listed))),
            Ok(Event::Apply(node)) => set(node.name_any(), entry(&node)),
            Ok(Event::Delete(node)) => set(node.name_any(), None),
            Err(error) => tracing::warn!(%error, "watch of all nodes interrupted; resuming"),
        }
    }
}

/// Removes routes, devices and rules, after all pods have stopped.
pub async fn remove() {
    // Each command fails if there is nothing to remove.
    for family in ["-4", "-6"] {
        let _ = programs::run("ip", &[family, "route", "flush", "proto", plan::ROUTE_PROTOCOL]).await;
    }
    let _ = programs::run("ip", &["link", "delete", plan::VXLAN]).await;
    let _ = programs::run("nft", &["delete", "table", plan::TABLE]).await;
    loopback::remove().await;
    // Its route would win over that of a later bridge with the same range. Pods that were not stopped still need it.
    if programs::run("ip", &["link", "show", "master", BRIDGE]).await.is_ok_and(|ports| ports.is_empty()) {
        let _ = programs::run("ip", &["link", "delete", BRIDGE]).await;
    }
}

impl Network {
    async fn run(self: Arc<Self>) {
        let mut changes = self.nodes.clone();
        let (mut checked_ranges, mut masquerading) = (Vec::new(), Masquerading::default());
        loop {
            let nodes = changes.borrow_and_update().clone();
            let pause = match self.sync(nodes, &mut checked_ranges, &mut masquerading).await {
                Ok(()) => REPAIR_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "failed to configure the network of pods; retrying");
                    RETRY_INTERVAL
                }
            };
            tokio::time::sleep(SYNC_INTERVAL_MIN).await;
            let _ = tokio::time::timeout(pause, changes.changed()).await;
        }
    }

    /// `checked_ranges` are those that the addresses of running pods were last compared with.
    async fn sync(
        &self,
        nodes: Nodes,
        checked_ranges: &mut Vec<IpNet>,
        masquerading: &mut Masquerading,
    ) -> io::Result<()> {
        let Some((_, own)) = nodes.get(&self.node).cloned() else { return Ok(()) };
        let mut oldest_first: Vec<_> = nodes.into_values().collect();
        oldest_first.sort_by_key(|(created, _)| created.clone());
        let peers: Vec<Peer> = oldest_first.into_iter().map(|(_, peer)| peer).collect();
        let plan = Plan::new(&own, &peers, &host::interfaces().await?, &host::routes().await?);
        let filtered = masquerading.run_nft(|| programs::run_with_input("nft", &["-f", "-"], &plan.rules)).await;
        let bridge =
            Bridge { ranges: own.ranges.clone(), mtu: plan.mtu, masquerades: masquerading.needs_plugin(&filtered) };
        let routed = async {
            host::batch("ip", &plan.ip_commands).await.and(host::batch("bridge", &plan.bridge_commands).await)
        };
        let routed = routed.await;
        self.containerd.use_bridge(&bridge)?;
        if *checked_ranges != own.ranges {
            self.stop_pods_outside(&own.ranges).await.map_err(io::Error::other)?;
            checked_ranges.clone_from(&own.ranges);
        }
        for range in &own.ranges {
            allow_forwarding(if range.addr().is_ipv4() { "iptables" } else { "ip6tables" }).await?;
        }
        match filtered {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => routed,
        }
    }

    /// A node that was deleted and has registered again has new ranges, or one more. Its pods are started again with new addresses.
    async fn stop_pods_outside(&self, ranges: &[IpNet]) -> Result<(), node_cri::Error> {
        for id in self.runtime.ready_sandboxes().await? {
            let status = match self.runtime.pod_sandbox_status(&id).await {
                Err(error) if error.is_not_found() => continue,
                status => status?,
            };
            let mut addresses = status.ips.iter().filter_map(|address| address.parse::<IpAddr>().ok());
            let lacks_family = (1..ranges.len()).contains(&status.ips.len());
            if lacks_family || addresses.any(|address| !ranges.iter().any(|range| range.contains(&address))) {
                tracing::info!(
                    pod = status.name,
                    "stopping a pod whose addresses do not match the ranges of this node"
                );
                self.runtime.stop_pod_sandbox(&id).await?;
            }
        }
        Ok(())
    }
}

/// Accepts the packets of pods if iptables drops forwarded packets by default, as it does on machines with Docker.
async fn allow_forwarding(program: &str) -> io::Result<()> {
    if find_program(program).is_none() {
        return Ok(());
    }
    let rules = programs::run(program, &["-w", "-S", "FORWARD"]).await?;
    for direction in ["-i", "-o"] {
        let arguments = ["-w", "-A", "FORWARD", direction, BRIDGE, "-j", "ACCEPT"];
        if rules.contains("-P FORWARD DROP") && !rules.contains(&arguments[1..].join(" ")) {
            programs::run(program, &arguments).await?;
        }
    }
    Ok(())
}
