//! Pods that the restore of a backup returns to an earlier state.

use super::eviction::exceed_size_limit;
use super::*;

/// Starts an agent with the pod `p` in the phase `Failed`, and restores the pod as running.
async fn revive(mut pod: Value) -> (FakeApi, (tempfile::TempDir, Supervisor)) {
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["status"]["phase"] = json!("Failed");
    let (runtime, api) = (FaultyRuntime::new(), FakeApi::new([("nodes", node()), ("pods", pod.clone())]));
    let agent = start_real_node(&api, &runtime).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    pod["status"]["phase"] = json!("Running");
    api.change("pods", pod);
    until(|| runtime.was_called("start_container")).await;
    (api, agent)
}

#[tokio::test(start_paused = true)]
async fn a_failed_pod_that_is_restored_as_running_has_storage_limits() {
    let mut pod = pod("p");
    pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {"sizeLimit": "64Ki"}}]);
    let (api, (folder, _supervisor)) = revive(pod).await;
    exceed_size_limit(folder.path());
    until(|| api.writes().iter().any(|write| write.body["reason"] == "Evicted")).await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_pod_that_is_restored_as_running_counts_for_admission() {
    let [first, second] = ["p", "q"].map(|name| {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        pod
    });
    let (api, _agent) = revive(first).await;
    api.change("pods", second);
    let status = api.until(|write| write.path.ends_with("/pods/q/status").then(|| write.body["status"].clone())).await;
    assert_eq!(status["reason"], "NodePorts");
}

#[tokio::test(start_paused = true)]
async fn a_container_that_is_not_in_the_restored_spec_is_removed() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["ephemeralContainers"] = json!([{"name": "older", "image": "web"}]);
    run_containers(&runtime, "p", &["c", "older", "newer"], "web").await;
    let _agent = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.was_called("remove_container")).await;
    let left = runtime.inner.list_containers(None).await.unwrap();
    assert_eq!(BTreeSet::from_iter(left.iter().map(|one| one.name.as_str())), ["c", "older"].into());
    assert!(left.iter().all(|one| one.state == ContainerState::Running && one.attempt == 0));
}

#[tokio::test(start_paused = true)]
async fn a_new_agent_reverts_a_resize_that_is_newer_than_the_backup() {
    for policy in ["NotRequired", "RestartContainer"] {
        let limited = |generation: i64, cpu: &str| {
            let mut pod = pod("p");
            pod["metadata"]["generation"] = json!(generation);
            pod["spec"]["enableServiceLinks"] = json!(false);
            pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1m"}, "limits": {"cpu": cpu}});
            pod["spec"]["containers"][0]["resizePolicy"] = json!([{"resourceName": "cpu", "restartPolicy": policy}]);
            pod
        };
        let (runtime, backup) = (FaultyRuntime::new(), || FakeApi::new([("nodes", node()), ("pods", limited(1, "2"))]));
        let quota = || {
            let all = runtime.inner.list_containers(None).now_or_never()?.ok()?;
            let running = all.iter().find(|one| one.state == ContainerState::Running)?;
            Some(runtime.updated(&running.id).unwrap_or(runtime.created().pop()?.resources).cpu_quota)
        };
        let api = backup();
        let (folder, first) = start_real_node(&api, &runtime).await;
        until(|| quota() == Some(200_000)).await;
        api.change("pods", limited(2, "1"));
        until(|| quota() == Some(100_000)).await;
        first.shut_down();
        first.wait(Duration::from_secs(600)).await;

        let (options, second) = (options(folder.path()).0, Supervisor::new());
        start(backup().client(), options, Arc::new(runtime.clone()), Duration::ZERO, &second).await.unwrap();
        until(|| quota() == Some(200_000)).await;
        second.shut_down();
        second.wait(Duration::from_secs(600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_waits_until_its_successor_has_stopped() {
    check_wait_for_successor(FaultyRuntime::new()).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_also_waits_if_the_list_of_all_sandboxes_is_too_long() {
    let runtime = FaultyRuntime::new();
    runtime.inject("list_pod_sandboxes", Fault::TooLarge);
    check_wait_for_successor(runtime).await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_waits_for_the_containers_of_a_successor_whose_sandbox_has_ended() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("db-0"));
    pod["status"]["containerStatuses"] = json!([{"name": "c"}]);
    let newer = SandboxConfig { name: "db-0".into(), namespace: "a".into(), uid: "newer".into(), ..Default::default() };
    run_in_dead_sandbox(&runtime, &newer).await;
    for call in ["stop_container", "stop_pod_sandbox"] {
        runtime.inject(call, Fault::Takes(Duration::from_secs(30)));
    }
    let _node = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.was_called("run_pod_sandbox")).await;
    assert!(!has_running_containers(&runtime, "newer").await);
}

#[tokio::test(start_paused = true)]
async fn containers_without_a_pod_get_a_grace_period_although_their_sandbox_has_ended() {
    let runtime = FaultyRuntime::new();
    run_in_dead_sandbox(&runtime, &SandboxConfig { uid: "newer".into(), ..Default::default() }).await;
    let _node = start_real_node(&FakeApi::new([("nodes", node())]), &runtime).await;
    until(|| runtime.was_called("stop_pod_sandbox")).await;
    assert!(runtime.was_called("stop_container"));
}

async fn check_wait_for_successor(runtime: FaultyRuntime) {
    let mut pod = pod("db-0");
    pod["status"]["containerStatuses"] = json!([{"name": "c"}]);
    let newer = SandboxConfig { name: "db-0".into(), namespace: "a".into(), uid: "newer".into(), ..Default::default() };
    runtime.inner.run_pod_sandbox(&newer).await.unwrap();
    runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::from_secs(30)));
    let _node = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.was_called("run_pod_sandbox")).await;
    assert!(runtime.inner.list_pod_sandboxes(Some("newer")).await.unwrap().iter().all(|one| !one.ready));
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_with_a_claim_does_not_wait_for_a_static_pod() {
    for (other_uid, does_wait) in [("newer".to_owned(), true), ("0".repeat(32), false)] {
        let (runtime, mut pod) = (FaultyRuntime::new(), pod("db-0"));
        pod["status"]["containerStatuses"] = json!([{"name": "c"}]);
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let other = SandboxConfig { name: "web".into(), namespace: "a".into(), uid: other_uid, ..Default::default() };
        runtime.inner.run_pod_sandbox(&other).await.unwrap();
        runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::from_secs(30)));
        let _node = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
        until(|| runtime.was_called("run_pod_sandbox")).await;
        let others = runtime.inner.list_pod_sandboxes(Some(&other.uid)).await.unwrap();
        assert_eq!(others.iter().all(|one| !one.ready), does_wait);
    }
}

#[tokio::test(start_paused = true)]
async fn containers_that_are_newer_than_the_backup_get_a_grace_period() {
    let runtime = FaultyRuntime::new();
    run_containers(&runtime, "newer", &["c"], "web").await;
    let _node = start_real_node(&FakeApi::new([("nodes", node())]), &runtime).await;
    until(|| runtime.was_called("stop_pod_sandbox")).await;
    assert!(runtime.was_called("stop_container"));
}
