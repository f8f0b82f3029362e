//! Alignment to NUMA nodes.

use super::cpus::{guaranteed, options_with};
use super::devices::{GPU, Plugin, gpus, reports};
use super::*;

const SINGLE_NODE: &str =
    "cpuManagerPolicy: static\nreservedSystemCPUs: '0,4'\ntopologyManagerPolicy: single-numa-node";
const STATIC_MEMORY: &str =
    "memoryManagerPolicy: Static\nkubeReserved: {memory: 1Gi}\nreservedMemory: [{numaNode: 0, limits: {memory: 1Gi}}]";

#[tokio::test]
async fn a_container_gets_cpus_and_devices_of_one_node_or_is_rejected() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([node(), idle_pod()]));
    let agent = Node::start(options_with(root.path(), SINGLE_NODE), api, FaultyRuntime::new()).await;
    let _plugin = Plugin::registered(root.path(), "abcd").await;
    reports(&agent, "4", "4").await;
    // The plugin prefers `d`, which is on the other node.
    agent.api.change("pods", guaranteed("first", json!({"cpu": "2", GPU: "1"})));
    let config = agent.container("first", 0).await;
    assert_eq!((&*config.resources.cpuset_cpus, gpus(&config)), ("1,5", "b"));
    agent.api.change("pods", guaranteed("second", json!({"cpu": "1", GPU: "2"})));
    let config = agent.container("second", 0).await;
    assert_eq!((&*config.resources.cpuset_cpus, gpus(&config)), ("2", "cd"));
    agent.api.change("pods", guaranteed("third", json!({"cpu": "1", GPU: "1"})));
    assert_eq!(agent.status("third", "Failed").await["reason"], "TopologyAffinityError");
}

#[tokio::test]
async fn with_the_scope_pod_all_containers_are_on_one_node() {
    for (scope, wanted) in [("container", ["1,5", "2,6"]), ("pod", ["2,6", "3,7"])] {
        let (root, mut pod) = (tempfile::tempdir().unwrap(), guaranteed("a", json!({"cpu": "2"})));
        pod["spec"]["containers"].as_array_mut().unwrap().push(container("b", json!({"cpu": "2"})));
        let options = options_with(root.path(), &format!("{SINGLE_NODE}\ntopologyManagerScope: {scope}"));
        let agent = Node::start(options, FakeApi::new([node(), idle_pod(), ("pods", pod)]), FaultyRuntime::new()).await;
        let configs = [agent.container("a", 0).await, agent.container("b", 0).await];
        assert_eq!(configs.map(|config| config.resources.cpuset_cpus), wanted);
        agent.stop().await;
    }
}

#[tokio::test]
async fn the_memory_of_an_init_container_is_free_after_its_end() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([node(), idle_pod()]));
    let agent = Node::start(options_with(root.path(), STATIC_MEMORY), api, FaultyRuntime::new()).await;
    let mut first = guaranteed("first", json!({"memory": "1Gi"}));
    first["spec"]["initContainers"] = json!([container("init", json!({"memory": "3Gi"}))]);
    agent.api.change("pods", first);
    agent.end("init", 0).await;
    assert_eq!(agent.container("first", 0).await.resources.cpuset_mems, "0");
    // Node 0 has 3 GiB, of which `first` keeps one.
    for (name, memory, wanted) in [("second", "2Gi", "0"), ("third", "1Gi", "1")] {
        agent.api.change("pods", guaranteed(name, json!({"memory": memory})));
        assert_eq!(agent.container(name, 0).await.resources.cpuset_mems, wanted);
    }
}

#[test]
fn an_admission_that_waits_for_another_one_does_not_block_the_runtime() {
    let (root, pod) = (tempfile::tempdir().unwrap(), guaranteed("p", json!({"cpu": "2"})));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _entered = runtime.enter();
    let real = options_with(root.path(), SINGLE_NODE).real.unwrap();
    let hardware = Arc::new(crate::hardware::Hardware::new(&FakeApi::new([]).client(), &real, "n1"));
    let (waiting, (ran, has_run)) = (Arc::clone(&hardware), std::sync::mpsc::sync_channel(1));
    let other_admission = hardware.reservations.lock();
    let admission = runtime.spawn(async move {
        tokio::runtime::Handle::current().spawn(async move { ran.send(()) });
        waiting.admit(&serde_json::from_value(pod).unwrap(), &Default::default()).await
    });
    has_run.recv_timeout(WAIT_MAX).unwrap();
    drop(other_admission);
    assert_eq!(runtime.block_on(admission).unwrap(), Ok(()));
}

// proves: KL-19
#[tokio::test]
async fn memory_is_bound_to_a_node_that_has_enough_of_it_and_the_cpus_follow() {
    let fields = format!("{SINGLE_NODE}\n{STATIC_MEMORY}");
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([node(), idle_pod()]));
    let agent = Node::start(options_with(root.path(), &fields), api, FaultyRuntime::new()).await;
    for (name, memory, wanted) in [("large", "4Gi", ("2,6", "1")), ("small", "3Gi", ("1,5", "0"))] {
        agent.api.change("pods", guaranteed(name, json!({"cpu": "2", "memory": memory})));
        let resources = agent.container(name, 0).await.resources;
        assert_eq!((&*resources.cpuset_cpus, &*resources.cpuset_mems), wanted);
    }
    assert_eq!(agent.container("idle", 0).await.resources.cpuset_mems, "");
    agent.api.change("pods", guaranteed("last", json!({"cpu": "500m", "memory": "1Mi"})));
    let message = agent.status("last", "Failed").await["message"].to_string();
    assert!(message.contains("no NUMA nodes with enough memory"), "{message}");
}
