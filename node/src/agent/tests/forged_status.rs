//! Attacks by a client that may write `pods/status` in one namespace.

use super::eviction::{exceed_size_limit, start_under_disk_pressure};
use super::*;

fn ended(name: &str, id: &str) -> Value {
    json!({"name": name, "restartCount": 7, "containerID": format!("fake://{id}"), "state": {"terminated": {}}})
}

#[tokio::test(start_paused = true)]
async fn a_forged_container_name_removes_no_files_of_the_host() {
    let (host, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    std::fs::create_dir(host.path().join("7")).unwrap();
    pod["status"] = json!({"phase": "Succeeded", "containerStatuses": [ended(host.path().to_str().unwrap(), "x")]});
    run_containers(&runtime, "p", &["c"], "exit:0").await;
    let _agent = start_under_disk_pressure(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| !has_container(&runtime, 0)).await;
    assert!(host.path().join("7").exists());
}

#[tokio::test(start_paused = true)]
async fn a_forged_container_id_removes_no_container_of_another_pod() {
    let mut removed = Vec::new();
    for phase in ["Running", "Succeeded"] {
        let (runtime, mut forged, mut victim) = (FaultyRuntime::new(), pod("p"), pod("victim"));
        // A critical pod is not evicted.
        victim["spec"]["priority"] = json!(2_000_000_000);
        run_containers(&runtime, "victim", &["c"], "web").await;
        let id = runtime.inner.list_containers(None).await.unwrap().remove(0).id;
        run_containers(&runtime, "p", &["c"], "exit:0").await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        forged["spec"]["restartPolicy"] = json!("Never");
        forged["status"] = json!({"phase": phase, "containerStatuses": vec![ended("c", &id); 3]});
        let api = FakeApi::new([("nodes", node()), ("pods", victim), ("pods", forged)]);
        let _agent = match phase {
            "Running" => start_real_node(&api, &runtime).await,
            _ => start_under_disk_pressure(&api, &runtime).await,
        };
        tokio::time::sleep(Duration::from_secs(30)).await;
        removed.extend(runtime.inner.container_status(&id).await.is_err().then_some(phase));
    }
    assert!(removed.is_empty(), "{removed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_new_pod_with_forged_container_statuses_does_not_bypass_admission() {
    let api = FakeApi::new([("nodes", node())]);
    let _agent = start_real_node(&api, &FaultyRuntime::new()).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    for (name, start_times) in [("p", &[None][..]), ("undecodable-at-first", &[Some("9999-12-31T23:59:59Z"), None])] {
        let (mut pod, path) = (pod(name), format!("/pods/{name}/status"));
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "9000"}});
        pod["status"]["containerStatuses"] = json!([{"name": "c", "resources": {"requests": {"cpu": "1m"}}}]);
        for time in start_times {
            pod["status"]["startTime"] = json!(time);
            api.change("pods", pod.clone());
        }
        let status = api.until(|write| write.path.ends_with(&path).then(|| write.body["status"].clone())).await;
        assert_eq!(status["reason"], "OutOfcpu", "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_a_forged_final_phase_is_evicted_during_its_grace_period() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["terminationGracePeriodSeconds"] = json!(1_000_000);
    pod["status"] = json!({"phase": "Failed", "containerStatuses": [{"name": "c"}]});
    run_containers(&runtime, "p", &["c"], "web").await;
    // Only the first stop, which has the whole grace period, does not end.
    runtime.inject("stop_container", Fault::Hangs);
    let _agent = start_under_disk_pressure(&FakeApi::new([("nodes", node()), ("pods", pod)]), &runtime).await;
    until(|| runtime.was_called("stop_container")).await;
    runtime.inject("stop_container", Fault::Takes(Duration::ZERO));
    until(|| !has_container(&runtime, 0)).await;
}

fn limited_pod() -> Value {
    let mut pod = pod("p");
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["volumes"] = json!([{"name": "e", "emptyDir": {"sizeLimit": "64Ki"}}]);
    pod
}

/// Starts a pod with a limited emptyDir. After its first pull, which has the fault, the pod is `Failed` for some time.
async fn fail_briefly(
    runtime: &FaultyRuntime,
    fault: Fault,
    seconds: u64,
) -> (FakeApi, (tempfile::TempDir, Supervisor)) {
    let mut pod = limited_pod();
    runtime.inject("pull_image", fault);
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let agent = start_real_node(&api, runtime).await;
    until(|| runtime.was_called("pull_image")).await;
    for phase in ["Failed", "Pending"] {
        pod["status"]["phase"] = json!(phase);
        api.change("pods", pod.clone());
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
    (api, agent)
}

#[tokio::test(start_paused = true)]
async fn a_final_phase_that_the_worker_misses_does_not_end_the_storage_limits() {
    let runtime = FaultyRuntime::new();
    let (api, (folder, _supervisor)) = fail_briefly(&runtime, Fault::Takes(Duration::from_secs(60)), 15).await;
    until(|| runtime.was_called("start_container")).await;
    exceed_size_limit(folder.path());
    until(|| api.writes().iter().any(|write| write.body["reason"] == "Evicted")).await;
}

#[tokio::test(start_paused = true)]
async fn a_reverted_final_phase_does_not_reset_the_back_off_of_pulls() {
    let runtime = FaultyRuntime::new();
    let _agent = fail_briefly(&runtime, Fault::Fails, 1).await;
    assert!(!runtime.was_called("create_container"));
}

#[tokio::test(start_paused = true)]
async fn reverted_final_phases_of_a_deleted_pod_do_not_cancel_the_measurement_of_its_storage() {
    let (runtime, mut pod) = (FaultyRuntime::new(), limited_pod());
    runtime.inject("stop_container", Fault::Takes(Duration::from_secs(10)));
    runtime.inject("writable_layer", Fault::Takes(Duration::from_secs(3)));
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let (folder, _supervisor) = start_real_node(&api, &runtime).await;
    until(|| runtime.was_called("start_container")).await;
    exceed_size_limit(folder.path());
    pod["metadata"]["deletionTimestamp"] = json!("2099-01-01T00:00:00Z");
    for round in 0..120 {
        // Each shorter grace period interrupts the stop, until the pod is evicted.
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(1_000_000 - round);
        pod["status"]["phase"] = json!(["Failed", "Running"][round % 2]);
        api.change("pods", pod.clone());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(!has_container(&runtime, 0));
}
