//! Reads the Node from the API server before its labels or taints reject a pod. The rejection is final, and the watch of the Node
//! can lag behind the scheduler.

use super::{Decoded, Pods, is_admitted};
use crate::pods::admission::{has_ended, is_excluded};
use crate::pods::observed::uid;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::runtime::watcher::Event;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Timeout of the read, during which the events of all pods wait.
const READ_MAX: Duration = Duration::from_secs(2);
/// Time without reads after a failed one, so that many rejected pods do not add up their timeouts.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct NodeRead {
    /// Set only if the Node was read for the current event.
    node: Option<Arc<Node>>,
    failed_at: Option<Instant>,
}

impl Pods {
    pub(super) fn node_for_admission(&self) -> Option<Arc<Node>> {
        self.node_read.node.clone().or_else(|| self.node.as_ref()?.borrow().clone())
    }

    /// Reads the Node if the watched one excludes a new pod of this event.
    pub(super) async fn read_node_if_excluding(&mut self, event: &Event<Decoded>) {
        self.node_read.node = None;
        let pods = match event {
            Event::Apply(pod) => std::slice::from_ref(pod),
            Event::InitDone => &self.listed,
            _ => return,
        };
        let Some(watched) = self.node_for_admission() else { return };
        let mut new = pods.iter().map(|one| &one.pod).filter(|pod| !self.workers.contains_key(uid(pod)));
        let is_paused = self.node_read.failed_at.is_some_and(|at| at.elapsed() < FAILURE_PAUSE);
        if is_paused || !new.any(|pod| !is_admitted(pod) && !has_ended(pod) && is_excluded(pod, &watched)) {
            return;
        }
        let nodes = Api::<Node>::all(self.shared.client.clone());
        match timeout(READ_MAX, nodes.get(&self.shared.options.node_name)).await {
            Ok(Ok(node)) => self.node_read.node = Some(Arc::new(node)),
            _ => {
                tracing::warn!("failed to read the node for the admission of a pod; using the watched one");
                self.node_read.failed_at = Some(Instant::now());
            }
        }
    }
}
