//! Readiness of pods that are being stopped, or whose worker waits for something else.

use super::*;

/// A deleted pod whose containers `a` and `b` are ready and have long hooks. The probes of `a` fail.
async fn draining_pod() -> (FaultyRuntime, Value) {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let fails = json!({"exec": {"command": ["false"]}});
    let drain = json!({"preStop": {"sleep": {"seconds": 300}}});
    pod["spec"]["containers"] = json!([
        {"name": "a", "image": "web", "lifecycle": drain, "readinessProbe": fails, "livenessProbe": fails},
        {"name": "b", "image": "web", "lifecycle": drain},
    ]);
    run_containers(&runtime, "p", &["a", "b"], "web").await;
    let containers = runtime.inner.list_containers(None).await.unwrap();
    let ready = |one: &node_cri::ContainerStatus| json!({"name": one.name, "containerID": format!("fake://{}", one.id), "ready": true});
    pod["status"]["containerStatuses"] = containers.iter().map(ready).collect();
    delete(&mut pod);
    (runtime, pod)
}

#[tokio::test(start_paused = true)]
async fn a_terminating_pod_is_reported_as_not_ready_when_its_readiness_probe_fails() {
    let (runtime, pod) = draining_pod().await;
    let (api, began) = (FakeApi::new([("nodes", node()), ("pods", pod)]), tokio::time::Instant::now());
    let _node = start_real_node(&api, &runtime).await;
    let write = api.until(|write| write.path.ends_with("/pods/p/status").then(|| write.clone())).await;
    let statuses = &write.body["status"]["containerStatuses"];
    assert_eq!([&statuses[0]["ready"], &statuses[1]["ready"]], [false, true], "{write:?}");
    assert_eq!(condition(&write, "Ready").unwrap()["status"], "False");
    assert_eq!(write.body["metadata"]["resourceVersion"], "1", "a late patch cannot overwrite a newer status");
    assert!(began.elapsed() >= Duration::from_secs(20), "three probes have failed");
    assert!(time_until_end(&runtime, "a").await > Duration::from_secs(200), "the hook goes on");
    assert!(api.writes().iter().all(|write| !write.body.to_string().contains("Liveness")));
}

/// Calls `force` while a patch of the pod's readiness gets no response. Returns the time until the container `a` ends.
async fn time_of_forced_deletion(force: impl FnOnce(&FakeApi, Value)) -> Duration {
    let (runtime, pod) = draining_pod().await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    api.hang_at("/pods/p/status");
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| write.path.ends_with("/pods/p/status").then_some(())).await;
    force(&api, pod);
    time_until_end(&runtime, "a").await
}

#[tokio::test(start_paused = true)]
async fn a_slow_patch_of_the_readiness_does_not_delay_a_forced_deletion() {
    let removed = time_of_forced_deletion(|api, pod| api.remove("pods", pod)).await;
    // A finalizer keeps this pod in the API.
    let shortened = time_of_forced_deletion(|api, mut pod| {
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(0);
        api.change("pods", pod);
    });
    let times = [removed, shortened.await];
    assert!(times.iter().all(|time| time.as_secs() < 5), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_patch_of_the_status_does_not_delay_a_forced_deletion() {
    let (runtime, api) = (FaultyRuntime::new(), FakeApi::new([("nodes", node()), ("pods", pod("p"))]));
    run_containers(&runtime, "p", &["c"], "web").await;
    api.hang_at("/pods/p/status");
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| write.path.ends_with("/pods/p/status").then_some(())).await;
    api.remove("pods", pod("p"));
    assert!(time_until_end(&runtime, "c").await < Duration::from_secs(5));
}

/// Starts an agent with the pod. Returns the first status in which the pod is not ready, and the time until it was written.
async fn first_unready_status(runtime: &FaultyRuntime, mut pod: Value) -> (Value, Duration) {
    pod["spec"]["terminationGracePeriodSeconds"] = json!(600);
    let (api, began) = (FakeApi::new([("nodes", node()), ("pods", pod)]), tokio::time::Instant::now());
    let _node = start_real_node(&api, runtime).await;
    let is_unready = |write: &Write| {
        write.path.ends_with("/pods/p/status") && condition(write, "Ready").is_some_and(|it| it["status"] == "False")
    };
    let status = api.until(|write| is_unready(write).then(|| write.body["status"].clone())).await;
    (status, began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_container_that_is_stopped_after_its_liveness_probe_does_not_stay_ready() {
    let (runtime, mut hanging) = draining_pod().await;
    hanging["metadata"] = pod("p")["metadata"].clone();
    hanging["spec"]["containers"][0]["livenessProbe"]["failureThreshold"] = json!(1);
    let (_, time) = first_unready_status(&runtime, hanging).await;
    assert!(time.as_secs() < 100, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_app_is_reported_while_its_sidecar_is_stopped() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let drain = json!({"preStop": {"sleep": {"seconds": 300}}});
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["initContainers"] =
        json!([{"name": "s", "image": "web", "restartPolicy": "Always", "lifecycle": drain}]);
    pod["status"]["containerStatuses"] = json!([{"name": "c", "ready": true, "state": {"running": {}}}]);
    run_containers(&runtime, "p", &["s", "c"], "web").await;
    let containers = runtime.inner.list_containers(None).await.unwrap();
    runtime.inner.crash(&containers.iter().find(|one| one.name == "c").unwrap().id, 0);
    let (status, time) = first_unready_status(&runtime, pod).await;
    assert!(time.as_secs() < 100, "{time:?}");
    assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["exitCode"], 0);
    assert_eq!(status["phase"], Value::Null, "the pod ends after its sidecar");
}

#[tokio::test(start_paused = true)]
async fn a_failed_readiness_probe_is_reported_while_the_image_of_a_debugger_is_pulled() {
    let (runtime, mut debugged) = draining_pod().await;
    debugged["metadata"] = pod("p")["metadata"].clone();
    debugged["spec"]["containers"][0]["livenessProbe"] = Value::Null;
    debugged["spec"]["ephemeralContainers"] = json!([{"name": "debug", "image": "large", "imagePullPolicy": "Always"}]);
    runtime.inject("pull_image", Fault::Takes(Duration::from_secs(200)));
    let (_, time) = first_unready_status(&runtime, debugged).await;
    assert!((20..100).contains(&time.as_secs()), "{time:?}");
}
