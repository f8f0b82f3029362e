//! Detects changed pods by listing the ready sandboxes and all containers periodically.

use super::{Client, convert};
use crate::types::{Change, LABEL_POD_UID};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Time between two lists (kubelet: `plegRelistPeriod`).
const RELIST_PERIOD: Duration = Duration::from_secs(1);

/// State of each sandbox and container by id, grouped by the uid of the pod.
type Seen = BTreeMap<String, BTreeMap<String, i32>>;

impl Client {
    /// Sends changed pods to the receivers of `changes`. Runs until it is dropped.
    pub async fn watch(self) {
        let mut seen = Seen::new();
        let mut is_down = false;
        loop {
            tokio::time::sleep(RELIST_PERIOD).await;
            match self.list().await {
                Ok(now) => {
                    for pod_uid in changed(&seen, &now) {
                        // Sending fails only if there is no receiver.
                        let _ = self.changes.send(Change { pod_uid });
                    }
                    seen = now;
                    is_down = false;
                    *self.listed_at.lock() = Instant::now();
                }
                // Log only the first failure, not one per second while the runtime is down.
                Err(error) if !is_down => {
                    tracing::warn!(%error, "failed to list sandboxes and containers; retrying");
                    is_down = true;
                }
                Err(_) => {}
            }
        }
    }

    async fn list(&self) -> crate::Result<Seen> {
        let mut seen = Seen::new();
        // The sandboxes of ended pods stay, and with their annotations they can exceed the size of a response.
        for sandbox in self.sandboxes(convert::ready_sandboxes()).await? {
            let uid = sandbox.metadata.unwrap_or_default().uid;
            seen.entry(uid).or_default().insert(sandbox.id, sandbox.state);
        }
        for mut container in self.list_and_count_containers().await? {
            if let Some(uid) = container.labels.remove(LABEL_POD_UID) {
                seen.entry(uid).or_default().insert(container.id, container.state);
            }
        }
        Ok(seen)
    }
}

fn changed(before: &Seen, now: &Seen) -> BTreeSet<String> {
    let uids = before.keys().chain(now.keys());
    uids.filter(|uid| before.get(*uid) != now.get(*uid)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_deleted_and_changed_pods_are_reported() {
        let seen = |pods: &[(&str, &str, i32)]| {
            let mut seen = Seen::new();
            for (uid, id, state) in pods {
                seen.entry((*uid).to_owned()).or_default().insert((*id).to_owned(), *state);
            }
            seen
        };
        let before = seen(&[("same", "1", 1), ("other", "2", 1), ("went", "3", 1)]);
        let now = seen(&[("same", "1", 1), ("other", "2", 2), ("came", "4", 0)]);
        assert_eq!(changed(&before, &now), ["came", "other", "went"].map(str::to_owned).into());
        assert!(changed(&now, &now).is_empty());
    }
}
