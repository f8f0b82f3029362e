//! Single steps of a worker. `agent/tests.rs` tests whole syncs.

use super::*;
use crate::agent::tests::run_containers;
use crate::container_setup::ContainerSetup;
use crate::events::Recorder;
use crate::testing::api::FakeApi;
use crate::testing::runtime::{Fault, FaultyRuntime};
use serde_json::json;
use std::path::Path;

fn shared(root: &Path) -> Shared {
    Shared {
        client: FakeApi::new([]).client(),
        runtime: Arc::new(FaultyRuntime::new()),
        recorder: Recorder::disconnected(),
        options: Arc::new(crate::testing::options(root).0),
        setup: None,
        runtime_name: String::new(),
        roster: Default::default(),
        cgroups: None,
        overdue: Default::default(),
        state: Default::default(),
    }
}

#[tokio::test]
async fn a_worker_forgets_a_stopped_container_when_it_removes_it() {
    let folder = tempfile::tempdir().unwrap();
    let shared = Arc::new(shared(folder.path()));
    let (_sender, pod) = watch::channel(Arc::new(Pod::default()));
    let mut worker = Worker::new(shared, pod, None, Arc::default(), CancellationToken::new());
    worker.stopping.extend(["old".to_owned(), "new".to_owned()]);
    worker.act(&Pod::default(), &Observed::default(), &Action::Remove("old".to_owned()), None).await.unwrap();
    assert_eq!(worker.stopping, BTreeSet::from(["new".to_owned()]));
}

#[tokio::test]
async fn a_failed_removal_of_the_volumes_of_an_ended_pod_is_retried() {
    let folder = tempfile::tempdir().unwrap();
    // The root of `setup` is a file, which only `ContainerSetup::remove_volumes` reports as an error.
    let blocked = folder.path().join("blocked");
    std::fs::write(&blocked, "").unwrap();
    let (options, real) = crate::testing::options(&blocked);
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let shared = Arc::new(Shared { setup: Some(Arc::new(setup)), ..shared(folder.path()) });
    let pod = json!({"metadata": {"name": "p", "namespace": "a", "uid": "p"},
        "spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Failed"}});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(shared, receiver, None, Arc::default(), CancellationToken::new());
    assert!(matches!(worker.step(&pod).await.unwrap(), Outcome::Wait(Some(_))));
    std::fs::remove_file(&blocked).unwrap();
    assert!(matches!(worker.step(&pod).await.unwrap(), Outcome::Wait(None)));
}

#[tokio::test(start_paused = true)]
async fn later_disk_pressure_removes_the_containers_of_an_ended_pod_whose_volumes_hang() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    std::fs::create_dir_all(crate::volumes::volume_folder(folder.path(), "p", "image", "i")).unwrap();
    runtime.inject("unmount_image", crate::testing::runtime::Fault::Hangs);
    let (options, real) = crate::testing::options(folder.path());
    let setup = Some(Arc::new(ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real)));
    let shared = Arc::new(Shared { setup, runtime: Arc::new(runtime.clone()), ..shared(folder.path()) });
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(json!({"metadata": {"uid": "p"}})).unwrap());
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(Arc::clone(&shared), receiver, None, Arc::default(), CancellationToken::new());
    let sandbox = node_cri::SandboxConfig { uid: "p".into(), ..Default::default() };
    let sandbox_id = shared.runtime.run_pod_sandbox(&sandbox).await.unwrap();
    shared.runtime.create_container(&sandbox_id, &Default::default(), &sandbox).await.unwrap();
    let observed = Observed::read(&runtime, "p").await.unwrap();
    let mut removal = Box::pin(worker.remove_volumes(&pod, &observed));
    for has_pressure in [false, true] {
        shared.state.send_modify(|state| state.pressure.disk = has_pressure);
        assert!(tokio::time::timeout(Duration::from_secs(10), &mut removal).await.is_err());
        assert_eq!(runtime.was_called("remove_container"), has_pressure);
    }
}

#[tokio::test(start_paused = true)]
async fn evictions_do_not_wait_for_a_deleted_pod_that_a_finalizer_keeps() {
    let folder = tempfile::tempdir().unwrap();
    let shared = Arc::new(shared(folder.path()));
    let pod: Arc<Pod> =
        Arc::new(serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "a", "uid": "p"}})).unwrap());
    shared.roster.add(Arc::clone(&pod), Arc::default());
    shared.roster.set_has_leftovers("p", true);
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(Arc::clone(&shared), receiver, None, Arc::default(), CancellationToken::new());
    assert!(matches!(worker.finish(&pod, &Observed::default()).await.unwrap(), Outcome::Gone));
    tokio::time::timeout(Duration::from_secs(1), shared.roster.until_without_leftovers()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_keeps_failing_is_retried_with_a_back_off() {
    let folder = tempfile::tempdir().unwrap();
    let (options, real) = crate::testing::options(folder.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let shared = Arc::new(Shared { setup: Some(Arc::new(setup)), ..shared(folder.path()) });
    let pod = json!({"metadata": {"name": "p", "namespace": "a", "uid": "p"}, "spec": {
        "containers": [{"name": "c", "image": "web", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "volumes": [{"name": "v", "configMap": {"name": "missing"}}]}});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(shared, receiver, None, Arc::default(), CancellationToken::new());
    for seconds in [2, 2, 4, 8, 16, 32, 60, 60] {
        let Outcome::Wait(Some(wait)) = worker.step(&pod).await.unwrap() else { panic!("no retry") };
        assert_eq!(wait.as_secs(), seconds);
        tokio::time::advance(wait).await;
    }
}

/// Syncs the pod `p`, which the watch shows as deleted, and returns the bodies of the writes.
async fn finish_deleted_pod(api: &FakeApi) -> Vec<serde_json::Value> {
    let folder = tempfile::tempdir().unwrap();
    let pod = json!({"metadata": {"name": "p", "namespace": "a", "uid": "p", "deletionTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Running"}});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    let shared = Arc::new(Shared { client: api.client(), ..shared(folder.path()) });
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let _ = Worker::new(shared, receiver, None, Arc::default(), CancellationToken::new()).step(&pod).await;
    api.writes().into_iter().map(|write| write.body).collect()
}

#[tokio::test]
async fn a_restored_pod_is_not_deleted_for_its_earlier_deletion() {
    for (uid, is_restored) in [("p", true), ("another", false)] {
        let api = FakeApi::new([("pods", json!({"metadata": {"name": "p", "uid": uid}}))]);
        assert_eq!(finish_deleted_pod(&api).await.is_empty(), is_restored);
    }
}

#[tokio::test]
async fn a_deleted_pod_fails_if_its_final_status_is_too_large() {
    for (message, is_too_large) in
        [("etcdserver: request is too large", true), ("etcdserver: request timed out", false)]
    {
        let api = FakeApi::new([]);
        api.respond_at(
            "/pods/p/status",
            json!({"kind": "Status", "status": "Failure", "message": message, "code": 500}),
        );
        let writes = finish_deleted_pod(&api).await;
        let second = writes.get(1).map(|body| body["status"].clone());
        assert_eq!(second, is_too_large.then(|| json!({"phase": "Failed"})));
    }
}

/// An eviction with a grace period of 5 s.
fn eviction() -> plan::PodFailure {
    let (reason, event, message) = Default::default();
    plan::PodFailure { reason, event, message, grace_seconds: Some(5), is_disruption: true }
}

/// The time after which `work` reports the pod `p` as overdue; `None` if it does not within ten minutes.
async fn time_until_overdue(shared: &Shared, work: impl Future) -> Option<u64> {
    let began = tokio::time::Instant::now();
    tokio::select! {
        biased;
        () = shared.overdue.wait_for("p") => Some(began.elapsed().as_secs()),
        _ = tokio::time::timeout(Duration::from_secs(600), work) => None,
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_stop_of_a_whole_pod_is_enforced_and_only_after_its_grace_period() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("stop_container", Fault::Hangs);
    let observed = Observed::read(&runtime, "p").await.unwrap();
    let shared = Arc::new(Shared { runtime: Arc::new(runtime), ..shared(folder.path()) });
    let pod =
        json!({"metadata": {"uid": "p"}, "spec": {"containers": [{"name": "c"}], "terminationGracePeriodSeconds": 60}});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
    shared.roster.add(Arc::clone(&pod), Arc::default());
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(Arc::clone(&shared), receiver, None, Arc::default(), CancellationToken::new());
    let restart = [(&observed.containers[0], Duration::from_secs(60))];
    assert_eq!(time_until_overdue(&shared, worker.stop(&pod, &observed, &restart)).await, None);
    assert_eq!(time_until_overdue(&shared, worker.stop_pod(&pod, &observed, None)).await, Some(70));
    assert_eq!(time_until_overdue(&shared, shared.stop_deleted_containers("p")).await, Some(11));
    // No worker runs, as if it waited for the start of a container.
    assert_eq!(time_until_overdue(&shared, crate::eviction::terminate(&shared, &pod, eviction())).await, Some(15));
}

#[tokio::test]
async fn an_eviction_records_a_container_whose_own_policy_is_on_failure() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    run_containers(&runtime, "p", &["c"], "web").await;
    let observed = Observed::read(&runtime, "p").await.unwrap();
    let shared = Arc::new(Shared { runtime: Arc::new(runtime), ..shared(folder.path()) });
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "restartPolicy": "OnFailure"}]});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(json!({"metadata": {"uid": "p"}, "spec": spec})).unwrap());
    let (_sender, receiver) = watch::channel(Arc::clone(&pod));
    let mut worker = Worker::new(shared, receiver, None, Arc::default(), CancellationToken::new());
    worker.health.termination = Some(eviction());
    worker.stop_pod(&pod, &observed, None).await.unwrap();
    assert_eq!(worker.interrupted.names(&observed), ["c".to_owned()].into());
}
