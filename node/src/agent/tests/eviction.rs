//! Evictions under pressure.

use super::*;

#[tokio::test(start_paused = true)]
async fn an_eviction_for_memory_does_not_wait_for_the_measurement_of_disk_usage() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    pod["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c", "containerID": "fake://c"}]});
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("writable_layer", Fault::Hangs);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    let (mut options, mut real) = options(folder.path());
    // No machine has that much. The disk is short at once, and the memory after a minute.
    let config = "cgroupsPerQOS: false\nevictionHard: {nodefs.available: 1Ei}\n\
        evictionSoft: {memory.available: 1Ei}\nevictionSoftGracePeriod: {memory.available: 1m}";
    real.kubelet = kubelet_config(config).unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let is_evicted = |write: &Write| {
        let message = write.body["status"]["message"].as_str();
        message.is_some_and(|message| message.starts_with("The node was low on resource: memory"))
    };
    until(|| api.writes().iter().any(is_evicted)).await;
}
