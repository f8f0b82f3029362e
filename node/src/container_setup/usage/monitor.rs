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
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Pods whose layers or files are measured at the same time. Each measurement of files occupies a thread.
pub(in crate::container_setup) const MEASURED_PODS_MAX: usize = 2;
/// Longest wait for the runtime to report all layers of a pod. They share a shim, which can hang.
const LAYERS_MAX: Duration = Duration::from_secs(2 * 60);
/// Longest part of that wait that occupies a slot and counts as time spent.
const LAYERS_COUNTED_MAX: Duration = Duration::from_secs(10);
/// Longest measurement of files. With millions of files it ends early, and the result is too low.
const MEASUREMENT_MAX: Duration = Duration::from_secs(10);

/// The paths of a pod's files.
struct Folders {
    /// Name, path and [`super::is_on_disk`] of each emptyDir.
    volumes: Vec<(String, PathBuf, bool)>,
    logs: PathBuf,
    files: [PathBuf; 2],
    /// See [`Runtime::sandbox_folder`] and [`Runtime::volumes_folder`].
    of_runtime: BTreeSet<PathBuf>,
}

impl Folders {
    fn of(setup: &ContainerSetup, pod: &Pod, of_runtime: BTreeSet<PathBuf>) -> Self {
        let root = &setup.settings().root;
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let empty_dirs = volumes.filter(|volume| volume.empty_dir.is_some());
        Self {
            volumes: empty_dirs
                .map(|volume| {
                    (volume.name.clone(), empty_dir_folder(root, uid(pod), &volume.name), super::is_on_disk(volume))
                })
                .collect(),
            logs: setup.settings().logs().path(&folders::name(pod)),
            files: [HOSTS_FILE, TERMINATION_FOLDER].map(|name| pod_folder(root, uid(pod)).join(name)),
            of_runtime,
        }
    }
}

impl ContainerSetup {
    /// Measures a pod with all its containers, including previous ones. Also returns the time spent on its files and layers.
    ///
    /// The status is only a fallback, because a pod can keep its containers out of it, for example with a long `postStart` hook.
    pub(crate) async fn measure_pod(&self, pod: &Pod, runtime: &Arc<dyn Runtime>) -> (Usage, Duration) {
        let mut listed = runtime.list_containers(Some(uid(pod))).await.unwrap_or_default();
        listed.sort_by_key(|one| (one.attempt, one.created_at));
        let sandboxes = runtime.list_pod_sandboxes(Some(uid(pod))).await.unwrap_or_default();
        let of_sandboxes = sandboxes.iter().filter_map(|one| runtime.sandbox_folder(&one.id));
        let of_runtime = of_sandboxes.chain(listed.iter().filter_map(|one| runtime.volumes_folder(&one.id))).collect();
        let mut unlisted: BTreeMap<String, String> =
            reported(pod).map(|(id, status)| (status.name.clone(), id.to_owned())).collect();
        for one in &listed {
            unlisted.remove(&one.name);
        }
        let ids = listed.into_iter().map(|one| (one.name, one.id)).chain(unlisted).collect();
        self.measure(Folders::of(self, pod, of_runtime), ids, Arc::clone(runtime)).await
    }

    /// Measures a pod with its running containers. Also returns the time spent on its files and layers.
    pub(crate) async fn measure_running(
        &self,
        pod: &Pod,
        observed: &Observed,
        runtime: &Arc<dyn Runtime>,
    ) -> (Usage, Duration) {
        let containers = observed.running().map(|one| (one.name.clone(), one.id.clone())).collect();
        // This result is compared with the limits. As with the kubelet, a `VOLUME` does not count: databases keep their data there.
        let of_runtime = observed.running().filter_map(|one| runtime.sandbox_folder(&one.sandbox_id)).collect();
        self.measure(Folders::of(self, pod, of_runtime), containers, Arc::clone(runtime)).await
    }

    /// Measures a pod and returns its usage with the time spent on its files and layers. Parts that cannot be measured, such as
    /// a container that has just been removed, count as 0. `containers` are names and IDs, oldest first.
    async fn measure(
        &self,
        folders: Folders,
        containers: Vec<(String, String)>,
        runtime: Arc<dyn Runtime>,
    ) -> (Usage, Duration) {
        let (mut usage, spent_on_layers) = self.measure_layers(containers, runtime.as_ref()).await;
        let Ok(slot) = Arc::clone(&self.measuring).acquire_owned().await else { return Default::default() };
        let began = Instant::now();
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
            for (name, folder, is_on_disk) in &folders.volumes {
                let bytes = walk(folder, usize::MAX, is_over, |_, _| usage.inodes += u64::from(*is_on_disk)).bytes;
                usage.volumes.insert(name.clone(), bytes);
            }
            usage.containers.iter_mut().for_each(|(name, bytes)| *bytes += used(&folders.logs.join(name)));
            for folder in &folders.of_runtime {
                usage.files += walk(folder, usize::MAX, is_over, |_, _| usage.inodes += 1).bytes;
            }
            usage
        });
        (measured.await.unwrap_or_default(), spent_on_layers + began.elapsed())
    }

    /// Asks the runtime for the usage of writable layers. Also returns the duration of the successful calls, in which CRI-O reads the
    /// files. Failed calls, such as those to a shim that hangs, do not count.
    async fn measure_layers(&self, containers: Vec<(String, String)>, runtime: &dyn Runtime) -> (Usage, Duration) {
        let slot = self.measuring.acquire().await;
        let release_slot = async {
            tokio::time::sleep(LAYERS_COUNTED_MAX).await;
            drop(slot);
            std::future::pending::<Infallible>().await
        };
        let (mut usage, mut spent) = (Usage::default(), Duration::ZERO);
        let calls = async {
            let deadline = Instant::now() + LAYERS_MAX;
            for (name, id) in containers {
                let began = Instant::now();
                let reported = tokio::time::timeout_at(deadline, runtime.writable_layer(&id)).await;
                let layer =
                    reported.ok().and_then(Result::ok).inspect(|_| spent += began.elapsed()).unwrap_or_default();
                usage.previous_layers += usage.containers.insert(name, layer.bytes).unwrap_or(0);
                usage.inodes += layer.inodes;
            }
        };
        tokio::select! {
            () = calls => {}
            never = release_slot => match never {},
        }
        // Limited, because a shim that responds late would otherwise cause a long pause.
        (usage, spent.min(LAYERS_COUNTED_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::api::FakeApi;
    use crate::testing::options;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use serde_json::json;
    use std::fs;

    fn pod_with_container() -> Pod {
        let status = json!({"containerStatuses": [{"name": "c", "containerID": "fake://c"}]});
        serde_json::from_value(json!({"spec": {"containers": [{"name": "c"}]}, "status": status})).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_measurement_counts_the_bytes_and_inodes_of_a_pod() {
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

        let runtime: Arc<dyn Runtime> = Arc::new(FaultyRuntime::new());
        let (usage, _) = setup.measure_running(&pod, &Observed::default(), &runtime).await;
        assert!(usage.volumes["v"] >= 1 << 20 && usage.files >= 1 << 20, "{usage:?}");
        assert_eq!(usage.inodes, 1);
    }

    #[tokio::test]
    async fn files_in_memory_take_no_inodes_of_the_disk() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let spec = json!({"containers": [], "volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]});
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap();
        fs::create_dir_all(empty_dir_folder(root.path(), "u", "v").join("folder")).unwrap();
        let runtime: Arc<dyn Runtime> = Arc::new(FaultyRuntime::new());
        assert_eq!(setup.measure_running(&pod, &Observed::default(), &runtime).await.0.inodes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_shim_that_hangs_delays_a_measurement_only_once_and_hides_no_files() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let statuses = ["a", "b", "c"].map(|name| json!({"name": name, "containerID": format!("fake://{name}")}));
        let containers = ["a", "b", "c"].map(|name| json!({"name": name}));
        let pod = json!({"metadata": {"uid": "u"}, "status": {"containerStatuses": statuses},
            "spec": {"containers": containers, "volumes": [{"name": "v", "emptyDir": {}}]}});
        let folder = empty_dir_folder(root.path(), "u", "v");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("file"), vec![1; 1 << 20]).unwrap();
        let runtime = FaultyRuntime::new();
        runtime.inject("writable_layer", Fault::Takes(Duration::from_secs(120)));
        let (runtime, began): (Arc<dyn Runtime>, _) = (Arc::new(runtime), Instant::now());
        let (usage, _) = setup.measure_pod(&serde_json::from_value(pod).unwrap(), &runtime).await;
        assert!(began.elapsed() < Duration::from_secs(150), "{:?}", began.elapsed());
        assert!(usage.volumes["v"] >= 1 << 20 && usage.containers.len() == 3, "{usage:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn pods_whose_shims_hang_release_their_slots_for_measurements() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let runtime = FaultyRuntime::new();
        runtime.inject("writable_layer", Fault::Hangs);
        let (runtime, began): (Arc<dyn Runtime>, _) = (Arc::new(runtime), Instant::now());
        let mut pods = vec![pod_with_container(); MEASURED_PODS_MAX];
        pods.push(Pod::default());
        let ended_after = async |pod| {
            setup.measure_pod(pod, &runtime).await;
            began.elapsed()
        };
        let times = futures::future::join_all(pods.iter().map(ended_after)).await;
        assert!(
            times[0] >= LAYERS_MAX && times[MEASURED_PODS_MAX].as_secs() <= LAYERS_COUNTED_MAX.as_secs(),
            "{times:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_in_which_the_runtime_measures_a_layer_counts_up_to_a_limit() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let runtime = FaultyRuntime::new();
        runtime.inject("writable_layer", Fault::Takes(Duration::from_secs(30)));
        let (_, spent) = setup.measure_pod(&pod_with_container(), &(Arc::new(runtime) as Arc<dyn Runtime>)).await;
        assert_eq!(spent, LAYERS_COUNTED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_forged_container_name_measures_no_folder_of_the_host() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let pod = json!({"status": {"containerStatuses": [{"name": root.path(), "containerID": "fake://x"}]}});
        let runtime: Arc<dyn Runtime> = Arc::new(FaultyRuntime::new());
        assert!(setup.measure_pod(&serde_json::from_value(pod).unwrap(), &runtime).await.0.containers.is_empty());
    }
}
