//! In-place resize of containers that share the hardware of the node.

use super::cpus::options_with;
use super::*;
use node_cri::Resources;

/// Changes the requests of a running Burstable pod, and returns the update that the runtime gets.
async fn resize(fields: &str, from: Value, to: Value) -> Resources {
    let burstable = |requests: Value| {
        let mut pod = pod("p", json!({}));
        pod["spec"]["containers"][0]["resources"] = json!({ "requests": requests });
        pod["status"]["qosClass"] = json!("Burstable");
        pod
    };
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([node(), idle_pod()]));
    let agent = Node::start(options_with(root.path(), fields), api, FaultyRuntime::new()).await;
    agent.api.change("pods", burstable(from));
    agent.status("p", "Running").await;
    let id = agent.runtime.inner.list_containers(Some("p")).await.unwrap().remove(0).id;
    agent.api.change("pods", burstable(to));
    until(|| agent.runtime.updated(&id).is_some()).await;
    agent.runtime.updated(&id).unwrap()
}

#[tokio::test]
async fn a_resize_does_not_set_the_shared_cpus() {
    let fields = "cpuManagerPolicy: static\nreservedSystemCPUs: '0'\ncpuManagerReconcilePeriod: 1h";
    let update = resize(fields, json!({"cpu": "2"}), json!({"cpu": "1"})).await;
    assert_eq!((update.cpu_shares, update.cpuset_cpus.as_str()), (1024, ""));
}

#[tokio::test]
async fn with_limited_swap_a_new_memory_request_reaches_the_runtime() {
    let fields = "memorySwap: {swapBehavior: LimitedSwap}";
    let update = resize(fields, json!({"memory": "2Gi"}), json!({"memory": "1Gi"})).await;
    let kernel = crate::cgroups::Controllers::of_machine();
    assert_eq!(update.swap_limit_bytes.is_some(), kernel.is_v2 && kernel.has_swap);
}
