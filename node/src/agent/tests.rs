//! Tests of the whole agent with a fake runtime and a fake API server. This file has their shared helpers.

mod admission;
mod deletion;
mod dns;
mod eviction;
mod failures;
mod forged_status;
mod heartbeat;
mod images;
mod isolation;
mod logs;
mod readiness;
mod resize;
mod restarts;
mod restore;
mod runtime_features;
mod statics;
mod status;
mod user_namespaces;
mod volumes;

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
pub(crate) async fn run_containers(runtime: &FaultyRuntime, uid: &str, names: &[&str], image: &str) {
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

/// Starts a container in a new sandbox, and ends only the process of the sandbox.
async fn run_in_dead_sandbox(runtime: &FaultyRuntime, pod: &SandboxConfig) {
    let sandbox = runtime.inner.run_pod_sandbox(pod).await.unwrap();
    let container = runtime.inner.create_container(&sandbox, &ContainerConfig::default(), pod).await.unwrap();
    runtime.inner.start_container(&container).await.unwrap();
    runtime.inner.kill_sandbox_process(&sandbox);
}

async fn has_running_containers(runtime: &FaultyRuntime, uid: &str) -> bool {
    runtime.inner.list_containers(Some(uid)).await.unwrap().iter().any(|one| one.state == ContainerState::Running)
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
