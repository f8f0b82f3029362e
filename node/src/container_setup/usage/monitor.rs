//! Measures a pod's storage in the background, so that a container with millions of files delays neither its pod's worker
//! nor other pods for long.

use super::Usage;
use crate::container_setup::storage::empty_dir_folder;
use crate::container_setup::{ContainerSetup, HOSTS_FILE, TERMINATION_FOLDER};
use crate::files::tree::{disk_usage, walk};
use crate::logs::folders;
use crate::pods::observed::{Observed, reported, uid};
use crate::volumes::pod_folder;
use k8s_openapi::api::core::v1::Pod;
use node_cri::Runtime;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time between two measurements of a pod, as in the kubelet's eviction manager.
const PERIOD: Duration = Duration::from_secs(10);
/// Pods that are measured at the same time; each occupies a thread.
pub(in crate::container_setup) const MEASURED_PODS_MAX: usize = 2;
/// Longest measurement. With millions of files it ends early, and the result is too low.
const MEASUREMENT_MAX: Duration = Duration::from_secs(10);
/// The pause after a measurement is at least this many times as long as the measurement.
const PAUSE_FACTOR: u32 = 10;

/// Measures one pod periodically.
#[derive(Default)]
pub struct Monitor {
    due_at: Option<Instant>,
    /// Receives the result of the current measurement.
    running: Option<oneshot::Receiver<(Usage, Duration)>>,
    /// Owns its task, which ends with the monitor.
    tasks: JoinSet<()>,
}

impl Monitor {
    /// The time until the next measurement; `None` while one runs.
    pub fn next_in(&self) -> Option<Duration> {
        let left = || self.due_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        self.running.is_none().then(left)
    }

    /// Skips the measurement that is due.
    pub fn skip(&mut self) {
        self.due_at = Some(Instant::now() + PERIOD);
    }

    /// Returns the result of a measurement that has ended.
    pub fn outcome(&mut self) -> Option<Usage> {
        let (usage, took) = match self.running.as_mut()?.try_recv() {
            Err(TryRecvError::Empty) => return None,
            ended => ended.unwrap_or_default(),
        };
        self.running = None;
        self.due_at = Some(Instant::now() + PERIOD.max(took * PAUSE_FACTOR));
        Some(usage)
    }

    /// Starts a measurement and notifies `wake` when it ends.
    pub fn begin(
        &mut self,
        setup: Arc<ContainerSetup>,
        pod: &Pod,
        observed: &Observed,
        runtime: Arc<dyn Runtime>,
        wake: Arc<Notify>,
    ) {
        let containers = observed.running().map(|one| (one.name.clone(), one.id.clone())).collect();
        let folders = Folders::of(&setup, pod);
        let (sender, receiver) = oneshot::channel();
        self.running = Some(receiver);
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            // Sending fails only if the monitor was dropped.
            let _ = sender.send(setup.measure(folders, containers, runtime).await);
            wake.notify_one();
        });
    }
}

/// The paths of a pod's files.
struct Folders {
    volumes: Vec<(String, PathBuf)>,
    logs: PathBuf,
    files: [PathBuf; 2],
}

impl Folders {
    fn of(setup: &ContainerSetup, pod: &Pod) -> Self {
        let root = &setup.settings().root;
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let empty_dirs = volumes.filter(|volume| volume.empty_dir.is_some());
        Self {
            volumes: empty_dirs
                .map(|volume| (volume.name.clone(), empty_dir_folder(root, uid(pod), &volume.name)))
                .collect(),
            logs: setup.settings().logs().path(&folders::name(pod)),
            files: [HOSTS_FILE, TERMINATION_FOLDER].map(|name| pod_folder(root, uid(pod)).join(name)),
        }
    }
}

impl ContainerSetup {
    /// Measures a pod with the newest container of each name. The status is only a fallback, because a pod can keep its containers
    /// out of it, for example with a long `postStart` hook.
    pub(crate) async fn measure_pod(&self, pod: &Pod, runtime: &Arc<dyn Runtime>) -> Usage {
        let mut listed = runtime.list_containers(Some(uid(pod))).await.unwrap_or_default();
        listed.sort_by_key(|one| (one.attempt, one.created_at));
        let mut ids: BTreeMap<String, String> =
            reported(pod).map(|(id, status)| (status.name.clone(), id.to_owned())).collect();
        ids.extend(listed.into_iter().map(|one| (one.name, one.id)));
        self.measure(Folders::of(self, pod), Vec::from_iter(ids), Arc::clone(runtime)).await.0
    }

    /// Measures a pod and returns its usage with the duration of the measurement. Parts that cannot be measured, such as
    /// a container that has just ended, count as 0.
    async fn measure(
        &self,
        folders: Folders,
        containers: Vec<(String, String)>,
        runtime: Arc<dyn Runtime>,
    ) -> (Usage, Duration) {
        let Ok(slot) = Arc::clone(&self.measuring).acquire_owned().await else { return Default::default() };
        let began = Instant::now();
        let mut usage = Usage::default();
        for (name, id) in containers {
            let layer = runtime.writable_layer(&id).await.unwrap_or_default();
            usage.containers.insert(name, layer.bytes);
            usage.inodes += layer.inodes;
        }
        // Ends the thread when this future is dropped.
        let abandoned = CancellationToken::new();
        let _guard = abandoned.clone().drop_guard();
        let deadline = began + MEASUREMENT_MAX;
        let measured = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            let is_over = || abandoned.is_cancelled() || Instant::now() > deadline;
            let used = |folder: &PathBuf| disk_usage(folder, is_over);
            usage.layers.clone_from(&usage.containers);
            usage.layer_inodes = usage.inodes;
            usage.files = folders.files.iter().map(used).sum();
            for (name, folder) in &folders.volumes {
                let bytes = walk(folder, is_over, |_, _| usage.inodes += 1);
                usage.volumes.insert(name.clone(), bytes);
            }
            usage.containers.iter_mut().for_each(|(name, bytes)| *bytes += used(&folders.logs.join(name)));
            usage
        });
        (measured.await.unwrap_or_default(), began.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::api::FakeApi;
    use crate::testing::options;
    use crate::testing::runtime::FaultyRuntime;
    use serde_json::json;
    use std::fs;

    #[tokio::test(start_paused = true)]
    async fn a_pod_has_one_measurement_at_a_time_in_the_background() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = Arc::new(ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "uid": "u"},
            "spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}}))
        .unwrap();
        let folder = empty_dir_folder(root.path(), "u", "v");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("file"), vec![1; 1 << 20]).unwrap();
        fs::write(pod_folder(root.path(), "u").join(HOSTS_FILE), vec![1; 1 << 20]).unwrap();

        let (runtime, wake) = (FaultyRuntime::new(), Arc::new(Notify::new()));
        let mut monitor = Monitor::default();
        let begin = |monitor: &mut Monitor| {
            let runtime = Arc::new(runtime.clone());
            monitor.begin(Arc::clone(&setup), &pod, &Observed::default(), runtime, Arc::clone(&wake));
        };
        assert_eq!(monitor.next_in(), Some(Duration::ZERO));
        begin(&mut monitor);
        assert_eq!((monitor.next_in(), monitor.outcome()), (None, None));
        wake.notified().await;
        let usage = monitor.outcome().unwrap();
        assert!(usage.volumes["v"] >= 1 << 20 && usage.files >= 1 << 20, "{usage:?}");
        assert_eq!(usage.inodes, 1);
        assert!(monitor.next_in().unwrap() >= PERIOD - Duration::from_secs(1));
    }
}
