//! Provides the Node for the admission of a pod. A rejection is final, and the watch of the Node can lag behind the scheduler.
//! So the Node is read from the API server before its labels or taints reject a pod, and devices are taken from their plugins.

use super::{Decoded, Pods, is_admitted};
use crate::node::state::State;
use crate::pods::admission::is_excluded;
use crate::pods::observed::uid;
use crate::pods::plan::is_terminal;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource;
use kube::Api;
use kube::runtime::watcher::Event;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Timeout of the read, during which the events of all pods wait.
const READ_MAX: Duration = Duration::from_secs(2);
/// The result of a read is reused for this time plus [`REUSE_FACTOR`] times its duration, so that a tenant with many rejected pods
/// cannot delay the events of others.
const REUSE_MIN: Duration = Duration::from_millis(500);
const REUSE_FACTOR: u32 = 4;

/// The result of the last read.
pub(super) struct NodeRead {
    /// `None` after a failure.
    node: Option<Arc<Node>>,
    reused_until: Instant,
}

impl Pods {
    /// The watched Node, or the one that was read if the watched one excludes the pod.
    /// Its listed amounts of devices are at least those that are healthy now.
    pub(super) fn node_for_admission(&self, pod: &Pod) -> Option<Arc<Node>> {
        let watched = self.node.as_ref()?.borrow().clone()?;
        let read = self.node_read.as_ref().and_then(|read| read.node.clone());
        let mut node = read.filter(|_| is_excluded(pod, &watched)).unwrap_or(watched);
        add_healthy_devices(&mut node, &self.shared.state.borrow());
        Some(node)
    }

    /// Reads the Node if the watched one excludes a new pod of this event, unless the last read can be reused.
    pub(super) async fn read_node_if_excluding(&mut self, event: &Event<Decoded>) {
        self.node_read.take_if(|read| read.reused_until <= Instant::now());
        let pods = match event {
            Event::Apply(pod) => std::slice::from_ref(pod),
            Event::InitDone => &self.listed,
            _ => return,
        };
        let Some(watched) = self.node.as_ref().and_then(|node| node.borrow().clone()) else { return };
        let is_new = |pod: &Pod| !self.workers.contains_key(uid(pod)) && !is_admitted(pod) && !is_terminal(pod);
        if self.node_read.is_some() || !pods.iter().any(|one| is_new(&one.pod) && is_excluded(&one.pod, &watched)) {
            return;
        }
        let (nodes, began) = (Api::<Node>::all(self.shared.client.clone()), Instant::now());
        let read = match timeout(READ_MAX, nodes.get(&self.shared.options.node_name)).await {
            Ok(read) => read.map_err(|error| error.to_string()),
            Err(elapsed) => Err(elapsed.to_string()),
        };
        if let Err(error) = &read {
            tracing::warn!(%error, "failed to read the Node for the admission of a pod; using the watched one");
        }
        let reused_until = Instant::now() + REUSE_MIN + began.elapsed() * REUSE_FACTOR;
        self.node_read = Some(NodeRead { node: read.ok().map(Arc::new), reused_until });
    }
}

/// Raises the allocatable amounts that are below those of the device plugins, as after the restart of a plugin.
fn add_healthy_devices(node: &mut Arc<Node>, state: &State) {
    for (name, count) in &state.devices {
        let listed = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get(name)?.0.parse().ok());
        if listed.is_some_and(|listed: Quantity| i128::from(listed.value()) < i128::from(count.healthy)) {
            let allocatable = Arc::make_mut(node).status.get_or_insert_default().allocatable.get_or_insert_default();
            allocatable.insert(name.clone(), resource::Quantity(count.healthy.to_string()));
        }
    }
}
