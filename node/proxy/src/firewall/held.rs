//! Keeps a sandbox isolated after its address has left its last policy.
//!
//! The controller knows only the pods in the API, but containers still run after a forced deletion. So an address that loses its
//! isolation is *held*: it stays isolated, without rules that allow connections. It is released when its sandbox has stopped, or when
//! its pod still exists and passes the check for new pods.
//!
//! That pod is read from the API server after the change of the policy. The agent's watch could still show a deleted pod.

use super::rules::{self, Direction, Isolated};
use crate::command::Error;
use crate::sync::PAUSE;
use api_client::isolation::{Enforcement, Policy, SandboxAddresses, SandboxPod};
use api_client::volumes::annotation;
use api_client::{Key, MIRROR_ANNOTATION};
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Time limit for reading a pod.
const READ_MAX: Duration = Duration::from_secs(5);
/// Longest time between two checks of an address. Up to this limit, the time doubles.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Time that a static pod stays isolated without a mirror pod. The agent normally replaces a deleted one at once.
const MIRROR_WAIT: Duration = Duration::from_secs(5);
/// Updates that fail because the rules of an earlier run cannot be read. The next one replaces them, so that pods can start.
const INHERIT_FAILURES_MAX: u8 = 5;

/// The result of reading a pod from the API server.
#[derive(Clone, Debug)]
pub enum PodRead {
    Found(Box<Pod>),
    /// It is certain that the node has no pod with this name.
    Absent,
    Failed,
}

type Entry = (Direction, IpAddr);
/// The namespaces whose policies have isolated an entry. Empty for an entry from the kernel, which can belong to any namespace.
type Namespaces = BTreeSet<String>;
type Listed = BTreeMap<Entry, Namespaces>;

struct Hold {
    namespaces: Namespaces,
    since: Instant,
    next_check: Instant,
}

/// A pod to read, and its entries with their [`Hold::since`].
type Check = (SandboxPod, Vec<(Entry, Instant)>);

#[derive(Default)]
struct State {
    /// Isolated by the policies of the last update; `None` before [`Held::inherit`].
    listed: Option<Listed>,
    held: BTreeMap<Entry, Hold>,
    inherit_failures: u8,
}

#[derive(Clone, Default)]
pub(super) struct Held(watch::Sender<State>);

impl Held {
    /// Reads the addresses that the rules of an earlier run isolate, once. `list_chain` runs `nft list chain`.
    pub(super) async fn inherit<F: Future<Output = Result<String, Error>>>(
        &self,
        list_chain: impl Fn(&'static str) -> F,
    ) -> Result<(), Error> {
        if self.0.borrow().listed.is_some() {
            return Ok(());
        }
        let mut listed = Listed::new();
        for (direction, chain) in [(Direction::Egress, "from-pod"), (Direction::Ingress, "to-pod")] {
            match list_chain(chain).await {
                Ok(text) => listed.extend(rules::dropped(&text).map(|ip| ((direction, ip), Namespaces::new()))),
                // A node without policies has no table.
                Err(Error::Exit { message, .. }) if message.contains("No such file or directory") => {}
                Err(error) if self.0.borrow().inherit_failures < INHERIT_FAILURES_MAX => {
                    self.0.send_modify(|state| state.inherit_failures += 1);
                    return Err(error);
                }
                Err(error) => {
                    tracing::error!(%error, "failed to read the old rules of NetworkPolicies; replacing them")
                }
            }
        }
        self.0.send_modify(|state| state.listed = Some(listed));
        Ok(())
    }

    /// The addresses to hold in an update whose policies isolate `listed`.
    pub(super) fn plan(&self, listed: &Listed, sandboxes: &watch::Receiver<SandboxAddresses>) -> Isolated {
        let (state, sandboxes) = (self.0.borrow(), sandboxes.borrow());
        let held = state.held.iter().map(|(entry, hold)| (entry, &hold.namespaces));
        let unlisted = state.listed.iter().flatten().chain(held).filter(|(entry, _)| !listed.contains_key(entry));
        let running = unlisted.filter(|(entry, namespaces)| !has_stopped(entry.1, namespaces, &sandboxes));
        running.map(|(entry, _)| *entry).collect()
    }

    /// The addresses of `listed` that the last update has not isolated in the same direction and for the same namespaces.
    pub(super) fn newly_listed(&self, listed: &Listed) -> std::collections::HashSet<IpAddr> {
        let state = self.0.borrow();
        let is_known = |entry, namespaces| {
            let before = state.listed.as_ref().and_then(|before| before.get(entry));
            before.is_some_and(|before| before.is_empty() || before == namespaces)
        };
        listed.iter().filter(|(entry, namespaces)| !is_known(*entry, *namespaces)).map(|(entry, _)| entry.1).collect()
    }

    /// Records a successful update. Addresses that were released during it stay released.
    /// `is_complete` is true if all sandboxes were known when `listed` was computed.
    pub(super) fn commit(&self, mut listed: Listed, planned: &Isolated, is_complete: bool) {
        let now = Instant::now();
        self.0.send_modify(|state| {
            for (entry, namespaces) in state.listed.take().unwrap_or_default() {
                state.held.insert(entry, Hold { namespaces, since: now, next_check: now });
            }
            for (entry, hold) in state.held.extract_if(.., |entry, _| !planned.contains(entry)) {
                // A stale policy of another namespace must not take over an entry from the kernel, and then release it.
                if hold.namespaces.is_empty() && !is_complete {
                    listed.entry(entry).and_modify(Namespaces::clear);
                }
            }
            state.listed = Some(listed);
        });
    }

    /// Waits until one of the addresses of the last update is released.
    pub(super) async fn until_released(&self, planned: &Isolated) {
        let _ = self.0.subscribe().wait_for(|state| state.held.len() < planned.len()).await;
    }

    /// Releases addresses. Runs beside the updates, so that a slow API server does not delay them.
    pub(super) async fn keep_releasing<F: Future<Output = PodRead>>(
        self,
        sandboxes: watch::Receiver<SandboxAddresses>,
        enforcement: watch::Receiver<Enforcement>,
        read_pod: impl Fn(Key) -> F,
    ) {
        let stopped = async {
            loop {
                self.until_any().await;
                self.release_stopped(&sandboxes);
                sleep(PAUSE).await;
            }
        };
        let running = async {
            loop {
                self.until_any().await;
                let checks = self.next_checks(&sandboxes);
                if checks.is_empty() {
                    sleep(PAUSE).await;
                }
                for (pod, entries) in checks {
                    let read = timeout(READ_MAX, read_pod(pod.key.clone())).await.unwrap_or_else(|error| {
                        tracing::warn!(key = %pod.key, %error, "failed to read an isolated pod; retrying");
                        PodRead::Failed
                    });
                    for (entry, since) in entries {
                        let is_released = may_release(&pod, &read, entry.1, since, &enforcement.borrow());
                        self.finish_check(entry, since, is_released);
                    }
                }
            }
        };
        tokio::select! {
            () = stopped => {}
            () = running => {}
        }
    }

    async fn until_any(&self) {
        let _ = self.0.subscribe().wait_for(|state| !state.held.is_empty()).await;
    }

    fn release_stopped(&self, sandboxes: &watch::Receiver<SandboxAddresses>) {
        self.0.send_if_modified(|state| {
            let sandboxes = sandboxes.borrow();
            state.held.extract_if(.., |entry, hold| has_stopped(entry.1, &hold.namespaces, &sandboxes)).count() > 0
        });
    }

    /// For each namespace, the pod that has been due for the longest time.
    fn next_checks(&self, sandboxes: &watch::Receiver<SandboxAddresses>) -> Vec<Check> {
        let (state, sandboxes, now) = (self.0.borrow(), sandboxes.borrow(), Instant::now());
        let mut due: Vec<_> = state.held.iter().filter(|(_, hold)| hold.next_check <= now).collect();
        due.sort_by_key(|(_, hold)| hold.next_check);
        let mut checks: BTreeMap<&str, Check> = BTreeMap::new();
        for (entry, hold) in due {
            let Some(pod) = sandboxes.pod(entry.1) else { continue };
            let (first, entries) = checks.entry(&pod.key.namespace).or_insert_with(|| (pod.clone(), Vec::new()));
            if first.uid == pod.uid {
                entries.push((*entry, hold.since));
            }
        }
        checks.into_values().collect()
    }

    fn finish_check(&self, entry: Entry, since: Instant, is_released: bool) {
        self.0.send_if_modified(|state| {
            // The result is too old for an address that was listed and held again meanwhile.
            let Some(hold) = state.held.get_mut(&entry).filter(|hold| hold.since == since) else { return false };
            hold.next_check = Instant::now() + since.elapsed().clamp(PAUSE, RETRY_MAX);
            is_released && state.held.remove(&entry).is_some()
        });
    }
}

pub(super) fn listed(policies: &[Arc<Policy>]) -> Listed {
    let mut listed = Listed::new();
    for own in policies.chunk_by(|one, next| one.namespace == next.namespace) {
        for entry in rules::isolated(own) {
            listed.entry(entry).or_default().insert(own[0].namespace.clone());
        }
    }
    listed
}

/// True if the isolated sandbox has stopped: its address is unused, or has passed to another namespace.
fn has_stopped(address: IpAddr, namespaces: &Namespaces, sandboxes: &SandboxAddresses) -> bool {
    let is_foreign = !namespaces.is_empty() && namespaces.iter().all(|one| sandboxes.is_foreign(address, one));
    is_foreign || sandboxes.is_unused(address)
}

fn may_release(pod: &SandboxPod, read: &PodRead, address: IpAddr, since: Instant, enforcement: &Enforcement) -> bool {
    let is_same = |stored: &Pod| {
        let uid = if pod.is_static { annotation(stored, MIRROR_ANNOTATION) } else { stored.metadata.uid.as_deref() };
        uid == Some(pod.uid.as_str())
    };
    let is_mirror_overdue = pod.is_static && since.elapsed() >= MIRROR_WAIT;
    match read {
        PodRead::Found(stored) => {
            (is_same(stored) || is_mirror_overdue) && enforcement.check(stored, &[address]).is_ok()
        }
        PodRead::Absent => is_mirror_overdue,
        PodRead::Failed => false,
    }
}

#[cfg(test)]
mod tests;
