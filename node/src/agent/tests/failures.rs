//! Failures of the agent, the runtime and the API server.

use super::*;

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
async fn managed_fields_that_cannot_be_decoded_do_not_prevent_the_deletion_of_a_pod() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["metadata"]["managedFields"] = json!([{"time": "9999-12-31T23:59:59Z"}]);
    delete(&mut pod);
    run_containers(&runtime, "p", &["c"], "web").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    api.respond_at("/pods/p/status", pod);
    let _node = start_real_node(&api, &runtime).await;
    until(|| api.writes().iter().any(|write| write.body["gracePeriodSeconds"] == 0)).await;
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
