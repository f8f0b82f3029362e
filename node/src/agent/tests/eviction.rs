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

fn create_empty_dir(root: &std::path::Path) -> std::path::PathBuf {
    let path = crate::volumes::volume_folder(root, "p", "empty-dir", "e");
    std::fs::create_dir_all(&path).unwrap();
    path
}

/// Runs the pod on a node whose memory becomes short after a minute. Returns the time from the event with this reason until the
/// end of the container `c`.
async fn time_until_eviction(runtime: FaultyRuntime, mut pod: Value, reason: &str) -> Duration {
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["status"] = json!({"containerStatuses": [{"name": "c"}]});
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let (mut options, mut real) = options(folder.path());
    let config = "cgroupsPerQOS: false\nevictionHard: {}\n\
        evictionSoft: {memory.available: 1Ei}\nevictionSoftGracePeriod: {memory.available: 1m}";
    real.kubelet = kubelet_config(config).unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| api.writes().iter().any(|write| write.body["reason"] == reason)).await;
    time_until_end(&runtime, "c").await
}

#[tokio::test(start_paused = true)]
async fn an_eviction_does_not_wait_for_hooks_and_grace_periods() {
    let with_hook = |kind: &str| {
        let mut pod = pod("p");
        pod["spec"]["containers"][0]["lifecycle"] = json!({kind: {"sleep": {"seconds": 500}}});
        pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
        pod
    };
    let mut times = vec![time_until_eviction(FaultyRuntime::new(), with_hook("postStart"), "Started").await];
    let mut deleted = with_hook("preStop");
    delete(&mut deleted);
    // A container with another image is replaced.
    for (stopping, image) in [(with_hook("preStop"), "old"), (deleted, "web")] {
        let runtime = FaultyRuntime::new();
        run_containers(&runtime, "p", &["c"], image).await;
        times.push(time_until_eviction(runtime, stopping, "Killing").await);
    }
    assert!(times.iter().all(|time| time.as_secs() < 120), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn an_eviction_that_has_interrupted_a_stop_does_not_wait_for_removals() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let slow = json!({"name": "c", "image": "web", "lifecycle": {"preStop": {"sleep": {"seconds": 500}}}});
    pod["spec"]["containers"] = json!([slow, {"name": "d", "image": "old"}]);
    pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
    run_containers(&runtime, "p", &["c", "d", "d", "d"], "old").await;
    for old in
        runtime.inner.list_containers(None).await.unwrap().iter().filter(|one| one.name == "d" && one.attempt < 2)
    {
        runtime.inner.stop_container(&old.id, Duration::ZERO).await.unwrap();
    }
    runtime.inject("remove_container", Fault::Takes(Duration::from_secs(200)));
    let time = time_until_eviction(runtime, pod, "Killing").await;
    assert!(time < Duration::from_secs(120), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_after_an_eviction_has_interrupted_a_stop() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let slow = json!({"name": "c", "image": "web", "lifecycle": {"preStop": {"sleep": {"seconds": 500}}}});
    pod["spec"]["containers"] = json!([slow, {"name": "d", "image": "web"}]);
    pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
    run_containers(&runtime, "p", &["c"], "old").await;
    time_until_eviction(runtime.clone(), pod, "Killing").await;
    assert!(!runtime.was_called("create_container"));
}

#[tokio::test(start_paused = true)]
async fn a_shim_that_hangs_does_not_lengthen_the_pause_between_disk_statistics() {
    let (folder, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("writable_layer", Fault::Hangs);
    let api = FakeApi::new([("nodes", node()), ("pods", pod("p"))]);
    let (mut options, mut real) = options(folder.path());
    real.kubelet = kubelet_config("cgroupsPerQOS: false\nevictionHard: {}").unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("writable_layer")).await;
    runtime.forget_calls();
    let next = tokio::time::timeout(Duration::from_secs(4 * 60), until(|| runtime.was_called("writable_layer")));
    next.await.expect("2 minutes for the shim and a pause of 1 minute");
}

#[tokio::test(start_paused = true)]
async fn disk_usage_includes_containers_that_are_not_in_the_status() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    run_containers(&runtime, "p", &["c"], "web").await;
    run_containers(&runtime, "other", &["d"], "web").await;
    let (options, real) = options(folder.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let pod: Pod = serde_json::from_value(pod("p")).unwrap();
    let runtime: Arc<dyn Runtime> = Arc::new(runtime);
    let (usage, _) = setup.measure_pod(&pod, &runtime).await;
    assert_eq!(Vec::from_iter(usage.layers.into_keys()), ["c"]);
}

#[tokio::test(start_paused = true)]
async fn disk_usage_includes_previous_containers_and_sandboxes() {
    let (folder, mut runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    (runtime.layer_bytes, runtime.sandboxes_folder) = (1000, Some(folder.path().to_owned()));
    let old = runtime.inner.run_pod_sandbox(&SandboxConfig { uid: "p".into(), attempt: 7, ..Default::default() }).await;
    let old = folder.path().join(old.unwrap());
    std::fs::create_dir(&old).unwrap();
    std::fs::write(old.join("resolv.conf"), vec![1; 1 << 20]).unwrap();
    run_containers(&runtime, "p", &["c", "c"], "web").await;
    let (options, real) = options(folder.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let pod: Pod = serde_json::from_value(pod("p")).unwrap();
    let (usage, _) = setup.measure_pod(&pod, &(Arc::new(runtime) as Arc<dyn Runtime>)).await;
    assert_eq!((usage.files >> 20, usage.disk_bytes(&pod) - usage.files, usage.layers["c"]), (1, 2000, 1000));
}

#[tokio::test(start_paused = true)]
async fn an_eviction_does_not_wait_for_the_remaining_image_volumes() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let names: Vec<String> = (0..30).map(|number| format!("v{number}")).collect();
    let volumes: Value = names.iter().map(|name| json!({"name": name, "image": {"reference": "web"}})).collect();
    let mounts: Value = names.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    pod["spec"]["volumes"] = volumes;
    pod["spec"]["containers"] =
        json!([{"name": "c", "image": "web"}, {"name": "d", "image": "web", "volumeMounts": mounts}]);
    runtime.inject("mount_image", Fault::Takes(Duration::from_secs(10)));
    let time = time_until_eviction(runtime, pod, "Started").await;
    assert!(time.as_secs() < 120, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn an_eviction_frees_empty_dirs_while_image_volumes_are_unmounted() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {}}, {"name": "i", "image": {"reference": "web"}}]);
    pod["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c", "containerID": "fake://c"}]});
    let empty_dir = create_empty_dir(folder.path());
    std::fs::create_dir_all(crate::volumes::volume_folder(folder.path(), "p", "image", "i")).unwrap();
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("unmount_image", Fault::Hangs);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    let (mut options, mut real) = options(folder.path());
    let config = "cgroupsPerQOS: false\nevictionHard: {}\n\
        evictionSoft: {memory.available: 1Ei}\nevictionSoftGracePeriod: {memory.available: 1m}";
    real.kubelet = kubelet_config(config).unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("unmount_image") && !empty_dir.exists()).await;
}

#[tokio::test(start_paused = true)]
async fn storage_limits_apply_during_hooks_and_grace_periods() {
    let mut times = Vec::new();
    // A container with another image is replaced.
    for (hook, image, is_deleted) in
        [("postStart", None, false), ("preStop", Some("old"), false), ("preStop", Some("web"), true)]
    {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["containers"][0]["lifecycle"] = json!({hook: {"sleep": {"seconds": 500}}});
        pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
        pod["spec"]["enableServiceLinks"] = json!(false);
        pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {"sizeLimit": "64Ki"}}]);
        pod["status"] = json!({"containerStatuses": [{"name": "c"}]});
        if is_deleted {
            delete(&mut pod);
        }
        if let Some(image) = image {
            run_containers(&runtime, "p", &["c"], image).await;
        }
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
        let options = options(folder.path()).0;
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        let reason = if image.is_some() { "Killing" } else { "Started" };
        until(|| api.writes().iter().any(|write| write.body["reason"] == reason)).await;

        exceed_size_limit(folder.path());
        let time = tokio::time::timeout(Duration::from_secs(60), time_until_end(&runtime, "c")).await;
        if time.is_ok() {
            until(|| api.writes().iter().any(|write| write.body["reason"] == "Evicted")).await;
        }
        if time.is_ok() && !is_deleted {
            until(|| api.writes().iter().any(|write| write.body["status"]["reason"] == "Evicted")).await;
            assert!(api.writes().iter().all(|write| condition(write, "DisruptionTarget").is_none()));
        }
        times.push(time.ok());
    }
    assert!(times.iter().all(Option::is_some), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn storage_limits_apply_between_containers_but_not_after_the_last_one() {
    for (ended, phase, reason) in [(&["i"][..], "Failed", Some("Evicted")), (&["i", "c"], "Succeeded", None)] {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["initContainers"] = json!([{"name": "i", "image": "web"}]);
        pod["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "missing"}}]);
        pod["spec"]["restartPolicy"] = json!("Never");
        pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {"sizeLimit": "64Ki"}}]);
        pod["status"] = json!({"containerStatuses": [{"name": "c"}]});
        run_containers(&runtime, "p", ended, "web").await;
        for container in runtime.inner.list_containers(Some("p")).await.unwrap() {
            runtime.inner.crash(&container.id, 0);
        }
        exceed_size_limit(folder.path());
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
        start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
        let status = final_status(&api).await;
        assert_eq!((status["phase"].as_str(), status["reason"].as_str()), (Some(phase), reason));
        assert_eq!(api.writes().iter().any(|write| write.body["reason"] == "Evicted"), reason.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_has_succeeded_keeps_its_result_if_it_is_evicted_while_its_sidecars_stop() {
    for (exit_code, phase, reason) in [(0, "Succeeded", None), (1, "Failed", Some("Evicted"))] {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        let hook = json!({"preStop": {"sleep": {"seconds": 5000}}});
        pod["spec"]["initContainers"] =
            json!([{"name": "s", "image": "web", "restartPolicy": "Always", "lifecycle": hook}]);
        pod["spec"]["restartPolicy"] = json!("Never");
        pod["spec"]["terminationGracePeriodSeconds"] = json!(6000);
        pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {"sizeLimit": "64Ki"}}]);
        pod["status"] = json!({"containerStatuses": [{"name": "c"}]});
        run_containers(&runtime, "p", &["s", "c"], "web").await;
        let containers = runtime.inner.list_containers(Some("p")).await.unwrap();
        runtime.inner.crash(&containers.iter().find(|one| one.name == "c").unwrap().id, exit_code);
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
        start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
        until(|| api.writes().iter().any(|write| write.body["reason"] == "Killing")).await;

        exceed_size_limit(folder.path());
        let status = final_status(&api).await;
        assert_eq!((status["phase"].as_str(), status["reason"].as_str()), (Some(phase), reason));
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_frees_empty_dirs_although_containers_cannot_be_removed() {
    for fault in [Fault::KeepsFailing, Fault::Hangs] {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {}}]);
        pod["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c", "containerID": "fake://c"}]});
        let empty_dir = create_empty_dir(folder.path());
        run_containers(&runtime, "p", &["c"], "web").await;
        runtime.inject("remove_container", fault);
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
        let (mut options, mut real) = options(folder.path());
        real.kubelet = kubelet_config("cgroupsPerQOS: false\nevictionHard: {nodefs.available: 1Ei}").unwrap().into();
        options.real = Some(real);
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| runtime.was_called("remove_container") && !empty_dir.exists()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_frees_its_empty_dirs_although_its_sandbox_cannot_be_removed() {
    for (is_forced, fault) in [(false, Fault::KeepsFailing), (true, Fault::KeepsFailing), (false, Fault::Hangs)] {
        let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {}}]);
        pod["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c", "containerID": "fake://c"}]});
        delete(&mut pod);
        let empty_dir = create_empty_dir(folder.path());
        run_containers(&runtime, "p", &["c"], "web").await;
        runtime.inject("remove_pod_sandbox", fault);
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
        let (mut options, mut real) = options(folder.path());
        let thresholds = if is_forced { "{}" } else { "{nodefs.available: 1Ei}" };
        real.kubelet = kubelet_config(&format!("cgroupsPerQOS: false\nevictionHard: {thresholds}")).unwrap().into();
        options.real = Some(real);
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| runtime.was_called("remove_pod_sandbox")).await;
        if is_forced {
            api.remove("pods", pod);
        }
        until(|| !empty_dir.exists()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn disk_pressure_removes_the_containers_of_pods_that_have_ended() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["status"] = json!({"phase": "Succeeded", "containerStatuses": [{"name": "c"}]});
    run_containers(&runtime, "p", &["c"], "exit:0").await;
    let _agent = start_under_disk_pressure(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.inner.list_containers(None).now_or_never().unwrap().unwrap().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn no_pod_is_evicted_while_ended_pods_remove_their_containers() {
    let (runtime, mut ended, mut running) = (FaultyRuntime::new(), pod("ended"), pod("p"));
    running["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c"}]});
    ended["status"] = json!({"phase": "Succeeded", "containerStatuses": [{"name": "c"}]});
    run_containers(&runtime, "ended", &["c"], "exit:0").await;
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("remove_container", Fault::Takes(Duration::from_secs(20)));
    let api = FakeApi::new([("nodes", node()), ("pods", ended), ("pods", running)]);
    let _agent = start_under_disk_pressure(&api, &runtime).await;
    let is_evicted = |write: &Write| write.body["message"].as_str().is_some_and(|text| text.contains("was low on"));
    until(|| api.writes().iter().any(is_evicted)).await;
    assert_eq!(runtime.inner.list_containers(Some("ended")).await.unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_hangs_delays_only_the_first_eviction() {
    let (runtime, mut ended) = (FaultyRuntime::new(), pod("ended"));
    ended["status"] = json!({"phase": "Succeeded", "containerStatuses": [{"name": "c"}]});
    let [mut first, mut second] = ["a", "b"].map(pod);
    for running in [&mut first, &mut second] {
        running["status"] = json!({"phase": "Running", "containerStatuses": [{"name": "c"}]});
    }
    for (uid, image) in [("ended", "exit:0"), ("a", "web"), ("b", "web")] {
        run_containers(&runtime, uid, &["c"], image).await;
    }
    runtime.inject("remove_container", Fault::Hangs);
    let api = FakeApi::new([("nodes", node()), ("pods", ended), ("pods", first), ("pods", second)]);
    let _agent = start_under_disk_pressure(&api, &runtime).await;
    let is_running = |uid| {
        runtime.inner.list_containers(Some(uid)).now_or_never().unwrap().unwrap()[0].state == ContainerState::Running
    };
    until(|| !is_running("a") || !is_running("b")).await;
    let evicted_at = tokio::time::Instant::now();
    until(|| !is_running("a") && !is_running("b")).await;
    // The removal of the first evicted pod hangs too, which takes 30 s.
    assert!(evicted_at.elapsed() < Duration::from_secs(45), "{:?}", evicted_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_failed_pod_stays_initialized_after_the_removal_of_its_containers() {
    let mut pod = pod("p");
    pod["spec"]["initContainers"] = json!([{"name": "i", "image": "exit:0"}]);
    pod["status"] = json!({"phase": "Failed", "containerStatuses": [{"name": "c"}], "conditions": [{"type": "Initialized", "status": "True"}]});
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _agent = start_real_node(&api, &FaultyRuntime::new()).await;
    let write = api.until(|write| write.path.ends_with("/pods/p/status").then(|| write.clone())).await;
    assert!(condition(&write, "Initialized").is_none_or(|one| one["status"] == "True"), "{write:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_namespace_loses_the_containers_of_its_oldest_finished_pod_first() {
    let runtime = FaultyRuntime::new();
    let finished = |name: &str, namespace: &str, year: u32| {
        let mut pod = pod(name);
        pod["metadata"]["namespace"] = json!(namespace);
        let state = json!({"terminated": {"finishedAt": format!("{year}-01-01T00:00:00Z")}});
        pod["status"] = json!({"phase": "Succeeded", "containerStatuses": [{"name": "c", "state": state}]});
        ("pods", pod)
    };
    for name in ["foreign", "cleared", "old", "new"] {
        run_containers(&runtime, name, &["c"], "exit:0").await;
    }
    let api = FakeApi::new([
        ("nodes", node()),
        finished("foreign", "b", 2020),
        finished("cleared", "a", 2021),
        finished("old", "a", 2022),
        finished("new", "a", 2023),
    ]);
    let _agent = start_real_node(&api, &runtime).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let cleared = runtime.inner.list_containers(Some("cleared")).await.unwrap().remove(0);
    runtime.inner.remove_container(&cleared.id).await.unwrap();
    api.change("pods", finished("cleared", "a", 2021).1);
    tokio::time::sleep(Duration::from_secs(30)).await;
    runtime.inject("create_container", Fault::NamespaceFull);
    for mut pod in ["p", "q"].map(pod) {
        pod["spec"]["enableServiceLinks"] = json!(false);
        api.change("pods", pod);
    }
    for (seconds, wanted) in [(3, [1, 0, 1]), (60, [1, 0, 0])] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let count = |uid| runtime.inner.list_containers(Some(uid)).now_or_never().unwrap().unwrap().len();
        assert_eq!(["foreign", "old", "new"].map(count), wanted);
    }
}

pub(super) async fn start_under_disk_pressure(
    api: &FakeApi,
    runtime: &FaultyRuntime,
) -> (tempfile::TempDir, Supervisor) {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let (mut options, mut real) = options(folder.path());
    // No disk has that much space.
    real.kubelet = kubelet_config("cgroupsPerQOS: false\nevictionHard: {nodefs.available: 1Ei}").unwrap().into();
    options.real = Some(real);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    (folder, supervisor)
}

/// Writes 1 MiB to the emptyDir `e` of the pod `p`.
pub(super) fn exceed_size_limit(folder: &std::path::Path) {
    let empty_dir = crate::volumes::volume_folder(folder, "p", "empty-dir", "e");
    std::fs::create_dir_all(&empty_dir).unwrap();
    std::fs::write(empty_dir.join("file"), vec![1; 1 << 20]).unwrap();
}

/// Waits for the status with which a pod ends.
async fn final_status(api: &FakeApi) -> serde_json::Value {
    let is_final = |write: &Write| matches!(write.body["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    until(|| api.writes().iter().any(is_final)).await;
    let write = api.writes().into_iter().find(is_final).unwrap();
    write.body["status"].clone()
}

#[tokio::test(start_paused = true)]
async fn an_orphan_frees_its_empty_dirs_although_its_sandbox_cannot_be_removed() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let empty_dir = create_empty_dir(folder.path());
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("remove_pod_sandbox", Fault::Hangs);
    let (api, supervisor) = (FakeApi::new([("nodes", node())]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime.clone()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    until(|| !empty_dir.exists()).await;
}
