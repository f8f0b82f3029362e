//! Admission of pods beside others.

use super::*;

#[tokio::test]
async fn admission_does_not_read_the_containers_of_other_pods() {
    let root = tempfile::tempdir().unwrap();
    let shared = Arc::new(orphans::tests::shared(root.path(), &FaultyRuntime::new()));
    let pods = Pods::new(Arc::clone(&shared), None, Supervisor::new());
    for resource in ["cpu", "ephemeral-storage", "hugepages-2Mi"] {
        let requesting = |name: &str, amount: &str| -> Arc<Pod> {
            let mut pod = pod(name);
            pod["spec"]["containers"][0]["resources"] = json!({"requests": {resource: amount}});
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        shared.roster.add(requesting("old", "2"), Arc::default());
        shared.roster.replace_pod(requesting("old", "3"));
        let message = pods.rejection("new", &requesting("new", "1P")).unwrap().message;
        assert!(message.contains("used: 2"), "{message}");
    }
}

/// Starts an agent with the pod `new`, which requests 20 of 32 CPUs, and an older pod. Returns the phase of `new`.
async fn phase_beside(name: &str, cpu: &str, status: Value) -> Value {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pods = [(name, "2026-01-01T00:00:00Z", cpu, status), ("new", "2026-01-02T00:00:00Z", "20", json!({}))];
    // The API server lists pods in the order of their names.
    pods.sort_by_key(|one| one.0);
    let pods = pods.map(|(name, created, cpu, status)| {
        let mut pod = pod(name);
        pod["metadata"]["creationTimestamp"] = json!(created);
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        pod["status"] = status;
        ("pods", pod)
    });
    let (api, supervisor) = (FakeApi::new(pods), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let is_new = |write: &&Write| write.path.ends_with("/pods/new/status");
    api.until(|write| is_new(&write).then(|| write.body["status"]["phase"].clone())).await
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_takes_no_resources_from_others() {
    assert_eq!(phase_beside("huge", "100", json!({})).await, "Running");
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_new_pods_are_admitted_beside_the_running_ones() {
    assert_eq!(phase_beside("old", "20", json!({"containerStatuses": []})).await, "Failed");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_rejected_for_its_node_selector_only_after_the_node_was_read_again() {
    for (label, phase) in [("true", "Pending"), ("false", "Failed")] {
        let mut selecting = pod("p");
        selecting["spec"]["nodeSelector"] = json!({"gpu": "true"});
        let api = FakeApi::new([("nodes", node())]);
        let _agent = start_real_node(&api, &FaultyRuntime::new()).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        api.change_without_event("nodes", json!({"metadata": {"name": "n1", "labels": {"gpu": label}}}));
        api.change("pods", selecting);
        let first_phase = || api.writes().iter().find_map(|write| write.body["status"].get("phase").cloned());
        until(|| first_phase().is_some()).await;
        assert_eq!(first_phase().unwrap(), phase);
    }
}

#[tokio::test(start_paused = true)]
async fn many_rejected_pods_share_one_read_of_the_node() {
    let api = FakeApi::new([("nodes", node())]);
    let _agent = start_real_node(&api, &FaultyRuntime::new()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let reads = api.reads();
    for number in 0..10 {
        let mut selecting = pod(&format!("p{number}"));
        selecting["spec"]["nodeSelector"] = json!({"gpu": "true"});
        api.change("pods", selecting);
    }
    until(|| api.writes().iter().filter(|write| write.body["status"]["phase"] == "Failed").count() >= 10).await;
    assert_eq!(api.reads() - reads, 1);
}

#[tokio::test]
async fn a_pod_gets_healthy_devices_that_the_watched_node_does_not_show_yet() {
    let root = tempfile::tempdir().unwrap();
    let shared = Arc::new(orphans::tests::shared(root.path(), &FaultyRuntime::new()));
    let node = json!({"metadata": {"name": "n1"}, "status": {"allocatable": {"a.io/gpu": "0"}}});
    let node = watch::channel(Some(Arc::new(serde_json::from_value(node).unwrap()))).1;
    let pods = Pods::new(Arc::clone(&shared), Some(node), Supervisor::new());
    let mut requesting = pod("p");
    requesting["spec"]["containers"][0]["resources"] = json!({"requests": {"a.io/gpu": "2"}});
    let requesting = serde_json::from_value(requesting).unwrap();
    for (healthy, is_rejected) in [(1, true), (2, false)] {
        let count = crate::node::state::DeviceCount { capacity: 2, healthy };
        shared.state.send_modify(|state| state.devices = [("a.io/gpu".to_owned(), count)].into());
        assert_eq!(pods.rejection("p", &requesting).is_some(), is_rejected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_app_armor_rejects_a_pod_with_a_profile() {
    let (folder, mut pod) = (tempfile::tempdir().unwrap(), pod("p"));
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "RuntimeDefault"}});
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    let runtime = Arc::new(FaultyRuntime::new());
    start(api.client(), options(folder.path()).0, runtime, Duration::ZERO, &supervisor).await.unwrap();
    let is_decided = |status: &&Value| status["phase"] == "Running" || status["phase"] == "Failed";
    let status = api.until(|write| write.body.get("status").filter(is_decided).cloned()).await;
    assert_eq!(status["reason"], "AppArmor");
}
