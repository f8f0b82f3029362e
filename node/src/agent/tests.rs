//! Tests of the whole agent with a fake runtime and a fake API server.

mod dns;
mod eviction;
mod images;
mod isolation;
mod readiness;
mod resize;
mod restarts;
mod runtime_features;
mod statics;
mod status;
mod user_namespaces;

use super::*;
use crate::pods::config::IMAGE_ANNOTATION;
use crate::testing::api::{FakeApi, Write};
use crate::testing::runtime::{Fault, FaultyRuntime};
use crate::testing::{file_names, kubelet_config, options};
use node_cri::{ContainerConfig, ContainerState, SandboxConfig};
use serde_json::{Value, json};

fn condition(write: &Write, kind: &str) -> Option<Value> {
    let mut conditions = write.body["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == kind).cloned()
}

fn pod(name: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "a", "uid": name, "resourceVersion": "1"},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "web"}]},
        "status": {"conditions": [{"type": "PodScheduled", "status": "True"}, {"type": "example.com/gate", "status": "True"}]},
    })
}

fn node() -> Value {
    json!({"metadata": {"name": "n1"}})
}

/// Creates a sandbox for the pod with this UID, and starts containers of these names in it. Equal names are attempts of
/// the same container.
async fn run_containers(runtime: &FaultyRuntime, uid: &str, names: &[&str], image: &str) {
    let sandbox = SandboxConfig { uid: uid.to_owned(), ..SandboxConfig::default() };
    let sandbox_id = runtime.inner.run_pod_sandbox(&sandbox).await.unwrap();
    for (number, name) in names.iter().enumerate() {
        let attempt = names[..number].iter().filter(|other| *other == name).count();
        let config = ContainerConfig {
            name: (*name).to_owned(),
            attempt: u32::try_from(attempt).unwrap(),
            image: image.to_owned(),
            annotations: [(IMAGE_ANNOTATION.to_owned(), image.to_owned())].into(),
            ..ContainerConfig::default()
        };
        let id = runtime.inner.create_container(&sandbox_id, &config, &sandbox).await.unwrap();
        runtime.inner.start_container(&id).await.unwrap();
    }
}

/// Waits until `is_true` returns true.
async fn until(is_true: impl Fn() -> bool) {
    let checks = async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(600), checks).await.expect("the condition becomes true");
}

#[tokio::test]
async fn admission_does_not_read_the_containers_of_other_pods() {
    let root = tempfile::tempdir().unwrap();
    let shared = Arc::new(orphans::tests::shared(root.path(), &FaultyRuntime::new()));
    let pods = Pods::new(Arc::clone(&shared), None, Supervisor::new());
    for resource in ["cpu", "ephemeral-storage", "hugepages-2Mi"] {
        let requesting = |name: &str, amount: &str| -> Arc<Pod> {
            let mut pod = pod(name);
            pod["spec"]["containers"][0]["resources"] = json!({"requests": {resource: amount}});
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        shared.roster.add(requesting("old", "2"), Arc::default());
        shared.roster.replace_pod(requesting("old", "3"));
        let message = pods.rejection("new", &requesting("new", "1P")).unwrap().message;
        assert!(message.contains("used: 2"), "{message}");
    }
}

#[test]
fn the_reported_version_of_the_runtime_has_no_distribution_suffix() {
    let reported = ["1.6.20~ds1", "v2.0.1", "1.7.0-rc.1", "1.7.0+x", "1.7", "1.7-x"].map(reported_version);
    assert_eq!(reported, ["1.6.20", "2.0.1", "1.7.0-rc.1", "1.7.0+x", "1.7", "1.7"]);
}

// proves: KL-01
#[tokio::test(start_paused = true)]
async fn a_runtime_that_hangs_makes_the_node_not_ready_and_does_not_stop_its_lease() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let api = FakeApi::new([("nodes", node()), ("pods", pod("p"))]);
    let supervisor = Supervisor::new();
    let options = options(folder.path()).0;
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let ready = api.until(|write| condition(write, "Ready").filter(|_| write.path.ends_with("/nodes"))).await;
    assert_eq!(ready["status"], "True");

    runtime.inject("*", Fault::Hangs);
    let hangs_since = tokio::time::Instant::now();
    let is_renewal = |write: &Write| write.path.ends_with("/leases/n1");
    let before = api.writes().iter().filter(|write| is_renewal(write)).count();
    let message = api
        .until(|write| {
            let ready = condition(write, "Ready").filter(|_| write.path.ends_with("/nodes/n1/status"))?;
            (ready["status"] == "False").then(|| ready["message"].clone())
        })
        .await;
    assert_eq!(message, "container runtime is down");
    let renewals = api.writes().iter().filter(|write| is_renewal(write)).count() - before;
    let seconds = usize::try_from(hangs_since.elapsed().as_secs()).unwrap();
    assert!((30..=50).contains(&seconds) && renewals >= seconds / 10 - 1, "{renewals} renewals in {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_registered_node_sends_heartbeats_although_nodes_cannot_be_created() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let options = options(folder.path()).0;
    let api = FakeApi::new([("nodes", json!({"metadata": crate::node::object::metadata(&options)}))]);
    api.hang_at("/nodes");
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    for path in ["/leases/n1", "/nodes/n1/status"] {
        until(|| api.writes().iter().any(|write| write.path.ends_with(path))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_extended_resource_in_the_capacity_becomes_allocatable() {
    let (folder, api, supervisor) =
        (tempfile::tempdir().unwrap(), FakeApi::new([("nodes", node())]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    until(|| api.writes().iter().any(|write| write.path.ends_with("/nodes/n1/status"))).await;
    api.change(
        "nodes",
        json!({"metadata": {"name": "n1", "resourceVersion": "10"}, "status": {"capacity": {"example.com/gpu": "2"}}}),
    );
    until(|| api.writes().iter().any(|write| write.body["status"]["allocatable"]["example.com/gpu"] == "2")).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_panics_is_restarted_and_the_process_keeps_running() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let api = FakeApi::new([("pods", pod("p"))]);
    let supervisor = Supervisor::new();
    let options = Options { real: None, ..options(folder.path()).0 };
    runtime.inject("create_container", Fault::Panics);
    start(api.client(), options, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let write = api.until(|write| (write.body["status"]["phase"] == "Running").then(|| write.clone())).await;
    assert!(!supervisor.token().is_cancelled(), "the process keeps running");

    assert_eq!(
        (write.path.as_str(), &write.body["metadata"]["uid"]),
        ("/api/v1/namespaces/a/pods/p/status", &json!("p"))
    );
    assert_eq!(write.content_type, "application/strategic-merge-patch+json");
    assert!(condition(&write, "Ready").is_some() && condition(&write, "example.com/gate").is_none(), "{write:?}");
}

#[tokio::test(start_paused = true)]
async fn a_status_that_another_client_keeps_overwriting_is_restored_once_per_second() {
    let (folder, api, supervisor) =
        (tempfile::tempdir().unwrap(), FakeApi::new([("pods", pod("p"))]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    let patches = || api.writes().iter().filter(|write| write.path.ends_with("/pods/p/status")).count();
    until(|| patches() > 0).await;
    let mut version = 10;
    let mut overwrite = async |times| {
        let before = patches();
        for _ in 0..times {
            version += 1;
            let mut changed = pod("p");
            changed["metadata"]["resourceVersion"] = version.to_string().into();
            api.change("pods", changed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        patches() - before
    };
    assert!(overwrite(10).await >= 10, "the first changes are handled at once");
    overwrite(100).await;
    let in_ten_seconds = overwrite(200).await;
    assert!((9..=11).contains(&in_ten_seconds), "{in_ten_seconds}");
}

#[tokio::test(start_paused = true)]
async fn a_sandbox_that_keeps_failing_is_removed_and_releases_its_address() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    // The missing image keeps containers from starting, so no back-off delays the sandboxes.
    pod["spec"]["containers"][0]["image"] = json!("missing");
    let (api, supervisor) = (FakeApi::new([("pods", pod)]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    for turn in 0..10 {
        let (current, sandboxes) = loop {
            let sandboxes = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap();
            if let Some(current) = sandboxes.iter().find(|one| one.ready && one.attempt == turn) {
                break (current.id.clone(), sandboxes);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert!(sandboxes.iter().all(|one| one.id == current || one.ips.is_empty()), "{sandboxes:?}");
        assert_eq!(sandboxes.len(), 1, "{sandboxes:?}");
        runtime.inner.crash_sandbox(&current);
    }
}

#[tokio::test(start_paused = true)]
async fn a_resize_that_fails_leaves_the_old_resources_in_the_status() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
    pod["spec"]["containers"][0]["resources"] = cpu("2");
    let (api, supervisor) = (FakeApi::new([("pods", pod.clone())]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let reports = |amount| api.writes().iter().any(|write| write.body["status"]["resources"] == cpu(amount));
    until(|| reports("2")).await;
    runtime.inject("update_container_resources", Fault::Fails);
    pod["spec"]["containers"][0]["resources"] = cpu("1");
    api.change("pods", pod);
    until(|| reports("1")).await;
    let failed = api.writes().into_iter().find(|write| condition(write, "PodResizeInProgress").is_some()).unwrap();
    let status = &failed.body["status"];
    assert_eq!((&status["containerStatuses"][0]["resources"], &status["resources"]), (&cpu("2"), &Value::Null));
}

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_running_pod_are_updated_after_a_restart_of_the_agent() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    let items = json!([{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]);
    pod["spec"]["volumes"] = json!([{"name": "v", "downwardAPI": {"items": items}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    until(|| folder.path().join("pods/p/volumes/kubernetes.io~downward-api/v/name").exists()).await;
}

#[tokio::test(start_paused = true)]
async fn disk_pressure_removes_the_containers_of_pods_that_have_ended() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    pod["status"] = json!({"phase": "Succeeded", "containerStatuses": [{"name": "c"}]});
    run_containers(&runtime, "p", &["c"], "exit:0").await;
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    let (mut options, mut real) = options(folder.path());
    // No disk has that much space.
    real.kubelet = kubelet_config("cgroupsPerQOS: false\nevictionHard: {nodefs.available: 1Ei}").unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.inner.list_containers(None).now_or_never().unwrap().unwrap().is_empty()).await;
}

/// Starts an agent with the pod `new`, which requests 20 of 32 CPUs, and an older pod. Returns the phase of `new`.
async fn phase_beside(name: &str, cpu: &str, status: Value) -> Value {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pods = [(name, "2026-01-01T00:00:00Z", cpu, status), ("new", "2026-01-02T00:00:00Z", "20", json!({}))];
    // The API server lists pods in the order of their names.
    pods.sort_by_key(|one| one.0);
    let pods = pods.map(|(name, created, cpu, status)| {
        let mut pod = pod(name);
        pod["metadata"]["creationTimestamp"] = json!(created);
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        pod["status"] = status;
        ("pods", pod)
    });
    let (api, supervisor) = (FakeApi::new(pods), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let is_new = |write: &&Write| write.path.ends_with("/pods/new/status");
    api.until(|write| Some(&write.body["status"]["phase"]).filter(|_| is_new(&write)).cloned()).await
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_takes_no_resources_from_others() {
    assert_eq!(phase_beside("huge", "100", json!({})).await, "Running");
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_new_pods_are_admitted_beside_the_running_ones() {
    assert_eq!(phase_beside("old", "20", json!({"containerStatuses": []})).await, "Failed");
}

#[tokio::test(start_paused = true)]
async fn the_logs_of_removed_containers_are_removed() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    pod["spec"]["restartPolicy"] = json!("Never");
    run_containers(&runtime, "p", &["c"; 4], "exit:1").await;
    let file = |attempt: usize, suffix: &str| folder.path().join(format!("logs/a_p_p/c/{attempt}.log{suffix}"));
    std::fs::create_dir_all(file(0, "").parent().unwrap()).unwrap();
    for attempt in 0..4 {
        std::fs::write(file(attempt, ""), "").unwrap();
        std::fs::write(file(attempt, ".20260101-000000.gz"), "").unwrap();
    }
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let files = |attempt: usize| ["", ".20260101-000000.gz"].map(|suffix| file(attempt, suffix).exists());
    until(|| [0, 1].map(files) == [[false; 2]; 2]).await;
    assert_eq!([2, 3].map(files), [[true; 2]; 2], "the logs of the last two containers stay");
}

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_pod_that_has_ended_are_removed() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    pod["status"]["phase"] = json!("Failed");
    let [volumes, message] =
        ["volumes/kubernetes.io~empty-dir/v", "containers/c"].map(|name| folder.path().join("pods/p").join(name));
    for folder in [&volumes, &message] {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("0"), "x").unwrap();
    }
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    until(|| !volumes.exists()).await;
    assert!(message.join("0").exists(), "the termination message is still part of the pod's status");
}

/// A pod with the containers `hook`, whose `preStop` hook runs a command, and `other`.
fn pod_with_hook() -> Value {
    let mut pod = pod("p");
    let hook = json!({"preStop": {"exec": {"command": ["drain"]}}});
    pod["spec"]["containers"] =
        json!([{"name": "hook", "image": "web", "lifecycle": hook}, {"name": "other", "image": "web"}]);
    pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
    pod
}

fn delete(pod: &mut Value) {
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    pod["metadata"]["deletionGracePeriodSeconds"] = json!(600);
}

/// Waits until the container of this name has ended, and returns how long that took.
async fn time_until_end(runtime: &FaultyRuntime, name: &str) -> Duration {
    let began = tokio::time::Instant::now();
    loop {
        let containers = runtime.inner.list_containers(None).await.unwrap();
        if !containers.iter().any(|one| one.name == name && one.state == ContainerState::Running) {
            return began.elapsed();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_stop_does_not_interrupt_the_hooks_of_other_containers() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod_with_hook();
    delete(&mut pod);
    run_containers(&runtime, "p", &["hook", "other"], "web").await;
    runtime.inject("exec_sync", Fault::Takes(Duration::from_secs(30)));
    runtime.inject("stop_container", Fault::Fails);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    assert!(time_until_end(&runtime, "hook").await >= Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_stops_all_containers_while_one_of_them_is_being_replaced() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    run_containers(&runtime, "p", &["hook", "other"], "web").await;
    runtime.inject("exec_sync", Fault::Hangs);
    let mut pod = pod_with_hook();
    // Another image than that of the running container, which is therefore replaced.
    pod["spec"]["containers"][0]["image"] = json!("web:2");
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    api.until(|write| (write.body["reason"] == "Killing").then_some(())).await;
    delete(&mut pod);
    api.change("pods", pod);
    assert!(time_until_end(&runtime, "other").await < Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn a_container_is_restarted_while_the_api_server_does_not_respond() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    pod["spec"]["enableServiceLinks"] = json!(false);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    api.until(|write| (write.body["status"]["phase"] == "Running").then_some(())).await;
    api.hang();
    let first = runtime.inner.list_containers(None).await.unwrap().remove(0);
    runtime.inner.crash(&first.id, 1);
    let restarted = async {
        while !runtime.inner.list_containers(None).await.unwrap().iter().any(|one| one.attempt == 1) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), restarted).await.expect("the container is restarted");
}

#[tokio::test(start_paused = true)]
async fn a_sandbox_without_a_pod_is_removed_after_a_failed_attempt() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let deleted = SandboxConfig { uid: "deleted".to_owned(), ..SandboxConfig::default() };
    runtime.inner.run_pod_sandbox(&deleted).await.unwrap();
    runtime.inject("stop_pod_sandbox", Fault::Fails);
    let (api, supervisor) = (FakeApi::new([("nodes", node())]), Supervisor::new());
    let mut changes = runtime.changes();
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    let removed = async {
        while !runtime.inner.list_pod_sandboxes(None).await.unwrap().is_empty() {
            changes.recv().await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(600), removed).await.expect("the sandbox is removed");
}

/// Starts an agent with the settings of a real node.
async fn start_real_node(api: &FakeApi, runtime: &FaultyRuntime) -> (tempfile::TempDir, Supervisor) {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    (folder, supervisor)
}

fn has_container(runtime: &FaultyRuntime, attempt: u32) -> bool {
    runtime.inner.list_containers(None).now_or_never().unwrap().unwrap().iter().any(|one| one.attempt == attempt)
}

#[tokio::test(start_paused = true)]
async fn a_pod_does_not_fail_while_the_image_of_its_container_is_replaced() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["enableServiceLinks"] = json!(false);
    run_containers(&runtime, "p", &["c"], "old").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 1)).await;
    assert!(api.writes().iter().all(|write| write.body["status"]["phase"] != "Failed"));
}

#[tokio::test(start_paused = true)]
async fn a_failed_creation_is_not_repeated_because_it_has_changed_the_status() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["enableServiceLinks"] = json!(false);
    runtime.inject("create_container", Fault::Fails);
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| write.body["status"].to_string().contains("CreateContainerError").then_some(())).await;
    let failed_at = tokio::time::Instant::now();
    api.change("pods", pod);
    until(|| has_container(&runtime, 0)).await;
    assert!(failed_at.elapsed() > Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_stopped_without_an_update_of_its_volumes() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["volumes"] = json!([{"name": "v", "configMap": {"name": "x", "optional": true}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| (write.body["status"]["phase"] == "Running").then_some(())).await;
    api.hang();
    pod["metadata"]["labels"] = json!({"makes": "an-update-due"});
    delete(&mut pod);
    api.change("pods", pod);
    assert!(time_until_end(&runtime, "c").await < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_interrupts_work_in_volumes_that_hangs() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    api.hang_at("/token");
    let _node = start_real_node(&api, &runtime).await;
    until(|| api.writes().iter().any(|write| write.path.ends_with("/token"))).await;
    delete(&mut pod);
    api.change("pods", pod);
    assert!(time_until_end(&runtime, "c").await < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_decoded_does_not_keep_others_from_running() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let [mut broken, mut managed] = ["broken", "managed"].map(pod);
    // Valid for kube-apiserver, but later than the types of this program can hold.
    let end = "9999-12-31T23:59:59Z";
    broken["status"]["startTime"] = json!(end);
    managed["metadata"]["managedFields"] = json!([{"time": end}]);
    let (api, supervisor) = (FakeApi::new([("pods", broken), ("pods", managed)]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| has_container(&runtime, 0)).await;
    assert_eq!(runtime.inner.list_containers(Some("managed")).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_that_cannot_be_decoded_survives_a_restart_of_the_agent() {
    let (runtime, mut broken) = (FaultyRuntime::new(), pod("broken"));
    broken["status"]["startTime"] = json!("9999-12-31T23:59:59Z");
    for uid in ["broken", "deleted"] {
        run_containers(&runtime, uid, &["c"], "web").await;
    }
    let api = FakeApi::new([("nodes", node()), ("pods", broken)]);
    let _node = start_real_node(&api, &runtime).await;
    let exists = |uid| !runtime.inner.list_pod_sandboxes(Some(uid)).now_or_never().unwrap().unwrap().is_empty();
    until(|| !exists("deleted")).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(exists("broken"));
}

#[tokio::test(start_paused = true)]
async fn a_start_that_a_crash_of_the_agent_has_interrupted_is_repeated() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["enableServiceLinks"] = json!(false);
    let sandbox = SandboxConfig { uid: "p".to_owned(), ..SandboxConfig::default() };
    let sandbox_id = runtime.inner.run_pod_sandbox(&sandbox).await.unwrap();
    let config = ContainerConfig { name: "c".to_owned(), ..ContainerConfig::default() };
    runtime.inner.crash(&runtime.inner.create_container(&sandbox_id, &config, &sandbox).await.unwrap(), 137);
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _node = start_real_node(&api, &runtime).await;
    let decided = |status: &Value| status["phase"] == "Running" || status["phase"] == "Failed";
    let status = api.until(|write| Some(&write.body["status"]).filter(|status| decided(status)).cloned()).await;
    assert_eq!((&status["phase"], &status["containerStatuses"][0]["restartCount"]), (&json!("Running"), &json!(0)));
}

#[tokio::test(start_paused = true)]
async fn a_node_links_and_removes_only_its_own_logs_in_a_shared_folder() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("web"));
    pod["metadata"]["uid"] = json!("u");
    pod["spec"]["enableServiceLinks"] = json!(false);
    let [pods, links] = ["log/pods", "log/containers"].map(|path| folder.path().join(path));
    let (mut options, mut real) = options(&folder.path().join("node"));
    let config = format!("cgroupsPerQOS: false\nevictionHard: {{}}\npodLogsDir: {}", pods.display());
    real.kubelet = kubelet_config(&config).unwrap().into();
    let other_node = Real { root: folder.path().join("other"), ..real.clone() };
    for (node, name) in [(&real, "a_deleted_1"), (&other_node, "a_other_2")] {
        node.logs().create(name).unwrap();
        node.logs().link(name, "c/0.log", name).unwrap();
    }
    options.real = Some(real);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    api.until(|write| (write.body["status"]["phase"] == "Running").then_some(())).await;
    let link = format!("web_a_c-{}.log", runtime.inner.list_containers(None).await.unwrap()[0].id);
    assert_eq!(std::fs::read_link(links.join(&link)).unwrap(), pods.join("a_web_u/c/0.log"));
    until(|| file_names(&pods) == ["a_other_2", "a_web_u"]).await;
    assert_eq!(file_names(&links), ["a_other_2", link.as_str()]);
    delete(&mut pod);
    api.change("pods", pod);
    until(|| file_names(&folder.path().join("node/logs")).is_empty()).await;
    assert_eq!([file_names(&pods), file_names(&links)], [["a_other_2"]; 2]);
}

/// The restore of a backup brings deleted pods back with their UIDs.
#[tokio::test(start_paused = true)]
async fn a_pod_that_returns_during_its_removal_keeps_its_new_files() {
    for is_orphan in [false, true] {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["enableServiceLinks"] = json!(false);
        pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        let volume = folder.path().join("pods/p/volumes/kubernetes.io~empty-dir/v");
        std::fs::create_dir_all(&volume).unwrap();
        run_containers(&runtime, "p", &["c"], "web").await;
        runtime.inject("remove_pod_sandbox", Fault::Takes(Duration::from_secs(30)));
        let api = match is_orphan {
            true => FakeApi::new([("nodes", node())]),
            false => FakeApi::new([("nodes", node()), ("pods", pod.clone())]),
        };
        let (options, supervisor) = (options(folder.path()).0, Supervisor::new());
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        if !is_orphan {
            until(|| api.writes().iter().any(|write| write.body["status"]["phase"] == "Running")).await;
            api.remove("pods", pod.clone());
        }
        until(|| runtime.was_called("remove_pod_sandbox")).await;
        api.change("pods", pod);
        until(|| runtime.was_called("run_pod_sandbox")).await;
        let file = volume.join("new");
        std::fs::write(&file, "").unwrap();
        // The paused clock advances only when no work is left.
        let removed = tokio::time::timeout(Duration::from_secs(60), until(|| !file.exists())).await;
        assert!(removed.is_err(), "orphan: {is_orphan}");
        supervisor.shut_down();
    }
}
