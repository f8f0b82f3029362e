//! Reads the Node from the API server before its labels or taints reject a pod. The rejection is final, and the watch of the Node
//! can lag behind the scheduler.

use super::{Decoded, Pods, is_admitted};
use crate::pods::admission::is_excluded;
use crate::pods::observed::uid;
use crate::pods::plan::is_terminal;
use k8s_openapi::api::core::v1::{Node, Pod};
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
    pub(super) fn node_for_admission(&self, pod: &Pod) -> Option<Arc<Node>> {
        let watched = self.node.as_ref()?.borrow().clone()?;
        let read = self.node_read.as_ref().and_then(|read| read.node.clone());
        Some(read.filter(|_| is_excluded(pod, &watched)).unwrap_or(watched))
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
