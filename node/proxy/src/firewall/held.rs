//! Keeps a sandbox isolated after its address has left a policy because its pod was deleted.
//!
//! The controller knows only the pods in the API. After a forced deletion the containers run for another second or more, and would have
//! no policy during that time. Such an address is *held*: it stays isolated, without the rules that allow connections.
//!
//! The changed policy can arrive before the deletion, so an address is also held while the policy still selects the labels of its pod.

use super::Policies;
use api_client::Key;
use api_client::isolation::{Enforcement, Policy, SandboxAddresses};
use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};

/// Time between two checks whether addresses must still be held.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Held {
    sandboxes: watch::Receiver<SandboxAddresses>,
    enforcement: watch::Receiver<Enforcement>,
    /// The policies of the last update.
    listed: Policies,
    /// The held addresses as policies without rules, each with the key of the policy that they have left.
    held: Vec<(Key, Arc<Policy>)>,
}

impl Held {
    pub(super) fn new(sandboxes: watch::Receiver<SandboxAddresses>, enforcement: watch::Receiver<Enforcement>) -> Self {
        Self { sandboxes, enforcement, listed: Policies::new(), held: Vec::new() }
    }

    /// Records the newest policies. Returns further ones, which isolate the held addresses.
    pub(super) async fn update(&mut self, listed: &Policies) -> Result<Vec<Arc<Policy>>, JoinError> {
        self.held = self.find(listed.clone()).await?;
        self.listed.clone_from(listed);
        Ok(self.held.iter().map(|(_, policy)| Arc::clone(policy)).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Waits until the sandbox of a held address has ended, or is no longer selected.
    pub(super) async fn until_outdated(&self) {
        if self.is_empty() {
            return std::future::pending().await;
        }
        while self.find(self.listed.clone()).await.is_ok_and(|held| held == self.held) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The addresses to hold with these policies. Runs on another thread, because a tenant can have many long selectors.
    async fn find(&self, listed: Policies) -> Result<Vec<(Key, Arc<Policy>)>, JoinError> {
        let last = self.clone();
        let find = move || {
            let sandboxes = last.sandboxes.borrow().clone();
            let isolated = last.listed.into_iter().chain(last.held);
            let held = isolated.filter_map(|(key, old)| {
                let is_held = |address: &IpAddr| {
                    sandboxes.is_deleted_or_selected(*address, &key.namespace, |labels| {
                        last.enforcement.borrow().selects(&key, labels)
                    })
                };
                let policy = isolate_removed(&old, listed.get(&key).map(Arc::as_ref), is_held)?;
                Some((key, Arc::new(policy)))
            });
            held.collect()
        };
        spawn_blocking(find).await
    }
}

/// A policy without rules for the held addresses that `old` has and `new` lacks; `None` if there are none.
fn isolate_removed(old: &Policy, new: Option<&Policy>, is_held: impl Fn(&IpAddr) -> bool) -> Option<Policy> {
    if new.is_some_and(|new| new.pods == old.pods) {
        return None;
    }
    let kept: HashSet<&IpAddr> = new.iter().flat_map(|new| new.pods.values().flatten()).collect();
    let mut pods = old.pods.clone();
    pods.retain(|_, addresses| {
        addresses.retain(|address| !kept.contains(address) && is_held(address));
        !addresses.is_empty()
    });
    let [ingress, egress] = [&old.ingress, &old.egress].map(|rules| rules.as_ref().map(|_| Vec::new()));
    (!pods.is_empty()).then(|| Policy { namespace: old.namespace.clone(), pods, ingress, egress, ..Policy::default() })
}
