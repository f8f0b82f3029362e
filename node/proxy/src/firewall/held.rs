//! Keeps a sandbox isolated after its address has left its last policy.
//!
//! The controller knows only the pods in the API, but containers still run after a forced deletion. So an address that loses its
//! isolation is *held*: it stays isolated, without rules that allow connections. It is released when its sandbox has stopped, or when
//! its pod still exists and passes the check for new pods.
//!
//! That pod is read from the API server after the change of the policy. The agent's watch could still show a deleted pod.

use super::TABLE;
use super::rules::{self, Direction, Isolated};
use crate::command::run;
use crate::sync::PAUSE;
use api_client::Key;
use api_client::isolation::{Enforcement, SandboxAddresses, SandboxPod};
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Time limit for reading a pod.
const READ_MAX: Duration = Duration::from_secs(5);
/// Longest time between two checks of an address. Up to this limit, the time doubles.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Time that a static pod stays isolated without a mirror pod. The agent normally replaces a deleted one at once.
const MIRROR_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq)]
struct Hold {
    since: Instant,
    next_check: Instant,
}

#[derive(Default)]
struct State {
    /// Isolated by the policies of the last update; `None` before the first one.
    listed: Option<Isolated>,
    held: BTreeMap<(Direction, IpAddr), Hold>,
}

#[derive(Clone, Default)]
pub(super) struct Held(watch::Sender<State>);

impl Held {
    /// The addresses to hold in an update whose policies isolate `listed`.
    pub(super) async fn plan(&self, listed: &Isolated, sandboxes: &watch::Receiver<SandboxAddresses>) -> Isolated {
        if self.0.borrow().listed.is_none() {
            let inherited = read_kernel().await;
            self.0.send_modify(|state| state.listed = Some(inherited));
        }
        let (state, sandboxes) = (self.0.borrow(), sandboxes.borrow());
        let isolated = state.listed.iter().flatten().chain(state.held.keys());
        isolated.filter(|entry| !listed.contains(entry) && !sandboxes.is_unused(entry.1)).copied().collect()
    }

    /// Records a successful update. Addresses that were released during it stay released.
    pub(super) fn commit(&self, listed: Isolated, planned: &Isolated) {
        let hold = Hold { since: Instant::now(), next_check: Instant::now() };
        self.0.send_modify(|state| {
            let before = state.listed.replace(listed).unwrap_or_default();
            state.held.retain(|entry, _| planned.contains(entry));
            state.held.extend(before.intersection(planned).map(|entry| (*entry, hold)));
        });
    }

    /// Waits until one of the addresses of the last update is released.
    pub(super) async fn until_released(&self, planned: &Isolated) {
        let _ = self.0.subscribe().wait_for(|state| state.held.len() < planned.len()).await;
    }

    /// Releases addresses. Runs beside the updates, so that a slow API server does not delay them.
    pub(super) async fn keep_releasing<F: Future<Output = Option<Pod>>>(
        self,
        sandboxes: watch::Receiver<SandboxAddresses>,
        enforcement: watch::Receiver<Enforcement>,
        read_pod: impl Fn(Key) -> F,
    ) {
        while self.0.subscribe().wait_for(|state| !state.held.is_empty()).await.is_ok() {
            let held = self.0.borrow().held.clone();
            for (entry @ (_, address), hold) in held {
                let is_due = hold.next_check <= Instant::now();
                let pod = if is_due { sandboxes.borrow().pod(address) } else { None };
                let is_released = match pod {
                    Some(pod) => may_release(&pod, address, hold, &enforcement, &read_pod).await,
                    None if sandboxes.borrow().is_unused(address) => true,
                    None => continue,
                };
                self.0.send_if_modified(|state| {
                    // The result is too old for an address that was listed and held again meanwhile.
                    let Some(same) = state.held.get_mut(&entry).filter(|now| **now == hold) else { return false };
                    same.next_check = Instant::now() + hold.since.elapsed().min(RETRY_MAX);
                    is_released && state.held.remove(&entry).is_some()
                });
            }
            sleep(PAUSE).await;
        }
    }
}

async fn may_release<F: Future<Output = Option<Pod>>>(
    pod: &SandboxPod,
    address: IpAddr,
    hold: Hold,
    enforcement: &watch::Receiver<Enforcement>,
    read_pod: &impl Fn(Key) -> F,
) -> bool {
    let Ok(Some(stored)) = timeout(READ_MAX, read_pod(pod.key.clone())).await else {
        return pod.is_static && hold.since.elapsed() >= MIRROR_WAIT;
    };
    // A mirror pod has a UID of its own.
    let is_same = pod.is_static || stored.metadata.uid.as_ref() == Some(&pod.uid);
    is_same && enforcement.borrow().check(&stored, &[address]).is_ok()
}

/// The addresses that the rules of an earlier run isolate.
async fn read_kernel() -> Isolated {
    let mut isolated = Isolated::new();
    for (direction, chain) in [(Direction::Egress, "from-pod"), (Direction::Ingress, "to-pod")] {
        match run(&format!("nft list chain {TABLE} {chain}"), "").await {
            Ok(listing) => isolated.extend(rules::dropped(&listing).map(|address| (direction, address))),
            // Expected on a node without policies.
            Err(error) => tracing::debug!(%error, "failed to read the earlier rules of NetworkPolicies"),
        }
    }
    isolated
}
