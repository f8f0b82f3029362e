//! Limits the deleted pods that workers are still removing from the node.
//!
//! A pod that is deleted by force no longer counts for quotas and admission, but keeps its memory and its address until it is removed.
//! If removals are slow or fail, a tenant could accumulate such pods without a limit.

use crate::pods::observed::uid;
use crate::pods::resources::is_critical;
use crate::pods::worker::Shared;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Unfinished removals of one namespace at which its new pods wait.
const PER_NAMESPACE_MAX: usize = 64;
const CHECK_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub(super) struct Removals(Arc<Mutex<Vec<Removal>>>);

/// The namespace of a deleted pod, and a token that is cancelled at the end of its worker.
type Removal = (Option<String>, CancellationToken);

impl Removals {
    pub(super) fn add(&self, pod: &Pod, ended: CancellationToken) {
        let mut all = self.0.lock();
        all.retain(|(_, ended)| !ended.is_cancelled());
        all.push((pod.metadata.namespace.clone(), ended));
    }

    /// Waits until a new pod may get its worker. Returns false if the pod is `removed` while it waits.
    ///
    /// Critical pods do not wait, because removals can depend on them, as on a CSI driver. Nor do pods that are rejected, evicted
    /// or being deleted, because their workers start nothing.
    pub(super) async fn wait(&self, shared: &Shared, pod: Arc<Pod>, removed: &CancellationToken) -> bool {
        let (roster, uid) = (&shared.roster, uid(&pod));
        let must_wait = || self.is_full(&pod) && roster.get(uid).is_some() && !roster.is_ending(uid);
        if is_critical(&pod) || !must_wait() {
            return true;
        }
        let message = "Failed to create pod sandbox: the node is still removing many deleted pods of this namespace";
        shared.recorder.pod(&pod, None, true, "FailedCreatePodSandBox", message.to_owned());
        while must_wait() && !removed.is_cancelled() {
            removed.run_until_cancelled(tokio::time::sleep(CHECK_PERIOD)).await;
        }
        !removed.is_cancelled()
    }

    fn is_full(&self, pod: &Pod) -> bool {
        let all = self.0.lock();
        let own = all.iter().filter(|(namespace, ended)| *namespace == pod.metadata.namespace && !ended.is_cancelled());
        own.count() >= PER_NAMESPACE_MAX
    }
}
