//! Exclusive CPUs.

use super::*;
use std::path::Path;

pub(super) const STATIC: &str = "cpuManagerPolicy: static\nreservedSystemCPUs: '0,4'";

pub(super) fn options_with(root: &Path, fields: &str) -> Options {
    let (mut options, mut real) = options(root);
    real.kubelet = machine::config(fields).unwrap().into();
    options.real = Some(real);
    options
}

pub(super) fn guaranteed(name: &str, amounts: Value) -> Value {
    let mut pod = pod(name, amounts);
    pod["status"]["qosClass"] = json!("Guaranteed");
    pod
}

/// Waits until the last update of the container `idle` has these CPUs.
async fn shares(node: &Node, cpus: &str) {
    let id = node.runtime.inner.list_containers(Some("idle")).await.unwrap().remove(0).id;
    until(|| node.runtime.updated(&id).is_some_and(|resources| resources.cpuset_cpus == cpus)).await;
}

// proves: KL-19
#[tokio::test]
async fn exclusive_cpus_leave_the_shared_pool_until_their_pod_is_gone_also_across_a_restart() {
    let (root, mut first) = (tempfile::tempdir().unwrap(), guaranteed("first", json!({"cpu": "2"})));
    let api = FakeApi::new([node(), idle_pod()]);
    let agent = Node::start(options_with(root.path(), STATIC), api, FaultyRuntime::new()).await;
    assert_eq!(agent.container("idle", 0).await.resources.cpuset_cpus, "0-7");
    first["spec"]["initContainers"] = json!([container("init", json!({"cpu": "2"}))]);
    agent.api.change("pods", first.clone());
    agent.end("init", 0).await;
    for name in ["init", "first"] {
        let resources = agent.container(name, 0).await.resources;
        assert_eq!((&*resources.cpuset_cpus, resources.cpu_quota), ("1,5", 0));
    }
    shares(&agent, "0,2-4,6-7").await;
    agent.status("first", "Running").await;
    let runtime = agent.stop().await;

    let api = FakeApi::new([node(), idle_pod(), ("pods", first.clone())]);
    let agent = Node::start(options_with(root.path(), STATIC), api, runtime).await;
    agent.api.change("pods", guaranteed("fraction", json!({"cpu": "1500m"})));
    let resources = agent.container("fraction", 0).await.resources;
    assert_eq!((&*resources.cpuset_cpus, resources.cpu_quota), ("0,2-4,6-7", 150_000));
    agent.api.change("pods", guaranteed("large", json!({"cpu": "5"})));
    let message = agent.status("large", "Failed").await["message"].to_string();
    assert!(message.contains("not enough cpus available to satisfy request: requested=5, available=4"), "{message}");
    agent.api.remove("pods", first);
    shares(&agent, "0-7").await;
}

#[tokio::test]
async fn the_cpu_of_a_guaranteed_pod_cannot_be_resized() {
    let root = tempfile::tempdir().unwrap();
    let api = FakeApi::new([node(), idle_pod(), ("pods", guaranteed("p", json!({"cpu": "2"})))]);
    let agent = Node::start(options_with(root.path(), STATIC), api, FaultyRuntime::new()).await;
    agent.status("p", "Running").await;
    agent.api.change("pods", guaranteed("p", json!({"cpu": "1"})));
    let message = "Resize is infeasible for Guaranteed Pods alongside CPU Manager policy \"static\"";
    let is_wanted = |condition: &Value| condition["reason"] == "Infeasible" && condition["message"] == message;
    agent.write(|write| write.body["status"]["conditions"].as_array()?.iter().any(is_wanted).then_some(())).await;
}

#[tokio::test]
async fn without_the_policy_no_container_is_confined() {
    let root = tempfile::tempdir().unwrap();
    let api = FakeApi::new([node(), idle_pod(), ("pods", guaranteed("p", json!({"cpu": "2"})))]);
    let agent = Node::start(options(root.path()).0, api, FaultyRuntime::new()).await;
    let resources = agent.container("p", 0).await.resources;
    assert_eq!((&*resources.cpuset_cpus, resources.cpu_quota), ("", 200_000));
    assert!(!root.path().join("pods/p/hardware.json").exists());
}
