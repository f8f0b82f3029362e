//! Delays the first container of a sandbox until the NetworkPolicies of its pod are in effect.

use super::{Failure, Worker};
use crate::node::firewall;
use crate::pods::observed::{Observed, has_host_network};
use crate::static_pods::is_static;
use api_client::isolation::Enforcement;
use k8s_openapi::api::core::v1::Pod;
use std::net::IpAddr;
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
