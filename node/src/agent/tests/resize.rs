//! Resizes that are blocked or interrupted.

use super::*;

fn limited_pod(wanted_cpu: &str, reported_cpu: &str) -> Value {
    let mut pod = pod("p");
    pod["spec"]["resources"] = json!({"limits": {"cpu": wanted_cpu}});
    pod["status"]["resources"] = json!({"limits": {"cpu": reported_cpu}});
    pod
}

/// Starts an agent, and waits until it reports the pod as running.
async fn run_agent(pod: Value, runtime: &FaultyRuntime) -> (FakeApi, Supervisor, tempfile::TempDir) {
    let (folder, api, supervisor) = (tempfile::tempdir().unwrap(), FakeApi::new([("pods", pod)]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| api.writes().iter().any(|write| write.body["status"]["phase"] == "Running")).await;
    (api, supervisor, folder)
}

/// Raises the pod-level CPU limit from 1 to 2, and stops the agent at its first write. Returns the pod with that write.
async fn interrupt_resize(policy: &str, runtime: &FaultyRuntime) -> Value {
    let mut pod = limited_pod("1", "1");
    pod["spec"]["containers"][0]["resizePolicy"] = json!([{"resourceName": "cpu", "restartPolicy": policy}]);
    let (api, supervisor, _folder) = run_agent(pod.clone(), runtime).await;
    let running = api.writes().into_iter().find(|write| write.body["status"]["phase"] == "Running").unwrap();
    api.hang_at("/pods/p/status");
    pod["metadata"]["generation"] = json!(2);
    pod["spec"]["resources"]["limits"]["cpu"] = json!("2");
    api.change("pods", pod.clone());
    until(|| api.writes().iter().any(is_raised)).await;
    supervisor.token().cancel();
    pod["status"] = api.writes().into_iter().find(is_raised).unwrap().body["status"].take();
    pod["status"]["observedGeneration"] = json!(1);
    pod["status"]["containerStatuses"] = running.body["status"]["containerStatuses"].clone();
    pod
}

fn is_raised(write: &Write) -> bool {
    write.body["status"]["resources"]["limits"]["cpu"] == "2"
}

#[tokio::test(start_paused = true)]
async fn a_raised_pod_level_limit_is_reported_although_the_resize_does_not_finish() {
    for fault in [Fault::KeepsFailing, Fault::Hangs] {
        let runtime = FaultyRuntime::new();
        let (api, _supervisor, _folder) = run_agent(limited_pod("1", "1"), &runtime).await;
        runtime.inject("update_container_resources", fault);
        api.change("pods", limited_pod("2", "1"));
        until(|| runtime.was_called("update_container_resources")).await;
        assert!(api.writes().iter().any(is_raised), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_raised_container_limit_is_reported_although_another_container_does_not_stop() {
    let limited = |cpu: &str| {
        let (mut pod, resources) = (pod("p"), json!({"limits": {"cpu": cpu}}));
        let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
        pod["spec"]["containers"] = json!([
            {"name": "a", "image": "web", "resources": resources},
            {"name": "b", "image": "web", "resources": resources, "resizePolicy": policy},
        ]);
        pod["status"]["resources"] = json!({"limits": {"cpu": "1"}});
        pod
    };
    let runtime = FaultyRuntime::new();
    let (api, _supervisor, _folder) = run_agent(limited("500m"), &runtime).await;
    runtime.inject("stop_container", Fault::Hangs);
    api.change("pods", limited("1"));
    until(|| runtime.was_called("stop_container")).await;
    assert!(api.writes().iter().any(|write| is_raised(write) && condition(write, "PodResizeInProgress").is_some()));
}

#[tokio::test(start_paused = true)]
async fn a_limit_is_not_raised_if_the_status_cannot_be_written() {
    let runtime = FaultyRuntime::new();
    let (api, _supervisor, _folder) = run_agent(limited_pod("1", "1"), &runtime).await;
    api.hang_at("/pods/p/status");
    api.change("pods", limited_pod("2", "1"));
    let has_failed = |write: &Write| condition(write, "PodResizeInProgress").is_some_and(|it| it["reason"] == "Error");
    until(|| api.writes().iter().any(has_failed)).await;
    assert!(!runtime.was_called("update_container_resources"));
}

#[tokio::test(start_paused = true)]
async fn a_reported_limit_of_an_unfinished_resize_is_applied_after_a_restart_of_the_agent() {
    let runtime = FaultyRuntime::new();
    let pod = interrupt_resize("NotRequired", &runtime).await;
    let id = runtime.inner.list_containers(Some("p")).await.unwrap().remove(0).id;
    let _agent = run_agent(pod, &runtime).await;
    assert_eq!(runtime.updated(&id).unwrap().cpu_quota, 200_000);
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_resize_restarts_its_container_after_a_restart_of_the_agent() {
    let runtime = FaultyRuntime::new();
    let pod = interrupt_resize("RestartContainer", &runtime).await;
    let _agent = run_agent(pod, &runtime).await;
    until(|| runtime.created().len() == 2).await;
    assert!(!runtime.was_called("update_container_resources"));
}

#[tokio::test(start_paused = true)]
async fn a_pending_resize_updates_no_container_after_a_restart_of_the_agent() {
    let (runtime, mut pod) = (FaultyRuntime::new(), limited_pod("9000", "1"));
    pod["spec"]["resources"]["requests"] = json!({"cpu": "9000"});
    pod["status"]["resources"]["requests"] = json!({"cpu": "1"});
    pod["status"]["conditions"] = json!([{"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]);
    pod["status"]["containerStatuses"] = json!([{"name": "c", "image": "web", "ready": true, "restartCount": 0}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let (api, _supervisor, _folder) = run_agent(pod, &runtime).await;
    assert!(!runtime.was_called("update_container_resources"));
    assert!(api.writes().iter().all(|write| write.body["reason"] != "ResizeCompleted"));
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

/// The runtime can fail after it has changed some limits.
#[tokio::test(start_paused = true)]
async fn a_failed_resize_is_undone_in_the_runtime_when_it_is_reverted() {
    let runtime = FaultyRuntime::new();
    let (api, _supervisor, _folder) = run_agent(limited_pod("2", "2"), &runtime).await;
    let id = runtime.inner.list_containers(Some("p")).await.unwrap().remove(0).id;
    runtime.inject("update_container_resources", Fault::KeepsFailing);
    api.change("pods", limited_pod("1", "2"));
    until(|| runtime.was_called("update_container_resources")).await;
    runtime.inject("update_container_resources", Fault::Fails);
    api.change("pods", limited_pod("2", "2"));
    until(|| runtime.updated(&id).is_some()).await;
    assert_eq!(runtime.updated(&id).unwrap().cpu_quota, 200_000);
}
