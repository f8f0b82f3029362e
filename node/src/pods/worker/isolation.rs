//! Delays the sandbox and the containers of a pod until its NetworkPolicies can apply and are in effect.

use super::{Failure, Worker};
use crate::node::firewall;
use crate::pods::observed::{Observed, has_host_network, uid};
use crate::pods::status;
use crate::static_pods::is_static;
use api_client::Key;
use api_client::isolation::{Enforcement, SandboxPod};
use k8s_openapi::api::core::v1::Pod;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Time that one sync waits for the rules.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Minimum time between the first two checks. It doubles, because any tenant can cause frequent changes of policies.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause between two checks, and so the longest delay of a pod whose rules are ready.
const PAUSE_MAX: Duration = Duration::from_millis(200);

impl Worker {
    /// Reports the addresses of the sandbox to the firewall, so that no policy of another namespace applies to them.
    pub(super) fn record_addresses(&self, pod: &Pod, observed: &Observed) {
        let Some(real) = &self.shared.options.real else { return };
        // Containers keep their network if only the process of the sandbox has ended.
        if observed.sandbox().is_none() && !observed.is_stopped() {
            return;
        }
        let owner = SandboxPod { key: Key::of(pod), uid: uid(pod).to_owned(), is_static: is_static(pod) };
        let texts = observed.sandbox().into_iter().flat_map(|sandbox| &sandbox.ips);
        let addresses: Vec<IpAddr> = texts.filter_map(|text| text.parse().ok()).collect();
        real.sandboxes.send_if_modified(|all| all.set(owner, addresses));
    }

    /// Fails with the kubelet's event if a new sandbox of the pod would not be isolated.
    pub(super) fn require_firewall(&self, pod: &Pod) -> Result<(), Failure> {
        if has_host_network(pod) || !self.shared.options.is_firewall_failing() {
            return Ok(());
        }
        let message = format!("network is not ready: {}", firewall::MESSAGE);
        self.shared.recorder.pod(pod, None, true, "NetworkNotReady", message.clone());
        Err(Failure::Sandbox(message))
    }

    /// Returns false and posts an event if NetworkPolicies cannot apply to the pod, because its stored status lacks an address of its
    /// sandbox. The owner of a pod can make every write of the status fail, for example with a pod near the size limit.
    pub(super) fn check_stored_addresses(
        &mut self,
        pod: &Arc<Pod>,
        observed: &Observed,
        report_error: Option<&str>,
    ) -> bool {
        let has_firewall = self.shared.options.real.as_ref().is_some_and(|real| real.firewall.is_some());
        if !has_firewall || has_host_network(pod) || is_static(pod) {
            return true;
        }
        let newest = self.written.apply(Arc::clone(pod));
        let stored = newest.status.as_ref().and_then(|status| status.pod_ips.as_deref()).unwrap_or_default();
        let is_stored = |ip: &String| stored.iter().any(|one| one.ip == *ip);
        let Some(sandbox) = observed.sandbox().filter(|sandbox| !sandbox.ips.iter().all(is_stored)) else {
            return true;
        };
        let reported = status::first_of_each_family(&sandbox.ips);
        let cause = if let Some(extra) = sandbox.ips.iter().find(|&ip| !reported.contains(ip)) {
            format!("NetworkPolicies protect one address per IP family, but the CNI plugin has also assigned {extra}")
        } else {
            let error = report_error.unwrap_or("a concurrent write or an admission webhook has changed the pod");
            format!("failed to write the pod's address to its status: {error}")
        };
        self.shared.recorder.pod(pod, None, true, "NetworkNotReady", format!("network is not ready: {cause}"));
        false
    }

    /// Fails with an event if the rules are not ready in time. Restarts in an existing sandbox do not wait. Nor do static pods,
    /// which must start without the API server. Returns false if the labels of the pod change meanwhile.
    pub(super) async fn wait_for_isolation(&self, pod: &Pod, observed: &Observed) -> Result<bool, Failure> {
        let options = &self.shared.options;
        let Some(real) = options.real.as_ref().filter(|real| real.firewall.is_some()) else { return Ok(true) };
        let Some(sandbox) = observed.sandbox() else { return Ok(true) };
        if has_host_network(pod) || is_static(pod) || observed.containers.iter().any(|one| one.sandbox_id == sandbox.id)
        {
            return Ok(true);
        }
        let addresses: Vec<IpAddr> = sandbox.ips.iter().filter_map(|text| text.parse().ok()).collect();
        // A failing firewall may not have listed the policies yet.
        let cause = if options.is_firewall_failing() {
            firewall::MESSAGE.to_owned()
        } else {
            let waiting = until_enforced(real.enforcement.subscribe(), pod, &addresses);
            let mut changes = self.pod.clone();
            let is_enforced = tokio::select! {
                biased;
                waited = self.unless_ending(timeout(WAIT_MAX, waiting)) => waited?.is_ok(),
                // The controller resolves the new labels, so the rules may never agree with the old ones.
                _ = changes.wait_for(|newest| newest.metadata.labels != pod.metadata.labels) => return Ok(false),
            };
            if is_enforced {
                return Ok(true);
            }
            let Err(error) = real.enforcement.borrow().check(pod, &addresses) else { return Ok(true) };
            error.to_string()
        };
        let message = format!("network is not ready: {cause}");
        self.shared.recorder.pod(pod, None, true, "NetworkNotReady", message.clone());
        Err(Failure::Sandbox(message))
    }
}

async fn until_enforced(mut enforcement: watch::Receiver<Enforcement>, pod: &Pod, addresses: &[IpAddr]) {
    let mut pause = FIRST_PAUSE;
    while enforcement.borrow_and_update().check(pod, addresses).is_err() {
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
        // The options of the agent keep a sender, so waiting cannot fail.
        let _ = enforcement.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::Key;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn the_wait_ends_soon_after_the_rules_are_ready_despite_frequent_changes() {
        let ((sender, receiver), key) = (watch::channel(Enforcement::default()), Key::new("", "deny"));
        sender.send_if_modified(|state| state.set_selector(key.clone(), Some(Default::default())));
        let changing = async {
            for _ in 0..30 {
                sleep(Duration::from_millis(100)).await;
                sender.send_modify(|_| {});
            }
            sender.send_if_modified(|state| state.set_selector(key.clone(), None));
            Instant::now()
        };
        let (pod, addresses) = (Pod::default(), [IpAddr::from([10_u8, 0, 0, 1])]);
        let (ready_at, ()) = tokio::join!(changing, until_enforced(receiver, &pod, &addresses));
        assert!(ready_at.elapsed() < Duration::from_millis(500));
    }
}
