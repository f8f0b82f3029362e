//! Removes the sandboxes and folders of pods that were deleted while the agent was not running, or that a worker failed to remove.
//!
//! Search and removal run in the background, since the runtime may hang. Between the two steps the agent takes everything
//! out of the search result that belongs to a pod it knows. A pod is known before its worker creates anything, and a pod that
//! becomes known later cancels its removal, so an old search result does no harm.

use crate::container_setup::storage::Folder;
use crate::locks::Locks;
use crate::pods::observed::AllSandboxes;
use crate::pods::worker::Shared;
use crate::tasks;
use daemon::{OnError, Supervisor, TaskKind};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use node_cri::SandboxStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};

const FIND: TaskKind = TaskKind { name: "search for orphans", on_error: OnError::Log };
const REMOVE: TaskKind = TaskKind { name: "removal of orphans", on_error: OnError::Log };
/// Time before a failed list or removal is retried; doubled after each failed removal.
const RETRY: Duration = Duration::from_secs(10);
/// Longest time between two attempts to remove orphans.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Longest time between two searches. The agent lists its pods again only if the watch cannot be resumed, which may never happen.
const SEARCH_PERIOD: Duration = Duration::from_secs(5 * 60);
/// Number of slots for concurrent removals. Further pods wait.
const SLOTS: usize = 16;
/// Time after which a removal continues without its slot. An NFS server can delay an unmount for any time.
const SLOT_TIME_MAX: Duration = Duration::from_secs(5);

/// Sandboxes and folders of pods on this machine. A search also finds those of pods that are running.
#[derive(Clone, Debug, Default)]
pub(super) struct Found {
    pub(super) sandboxes: Vec<SandboxStatus>,
    folders: Vec<Folder>,
}

impl Found {
    fn is_empty(&self) -> bool {
        self.sandboxes.is_empty() && self.folders.is_empty()
    }

    fn into_pods(self) -> ByPod {
        let mut pods = ByPod::new();
        for sandbox in self.sandboxes {
            pods.entry(sandbox.uid.clone()).or_default().sandboxes.push(sandbox);
        }
        for folder in self.folders {
            pods.entry(folder.pod_uid().to_owned()).or_default().folders.push(folder);
        }
        pods
    }
}

/// Sandboxes and folders by the UID of their pod.
type ByPod = BTreeMap<String, Found>;

pub(super) struct Orphans {
    /// True after the first request for a search, so that a task that has panicked continues.
    wanted: watch::Sender<bool>,
    found: mpsc::Receiver<Found>,
    unwanted: watch::Sender<ByPod>,
    /// One lock per pod UID, held during an attempt to remove the pod.
    attempts: Arc<Locks>,
}

impl Orphans {
    /// Starts the tasks for the search and for the removal, which wait for [`Self::find`] and [`Self::remove`].
    pub(super) fn new(shared: &Arc<Shared>, supervisor: &Supervisor) -> Self {
        let (sender, found) = mpsc::channel(1);
        let wanted = watch::Sender::new(false);
        let for_search = (Arc::clone(shared), wanted.subscribe(), sender);
        tasks::spawn(supervisor, FIND, move || {
            let (shared, wanted, sender) = for_search.clone();
            search(shared, wanted, sender)
        });
        let unwanted = watch::Sender::new(ByPod::new());
        let attempts = Arc::new(Locks::default());
        let for_removal = (Arc::clone(shared), Arc::clone(&attempts), unwanted.subscribe());
        tasks::spawn(supervisor, REMOVE, move || {
            let (shared, attempts, unwanted) = for_removal.clone();
            remove(shared, attempts, unwanted)
        });
        Self { wanted, found, unwanted, attempts }
    }

    /// Starts a search; [`found`] returns its result. The first call also starts the periodic searches, so it must follow a complete
    /// list of pods.
    pub(super) fn find(&self) {
        self.wanted.send_replace(true);
    }

    /// Removes the sandboxes and folders of all pods except those for which `is_known` returns true. This happens in the
    /// background and is retried until it succeeds.
    pub(super) fn remove(&self, found: Found, is_known: impl Fn(&str) -> bool) {
        let mut pods = found.into_pods();
        pods.retain(|uid, _| !is_known(uid));
        self.unwanted.send_replace(pods);
    }

    /// Cancels the removal of a pod that is wanted again. Returns false if the pod must still wait for a running attempt.
    pub(super) fn cancel_removal(&self, uid: &str) -> bool {
        self.unwanted.send_if_modified(|pods| {
            pods.remove(uid);
            // A notification would repeat the finished removals of other pods.
            false
        });
        self.attempts.lock(uid.to_owned()).now_or_never().is_some()
    }

    /// Waits for the end of a running attempt to remove the pod.
    pub(super) fn end_of_attempt(&self, uid: &str) -> impl Future<Output = ()> + Send + use<> {
        let lock = self.attempts.lock(uid.to_owned());
        async move { drop(lock.await) }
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

async fn search(shared: Arc<Shared>, mut wanted: watch::Receiver<bool>, sender: mpsc::Sender<Found>) {
    if wanted.wait_for(|is_wanted| *is_wanted).await.is_err() {
        return;
    }
    loop {
        let AllSandboxes { list: sandboxes, is_complete } = loop {
            match AllSandboxes::read(shared.runtime.as_ref()).await {
                Ok(sandboxes) => break sandboxes,
                Err(error) => tracing::warn!(%error, "failed to list sandboxes; retrying"),
            }
            tokio::time::sleep(RETRY).await;
        };
        let folders = match &shared.setup {
            Some(setup) => setup.folders().await,
            None => Vec::new(),
        };
        let mut found = Found { sandboxes, folders };
        if !is_complete {
            add_sandboxes_of_folders(&shared, &mut found).await;
        }
        if sender.send(found).await.is_err() {
            return;
        }
        let _ = tokio::time::timeout(SEARCH_PERIOD, wanted.changed()).await;
    }
}

/// Lists the sandboxes of each pod that has a folder. If that fails, its folders are left out: they must outlast its sandboxes.
async fn add_sandboxes_of_folders(shared: &Shared, found: &mut Found) {
    let uids: BTreeSet<String> = found.folders.iter().map(|folder| folder.pod_uid().to_owned()).collect();
    for uid in uids {
        match shared.runtime.list_pod_sandboxes(Some(&uid)).await {
            Ok(sandboxes) => {
                found.sandboxes.retain(|sandbox| sandbox.uid != uid);
                found.sandboxes.extend(sandboxes);
            }
            Err(error) => {
                tracing::warn!(uid, %error, "failed to list the sandboxes of a pod; keeping its folders");
                found.folders.retain(|folder| folder.pod_uid() != uid);
            }
        }
    }
}

/// Runs one removal per pod.
async fn remove(shared: Arc<Shared>, attempts: Arc<Locks>, mut unwanted: watch::Receiver<ByPod>) {
    let slots = Semaphore::new(SLOTS);
    let (mut removals, mut in_progress) = (FuturesUnordered::new(), BTreeSet::<String>::new());
    loop {
        let uids: Vec<String> = unwanted.borrow_and_update().keys().cloned().collect();
        for uid in uids {
            if in_progress.insert(uid.clone()) {
                removals.push(remove_pod(&shared, &slots, &attempts, uid, unwanted.clone()));
            }
        }
        loop {
            tokio::select! {
                changed = unwanted.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                Some(uid) = removals.next() => {
                    in_progress.remove(&uid);
                }
            }
        }
    }
}

/// Retries the removal of one pod until it succeeds or the pod is no longer listed. Returns the UID.
async fn remove_pod(
    shared: &Shared,
    slots: &Semaphore,
    attempts: &Locks,
    uid: String,
    mut unwanted: watch::Receiver<ByPod>,
) -> String {
    let (mut left, mut wait) = (Found::default(), RETRY);
    unwanted.mark_changed();
    loop {
        let slot = slots.acquire().await.expect("the semaphore is never closed");
        // Locked before the list is read, so that a cancellation either prevents this attempt or sees it.
        let attempt = attempts.lock(uid.clone()).await;
        if unwanted.has_changed().unwrap_or(true) {
            // The new list includes everything that is left.
            (left, wait) = (unwanted.borrow_and_update().get(&uid).cloned().unwrap_or_default(), RETRY);
        }
        let is_cancelled = || !unwanted.borrow().contains_key(&uid);
        let is_outdated = || is_cancelled() || unwanted.has_changed().unwrap_or(true);
        left = with_slot(slot, try_to_remove(shared, left, is_outdated)).await;
        drop(attempt);
        if left.is_empty() || is_cancelled() {
            return uid;
        }
        tokio::select! {
            Ok(()) = unwanted.changed() => unwanted.mark_changed(),
            () = tokio::time::sleep(wait) => wait = (wait * 2).min(RETRY_MAX),
        }
    }
}

/// Runs the work to its end, but holds the slot for at most [`SLOT_TIME_MAX`].
async fn with_slot<T>(slot: SemaphorePermit<'_>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    if let Ok(done) = tokio::time::timeout(SLOT_TIME_MAX, &mut work).await {
        return done;
    }
    drop(slot);
    work.await
}

/// Tries once to remove everything of a pod, and returns the rest. Its folders stay until all of its sandboxes are removed.
///
/// When `is_outdated` returns true, only the current removal is finished: a list that is often replaced must not interrupt
/// a slow one again and again.
async fn try_to_remove(shared: &Shared, found: Found, is_outdated: impl Fn() -> bool) -> Found {
    let (mut left, mut unstopped) = (Found::default(), found.sandboxes.len());
    for sandbox in found.sandboxes {
        if is_outdated() {
            left.sandboxes.push(sandbox);
            continue;
        }
        tracing::info!(pod = sandbox.name, namespace = sandbox.namespace, "removing a sandbox without a pod");
        // The stop of a sandbox kills its containers without SIGTERM.
        if let Err(error) = shared.stop_deleted_containers(&sandbox.uid).await {
            tracing::debug!(pod = sandbox.name, %error, "failed to stop containers without a pod; killing them");
        }
        let removed = async {
            shared.runtime.stop_pod_sandbox(&sandbox.id).await?;
            unstopped -= 1;
            if unstopped == 0 {
                shared.release_addresses(&sandbox.uid);
            }
            let removal = shared.runtime.remove_pod_sandbox(&sandbox.id);
            match found.folders.first().filter(|_| unstopped == 0 && !is_outdated()) {
                // The removal can take minutes, and can need the space of the volumes. A failed release is repeated below.
                Some(folder) => tokio::join!(removal, shared.release(folder.pod_uid())).0,
                None => removal.await,
            }
        };
        if let Err(error) = removed.await {
            tracing::warn!(pod = sandbox.name, %error, "failed to remove a sandbox without a pod; retrying");
            left.sandboxes.push(sandbox);
        }
    }
    let Some(setup) = &shared.setup else { return left };
    for folder in found.folders {
        if is_outdated() || !left.sandboxes.is_empty() {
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
pub(super) mod tests {
    use super::*;
    use crate::container_setup::ContainerSetup;
    use crate::container_setup::storage::IMAGE;
    use crate::events::Recorder;
    use crate::testing::api::FakeApi;
    use crate::testing::options;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use crate::volumes::{exclusive, pod_folder, volume_folder};
    use node_cri::{Runtime, SandboxConfig};
    use std::fs;
    use std::path::Path;

    pub(in crate::agent) fn shared(root: &Path, runtime: &FaultyRuntime) -> Shared {
        let (options, real) = options(root);
        let (client, options) = (FakeApi::new([]).client(), Arc::new(options));
        Shared {
            setup: Some(Arc::new(ContainerSetup::new(client.clone(), Arc::clone(&options), real))),
            client,
            runtime: Arc::new(runtime.clone()),
            recorder: Recorder::disconnected(),
            options,
            runtime_name: String::new(),
            roster: Default::default(),
            cgroups: None,
            overdue: Default::default(),
            state: Default::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_list_of_pods_does_not_interrupt_a_slow_removal() {
        let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let deleted = SandboxConfig { uid: "deleted".to_owned(), ..SandboxConfig::default() };
        runtime.inner.run_pod_sandbox(&deleted).await.unwrap();
        runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::from_secs(10)));
        let shared = Arc::new(Shared { setup: None, ..shared(folder.path(), &runtime) });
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

    #[tokio::test(start_paused = true)]
    async fn sandboxes_are_found_if_the_list_of_all_is_too_long() {
        let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
        for uid in ["running", "stopped"] {
            let config = SandboxConfig { uid: uid.to_owned(), ..SandboxConfig::default() };
            let id = runtime.inner.run_pod_sandbox(&config).await.unwrap();
            if uid == "stopped" {
                fs::create_dir_all(pod_folder(root.path(), uid)).unwrap();
                runtime.inner.stop_pod_sandbox(&id).await.unwrap();
            }
        }
        runtime.inject("list_pod_sandboxes", Fault::TooLarge);
        let mut orphans = Some(Orphans::new(&Arc::new(shared(root.path(), &runtime)), &supervisor));
        orphans.iter().for_each(Orphans::find);
        let (_, found) = tokio::time::timeout(SEARCH_PERIOD, found(&mut orphans)).await.expect("the search ends");
        assert_eq!(Vec::from_iter(found.sandboxes.iter().map(|one| one.uid.as_str())), ["running", "stopped"]);
        assert_eq!(found.folders.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_search_is_repeated_but_only_after_the_first_list_of_pods() {
        let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
        let mut orphans = Some(Orphans::new(&Arc::new(shared(root.path(), &runtime)), &supervisor));
        // The paused clock advances only when no work is left.
        assert!(tokio::time::timeout(SEARCH_PERIOD * 2, found(&mut orphans)).await.is_err());
        orphans.iter().for_each(Orphans::find);
        assert!(found(&mut orphans).await.1.is_empty());
        fs::create_dir_all(pod_folder(root.path(), "left")).unwrap();
        let (_, later) = tokio::time::timeout(SEARCH_PERIOD * 2, found(&mut orphans)).await.unwrap();
        assert_eq!(later.folders, [Folder::Pod("left".to_owned())]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_search_continues_after_a_panic() {
        let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
        runtime.inject("list_pod_sandboxes", Fault::Panics);
        let mut orphans = Some(Orphans::new(&Arc::new(shared(root.path(), &runtime)), &supervisor));
        orphans.iter().for_each(Orphans::find);
        assert!(tokio::time::timeout(SEARCH_PERIOD * 2, found(&mut orphans)).await.is_ok());
    }

    #[tokio::test]
    async fn a_failing_unmount_does_not_keep_a_read_write_once_pod_volume_reserved() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let [first, second] =
            ["u1", "u2"].map(|uid| serde_json::from_value(serde_json::json!({"metadata": {"uid": uid}})).unwrap());
        exclusive::reserve(root.path(), &first, ["pv".to_owned()].into()).await.unwrap();
        exclusive::reserve(root.path(), &second, ["pv".to_owned()].into()).await.unwrap_err();
        fs::create_dir_all(volume_folder(root.path(), "u1", IMAGE, "v")).unwrap();
        runtime.inject("unmount_image", Fault::KeepsFailing);
        shared(root.path(), &runtime).release("u1").await.unwrap_err();
        exclusive::reserve(root.path(), &second, ["pv".to_owned()].into()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_hanging_unmount_does_not_block_the_removal_of_other_orphans() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        fs::create_dir_all(volume_folder(root.path(), "hanging", IMAGE, "v")).unwrap();
        runtime.inject("unmount_image", Fault::Hangs);
        let (sender, unwanted) = watch::channel(ByPod::new());
        let mut removal = Box::pin(remove(Arc::new(shared(root.path(), &runtime)), Arc::default(), unwanted));
        for (other, starts_unmount) in [("other", true), ("later", false)] {
            runtime.forget_calls();
            fs::create_dir_all(pod_folder(root.path(), other)).unwrap();
            let folders = ["hanging", other].map(|uid| Folder::Pod(uid.to_owned())).to_vec();
            sender.send_replace(Found { sandboxes: Vec::new(), folders }.into_pods());
            // The paused clock advances only when no work is left.
            assert!(tokio::time::timeout(RETRY_MAX, &mut removal).await.is_err());
            assert!(!pod_folder(root.path(), other).exists(), "{other}");
            assert_eq!(runtime.was_called("unmount_image"), starts_unmount);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn orphans_wait_for_a_slot_but_not_for_hanging_removals() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        for uid in 0..100 {
            let deleted = SandboxConfig { uid: uid.to_string(), ..SandboxConfig::default() };
            runtime.inner.run_pod_sandbox(&deleted).await.unwrap();
        }
        runtime.inject("remove_pod_sandbox", Fault::Hangs);
        let sandboxes = runtime.inner.list_pod_sandboxes(None).await.unwrap();
        let (_sender, unwanted) = watch::channel(Found { sandboxes, folders: Vec::new() }.into_pods());
        let mut removal = Box::pin(remove(Arc::new(shared(root.path(), &runtime)), Arc::default(), unwanted));
        for (time, are_all_stopped) in [(Duration::from_millis(1), false), (RETRY_MAX, true)] {
            // The paused clock advances only when no work is left.
            assert!(tokio::time::timeout(time, &mut removal).await.is_err());
            let sandboxes = runtime.inner.list_pod_sandboxes(None).await.unwrap();
            assert_eq!(sandboxes.iter().all(|sandbox| !sandbox.ready), are_all_stopped);
        }
    }
}
