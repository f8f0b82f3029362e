//! Resizes of pod-level resources.

use super::*;

fn limited_pod(wanted_cpu: &str, reported_cpu: &str) -> Value {
    let mut pod = pod("p");
    pod["spec"]["resources"] = json!({"limits": {"cpu": wanted_cpu}});
    pod["status"]["resources"] = json!({"limits": {"cpu": reported_cpu}});
    pod
}

#[tokio::test(start_paused = true)]
async fn a_raised_pod_level_limit_is_reported_although_the_resize_does_not_finish() {
    for fault in [Fault::KeepsFailing, Fault::Hangs] {
        let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let (api, supervisor) = (FakeApi::new([("pods", limited_pod("1", "1"))]), Supervisor::new());
        let options = Options { real: None, ..options(folder.path()).0 };
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| api.writes().iter().any(|write| write.body["status"]["phase"] == "Running")).await;
        runtime.inject("update_container_resources", fault);
        api.change("pods", limited_pod("2", "1"));
        until(|| runtime.was_called("update_container_resources")).await;
        let is_raised = |write: &Write| write.body["status"]["resources"]["limits"]["cpu"] == "2";
        assert!(api.writes().iter().any(is_raised), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reported_limit_of_an_unfinished_resize_is_applied_after_a_restart_of_the_agent() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), limited_pod("2", "2"));
    pod["status"]["conditions"] = json!([{"type": "PodResizeInProgress", "status": "True"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let id = runtime.inner.list_containers(Some("p")).await.unwrap().remove(0).id;
    let (api, supervisor) = (FakeApi::new([("pods", pod)]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.updated(&id).is_some_and(|update| update.cpu_quota == 200_000)).await;
}
