//! Removes the sandboxes and folders of pods that were deleted while the agent was not running.
//!
//! Search and removal run in the background, since the runtime may hang. Between the two steps the agent takes everything
//! out of the search result that belongs to a pod it knows.

use crate::container_setup::storage::Folder;
use crate::pods::worker::Shared;
use crate::tasks;
use daemon::{OnError, Supervisor, TaskKind};
use node_cri::SandboxStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};

const FIND: TaskKind = TaskKind { name: "search for orphans", on_error: OnError::Log };
const REMOVE: TaskKind = TaskKind { name: "removal of orphans", on_error: OnError::Log };
/// Time before a failed list or removal is retried; doubled after each failed removal.
const RETRY: Duration = Duration::from_secs(10);
/// Longest time between two attempts to remove orphans.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Sandboxes and folders of pods on this machine. A search also finds those of pods that are running.
#[derive(Clone, Debug, Default)]
pub(super) struct Found {
    sandboxes: Vec<SandboxStatus>,
    folders: Vec<Folder>,
}

impl Found {
    fn is_empty(&self) -> bool {
        self.sandboxes.is_empty() && self.folders.is_empty()
    }
}

pub(super) struct Orphans {
    wanted: Arc<Notify>,
    found: mpsc::Receiver<Found>,
    unwanted: watch::Sender<Found>,
}

impl Orphans {
    /// Starts the tasks for the search and for the removal, which wait for [`Self::find`] and [`Self::remove`].
    pub(super) fn new(shared: &Arc<Shared>, supervisor: &Supervisor) -> Self {
        let (sender, found) = mpsc::channel(1);
        let wanted = Arc::new(Notify::new());
        let for_search = (Arc::clone(shared), Arc::clone(&wanted), sender);
        tasks::spawn(supervisor, FIND, move || {
            let (shared, wanted, sender) = for_search.clone();
            search(shared, wanted, sender)
        });
        let unwanted = watch::Sender::new(Found::default());
        let for_removal = (Arc::clone(shared), unwanted.subscribe());
        tasks::spawn(supervisor, REMOVE, move || {
            let (shared, unwanted) = for_removal.clone();
            remove(shared, unwanted)
        });
        Self { wanted, found, unwanted }
    }

    /// Starts a search; [`found`] returns its result.
    pub(super) fn find(&self) {
        self.wanted.notify_one();
    }

    /// Removes the sandboxes and folders of all pods except those for which `is_known` returns true. This happens in the
    /// background and is retried until it succeeds.
    pub(super) fn remove(&self, mut found: Found, is_known: impl Fn(&str) -> bool) {
        found.sandboxes.retain(|sandbox| !is_known(&sandbox.uid));
        found.folders.retain(|folder| !is_known(folder.pod_uid()));
        self.unwanted.send_replace(found);
    }
}

/// Waits for the result of a search. Never returns for simulated nodes, which have no orphans.
pub(super) async fn found(orphans: &mut Option<Orphans>) -> (&mut Orphans, Found) {
    if let Some(orphans) = orphans
        && let Some(found) = orphans.found.recv().await
    {
        return (orphans, found);
    }
    std::future::pending().await
}

async fn search(shared: Arc<Shared>, wanted: Arc<Notify>, sender: mpsc::Sender<Found>) {
    loop {
        wanted.notified().await;
        let sandboxes = loop {
            match shared.runtime.list_pod_sandboxes(None).await {
                Ok(sandboxes) => break sandboxes,
                Err(error) => tracing::warn!(%error, "failed to list sandboxes; retrying"),
            }
            tokio::time::sleep(RETRY).await;
        };
        let folders = match &shared.setup {
            Some(setup) => setup.folders().await,
            None => Vec::new(),
        };
        if sender.send(Found { sandboxes, folders }).await.is_err() {
            return;
        }
    }
}

async fn remove(shared: Arc<Shared>, mut unwanted: watch::Receiver<Found>) {
    let (mut left, mut wait) = (Found::default(), RETRY);
    loop {
        tokio::select! {
            // The new list includes everything that is left.
            changed = unwanted.changed() => match changed {
                Ok(()) => (left, wait) = (unwanted.borrow_and_update().clone(), RETRY),
                Err(_) => return,
            },
            () = tokio::time::sleep(wait), if !left.is_empty() => wait = (wait * 2).min(RETRY_MAX),
        }
        left = try_to_remove(&shared, left, || unwanted.has_changed().unwrap_or(true)).await;
    }
}

/// Tries to remove everything once, and returns the rest. A pod's folders stay until all of its sandboxes are removed.
///
/// When `is_outdated` returns true, only the current removal is finished: a list that is often replaced must not interrupt
/// a slow one again and again.
async fn try_to_remove(shared: &Shared, found: Found, is_outdated: impl Fn() -> bool) -> Found {
    let mut left = Found::default();
    for sandbox in found.sandboxes {
        if is_outdated() {
            left.sandboxes.push(sandbox);
            continue;
        }
        tracing::info!(pod = sandbox.name, namespace = sandbox.namespace, "removing a sandbox without a pod");
        let removed = async {
            shared.runtime.stop_pod_sandbox(&sandbox.id).await?;
            shared.runtime.remove_pod_sandbox(&sandbox.id).await
        };
        if let Err(error) = removed.await {
            tracing::warn!(pod = sandbox.name, %error, "failed to remove a sandbox without a pod; retrying");
            left.sandboxes.push(sandbox);
        }
    }
    let Some(setup) = &shared.setup else { return left };
    for folder in found.folders {
        if is_outdated() || left.sandboxes.iter().any(|sandbox| sandbox.uid == folder.pod_uid()) {
            left.folders.push(folder);
            continue;
        }
        tracing::info!(?folder, "removing a folder without a pod");
        let removed = async {
            shared.release(folder.pod_uid()).await?;
            setup.remove_folder(folder.clone()).await
        };
        if let Err(error) = removed.await {
            tracing::warn!(?folder, %error, "failed to remove a folder without a pod; retrying");
            left.folders.push(folder);
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::Recorder;
    use crate::testing::api::FakeApi;
    use crate::testing::options;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use node_cri::{Runtime, SandboxConfig};

    #[tokio::test(start_paused = true)]
    async fn a_new_list_of_pods_does_not_interrupt_a_slow_removal() {
        let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let deleted = SandboxConfig { uid: "deleted".to_owned(), ..SandboxConfig::default() };
        runtime.inner.run_pod_sandbox(&deleted).await.unwrap();
        runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::from_secs(10)));
        let shared = Arc::new(Shared {
            client: FakeApi::new([]).client(),
            runtime: Arc::new(runtime.clone()),
            recorder: Recorder::disconnected(),
            options: Arc::new(options(folder.path()).0),
            setup: None,
            runtime_name: String::new(),
            roster: Default::default(),
            cgroups: None,
            state: Default::default(),
        });
        let supervisor = Supervisor::new();
        let mut orphans = Some(Orphans::new(&shared, &supervisor));
        for _ in 0..4 {
            orphans.iter().for_each(Orphans::find);
            let (orphans, found) = found(&mut orphans).await;
            orphans.remove(found, |_| false);
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
        assert_eq!(runtime.inner.list_pod_sandboxes(None).await.unwrap(), []);
    }
}
