//! Stopping and removal of deleted pods.

use super::*;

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

#[tokio::test(start_paused = true)]
async fn no_container_starts_after_a_forced_deletion() {
    for (slow, next) in [("image_status", "create_container"), ("create_container", "start_container")] {
        let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
        pod["spec"]["enableServiceLinks"] = json!(false);
        runtime.inject(slow, Fault::Takes(Duration::from_secs(5)));
        runtime.inner.pull_image("web:1", None).await.unwrap();
        pod["spec"]["containers"][0]["image"] = json!("web:1");
        let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
        let _node = start_real_node(&api, &runtime).await;
        until(|| runtime.was_called("run_pod_sandbox") && runtime.was_called(slow)).await;
        api.remove("pods", pod);
        until(|| runtime.was_called("remove_pod_sandbox")).await;
        assert!(!runtime.was_called(next), "{next}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_deletion_does_not_wait_for_the_environment_of_a_container() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["enableServiceLinks"] = json!(false);
    let second = json!({"name": "second", "image": "web", "envFrom": [{"configMapRef": {"name": "slow"}}]});
    pod["spec"]["containers"].as_array_mut().unwrap().push(second);
    runtime.inject("start_container", Fault::Takes(Duration::from_secs(1)));
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let _node = start_real_node(&api, &runtime).await;
    until(|| runtime.was_called("start_container")).await;
    api.hang();
    runtime.forget_calls();
    until(|| runtime.was_called("image_status")).await;
    api.remove("pods", pod);
    assert!(time_until_end(&runtime, "c").await < crate::api_request::API_MAX / 2);
}

#[tokio::test(start_paused = true)]
async fn a_pre_stop_hook_is_repeated_only_if_it_failed_together_with_the_stop() {
    for has_hook_failed in [true, false] {
        let (runtime, mut pod) = (FaultyRuntime::new(), pod_with_hook());
        delete(&mut pod);
        run_containers(&runtime, "p", &["hook"], "web").await;
        runtime.inject("stop_container", Fault::Fails);
        if has_hook_failed {
            runtime.inject("exec_sync", Fault::Fails);
        }
        let _node = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
        let began = tokio::time::Instant::now();
        while !runtime.was_called("stop_container") {
            assert!(began.elapsed() < Duration::from_secs(600), "the container was not stopped");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        runtime.forget_calls();
        time_until_end(&runtime, "hook").await;
        assert_eq!(runtime.was_called("exec_sync"), has_hook_failed);
    }
}

#[tokio::test(start_paused = true)]
async fn no_sandbox_is_created_with_a_bandwidth_that_prevents_its_removal() {
    let invalid = ["", "1", "999", "2P", "-1M", " 1M", "10Mbps", "1e-2000000000"].map(|text| (text, false));
    for (text, is_valid) in invalid.into_iter().chain(["1k", "1.5M", "10Gi", "1e6", "1P"].map(|text| (text, true))) {
        for direction in ["ingress", "egress"] {
            let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
            pod["metadata"]["annotations"][format!("kubernetes.io/{direction}-bandwidth")] = json!(text);
            let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
            let _node = start_real_node(&api, &runtime).await;
            let has_failed = || api.writes().iter().any(|write| write.body["reason"] == "FailedCreatePodSandBox");
            until(|| has_failed() || runtime.was_called("run_pod_sandbox")).await;
            assert_eq!(runtime.was_called("run_pod_sandbox"), is_valid, "{direction} {text:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_pods_wait_while_their_namespace_has_many_unfinished_removals() {
    let (runtime, api) = (FaultyRuntime::new(), FakeApi::new([("nodes", node())]));
    let sandboxes = |uid| runtime.inner.list_pod_sandboxes(uid).now_or_never().unwrap().unwrap().len();
    runtime.inject("stop_pod_sandbox", Fault::KeepsFailing);
    let _node = start_real_node(&api, &runtime).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    for pod in (0..80).map(|number| pod(&format!("p{number}"))) {
        api.change("pods", pod.clone());
        tokio::time::sleep(Duration::from_secs(1)).await;
        api.remove("pods", pod);
    }
    assert_eq!(sandboxes(None), 64);

    let [waiting, mut foreign, mut critical] = ["waiting", "foreign", "critical"].map(pod);
    foreign["metadata"]["namespace"] = json!("b");
    critical["spec"]["priority"] = json!(2_000_000_000);
    [waiting, foreign, critical].into_iter().for_each(|pod| api.change("pods", pod));
    until(|| sandboxes(Some("foreign")) + sandboxes(Some("critical")) == 2).await;
    assert_eq!(sandboxes(Some("waiting")), 0);
    runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::ZERO));
    until(|| sandboxes(Some("waiting")) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_crashed_sandbox_of_a_deleted_pod_is_stopped_before_its_removal() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    delete(&mut pod);
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inner.crash_sandbox(&runtime.inner.list_pod_sandboxes(None).await.unwrap()[0].id);
    let _node = start_real_node(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.was_called("remove_pod_sandbox")).await;
    assert!(runtime.was_called("stop_pod_sandbox"));
}
