//! Keeps the status that a worker has written until the watch shows it.
//!
//! The runtime usually wakes the worker before that. Compared with the pod of the watch, the status would be written again.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::sync::Arc;

/// The resourceVersion and the status in the response to the last patch.
#[derive(Default)]
pub(super) struct Written(Option<(u64, Box<PodStatus>)>);

impl Written {
    pub(super) fn record(&mut self, response: Pod) {
        self.0 = version(&response).zip(response.status.map(Box::new));
    }

    /// Returns the pod of the watch with the newest known status.
    pub(super) fn apply(&mut self, pod: Arc<Pod>) -> Arc<Pod> {
        self.0.take_if(|(written, _)| version(&pod).is_none_or(|seen| seen >= *written));
        let Some((_, status)) = &self.0 else { return pod };
        let mut pod = Arc::unwrap_or_clone(pod);
        pod.status = Some(PodStatus::clone(status));
        Arc::new(pod)
    }
}

fn version(pod: &Pod) -> Option<u64> {
    pod.metadata.resource_version.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(version: &str, phase: &str) -> Pod {
        serde_json::from_value(json!({"metadata": {"resourceVersion": version}, "status": {"phase": phase}})).unwrap()
    }

    #[test]
    fn a_written_status_replaces_only_older_ones() {
        for (seen, expected) in [("9", "Running"), ("10", "Pending"), ("11", "Pending"), ("no number", "Pending")] {
            let mut written = Written::default();
            written.record(pod("10", "Running"));
            assert_eq!(*written.apply(Arc::new(pod(seen, "Pending"))), pod(seen, expected));
            assert_eq!(written.0.is_some(), expected == "Running", "{seen}");
        }
    }
}
