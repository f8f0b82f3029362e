//! Containers start only while NetworkPolicies can select their pod.

use super::*;
use api_client::isolation::Policy;
use std::path::Path;

/// The fake API server has no Services, which the environment of a container would need.
fn pod_without_service_links() -> Value {
    let mut pod = pod("p");
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_before_the_address_of_its_pod_is_stored() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod_without_service_links());
    // The address of an earlier sandbox. The fake API server stores no patch.
    pod["status"]["podIPs"] = json!([{"ip": "192.0.2.9"}]);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    let (_is_current, firewall) = tokio::sync::watch::channel(true);
    let mut options = options(folder.path()).0;
    options.real.as_mut().unwrap().firewall = Some(firewall);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let is_waiting = || api.writes().iter().any(|write| write.body["reason"] == "NetworkNotReady");
    until(|| is_waiting() || runtime.was_called("create_container")).await;
    assert!(!runtime.was_called("create_container"));

    let sandboxes = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap();
    pod["metadata"]["resourceVersion"] = json!("10");
    pod["status"]["podIPs"] = json!([{"ip": sandboxes[0].ips[0]}]);
    api.change("pods", pod);
    until(|| runtime.was_called("create_container")).await;
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_before_the_policies_of_its_pod_are_in_effect() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod_without_service_links());
    run_containers(&runtime, "p", &[], "web").await;
    let address = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap().remove(0).ips.remove(0);
    pod["status"]["podIPs"] = json!([{"ip": address}]);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    let (_is_current, firewall) = tokio::sync::watch::channel(true);
    let mut options = options(folder.path()).0;
    options.real.as_mut().unwrap().firewall = Some(firewall);
    let (enforcement, key) = (options.real.as_ref().unwrap().enforcement.clone(), api_client::Key::new("a", "deny"));
    enforcement.send_if_modified(|state| state.set_selector(key.clone(), Some(Default::default())));
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let is_waiting = || api.writes().iter().any(|write| write.body["message"].to_string().contains("not updated"));
    until(|| is_waiting() || runtime.was_called("create_container")).await;
    assert!(!runtime.was_called("create_container"));

    let policy: Policy = serde_json::from_value(json!({"pods": {"n1": [address]}})).unwrap();
    enforcement.send_modify(|state| state.set_applied([(key, Arc::new(policy))].into()));
    until(|| runtime.was_called("create_container")).await;
}

#[tokio::test(start_paused = true)]
async fn a_relabelled_pod_does_not_wait_for_the_policies_of_its_old_labels() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod_without_service_links());
    run_containers(&runtime, "p", &[], "web").await;
    let address = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap().remove(0).ips.remove(0);
    pod["status"]["podIPs"] = json!([{"ip": address}]);
    pod["metadata"]["labels"] = json!({"app": "db"});
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    let (_is_current, firewall) = tokio::sync::watch::channel(true);
    let mut options = options(folder.path()).0;
    options.real.as_mut().unwrap().firewall = Some(firewall);
    let enforcement = options.real.as_ref().unwrap().enforcement.clone();
    let selector = serde_json::from_value(json!({"matchLabels": {"app": "db"}})).unwrap();
    enforcement.send_if_modified(|state| state.set_selector(api_client::Key::new("a", "deny"), selector));
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    // The worker has a receiver only while it waits.
    until(|| enforcement.receiver_count() > 0).await;

    pod["metadata"]["resourceVersion"] = json!("10");
    pod["metadata"]["labels"] = json!({"app": "web"});
    api.change("pods", pod);
    until(|| runtime.was_called("create_container")).await;
    assert!(!api.writes().iter().any(|write| write.body["reason"] == "NetworkNotReady"));
}

#[tokio::test(start_paused = true)]
async fn a_released_address_is_removed_from_a_status_that_cannot_be_written() {
    for is_released in [true, false] {
        let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
        run_containers(&runtime, "p", &["c"], "web").await;
        let held = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap().remove(0).ips.remove(0);
        pod["status"]["podIPs"] = json!([{"ip": if is_released { "192.0.2.9" } else { &held }}]);
        let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
        api.respond_at("/pods/p/status", json!("not a pod"));
        let _node = start_real_node(&api, &runtime).await;
        let patches =
            || Vec::from_iter(api.writes().into_iter().filter(|write| write.path.ends_with("/pods/p/status")));
        until(|| patches().len() >= 2).await;
        assert_eq!(patches()[1].body["status"] == json!({"podIP": null, "podIPs": null}), is_released);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_gets_no_new_sandbox_loses_its_address() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod_without_service_links());
    pod["status"] = json!({"phase": "Running", "podIP": "192.0.2.9", "podIPs": [{"ip": "192.0.2.9"}]});
    runtime.inject("run_pod_sandbox", Fault::KeepsFailing);
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _node = start_real_node(&api, &runtime).await;
    let status = api.until(|write| write.path.ends_with("/pods/p/status").then(|| write.body["status"].clone())).await;
    assert_eq!([status.get("podIP"), status.get("podIPs")], [Some(&Value::Null); 2]);
}

#[tokio::test(start_paused = true)]
async fn the_probes_of_a_pod_end_when_it_is_deleted_by_force() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["containers"][0]["readinessProbe"] = json!({"exec": {"command": ["true"]}});
    run_containers(&runtime, "p", &["c"], "web").await;
    runtime.inject("remove_pod_sandbox", Fault::Hangs);
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let _node = start_real_node(&api, &runtime).await;
    until(|| runtime.was_called("exec_sync")).await;
    api.remove("pods", pod);
    until(|| runtime.was_called("remove_pod_sandbox")).await;
    runtime.forget_calls();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!runtime.was_called("exec_sync"));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_was_deleted_by_force_starts_no_further_containers() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    pod["spec"]["containers"] = json!([{"name": "first", "image": "web"}, {"name": "second", "image": "web"}]);
    let (api, supervisor) = (FakeApi::new([("pods", pod.clone())]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    runtime.inject("create_container", Fault::Takes(Duration::from_secs(5)));
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("create_container")).await;
    api.remove("pods", pod);
    until(|| runtime.was_called("remove_pod_sandbox")).await;
    assert!(runtime.created().iter().all(|one| one.name == "first"));
}

#[tokio::test(start_paused = true)]
async fn only_policies_of_its_namespace_select_the_address_of_a_sandbox() {
    let (folder, runtime, pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod_without_service_links());
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    let options = options(folder.path()).0;
    let sandboxes = options.real.as_ref().unwrap().sandboxes.subscribe();
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("create_container")).await;

    let sandbox = runtime.inner.list_pod_sandboxes(Some("p")).await.unwrap().remove(0);
    let selects = |namespace: &str| {
        let policy = json!({"namespace": namespace, "pods": {"node": sandbox.ips}});
        let policy: Policy = serde_json::from_value(policy).unwrap();
        let confined = sandboxes.borrow().without_foreign_addresses(vec![Arc::new(policy)]);
        !confined[0].pods["node"].is_empty()
    };
    assert!(selects(&sandbox.namespace));
    assert!(!selects("other"));
    api.remove("pods", pod);
    until(|| selects("other")).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_address_of_one_family_is_reported_in_an_event_instead_of_the_status() {
    let (api, mut runtime) =
        (FakeApi::new([("nodes", node()), ("pods", pod_without_service_links())]), FaultyRuntime::new());
    runtime.extra_ip = Some("192.0.2.9".to_owned());
    let message = reason_for_waiting(&api, &runtime).await;
    assert!(message.contains("192.0.2.9"), "{message}");
    let writes = api.writes();
    assert!(writes.iter().any(|write| write.body["status"]["podIP"].is_string()));
    assert!(!writes.iter().any(|write| write.body["status"]["podIPs"].to_string().contains("192.0.2.9")));
}

#[tokio::test(start_paused = true)]
async fn the_event_of_a_waiting_pod_has_the_error_of_its_status() {
    let api = FakeApi::new([("nodes", node()), ("pods", pod_without_service_links())]);
    api.hang_at("/pods/p/status");
    let message = reason_for_waiting(&api, &FaultyRuntime::new()).await;
    assert!(message.ends_with("the API server does not respond"), "{message}");
}

/// Starts an agent with a firewall. Returns the message of its first event `NetworkNotReady`.
async fn reason_for_waiting(api: &FakeApi, runtime: &FaultyRuntime) -> String {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let (_is_current, firewall) = tokio::sync::watch::channel(true);
    let mut options = options(folder.path()).0;
    options.real.as_mut().unwrap().firewall = Some(firewall);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let event = || api.writes().into_iter().find(|write| write.body["reason"] == "NetworkNotReady");
    until(|| event().is_some()).await;
    assert!(!runtime.was_called("create_container"));
    event().unwrap().body["message"].as_str().unwrap().to_owned()
}

/// Starts an agent with a firewall. Returns a function that is true while the firewall knows a sandbox with this address.
async fn watch_address(api: &FakeApi, runtime: &FaultyRuntime, root: &Path, address: &str) -> impl Fn() -> bool {
    let mut options = options(root).0;
    let real = options.real.as_mut().unwrap();
    real.firewall = Some(watch::channel(true).1);
    let (sandboxes, address) = (real.sandboxes.subscribe(), address.parse().unwrap());
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &Supervisor::new()).await.unwrap();
    move || sandboxes.borrow().contains(address)
}

#[tokio::test(start_paused = true)]
async fn containers_that_outlive_their_sandbox_keep_its_address() {
    let (folder, runtime, pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    run_containers(&runtime, "p", &["c"], "web").await;
    let sandbox = runtime.inner.list_pod_sandboxes(None).await.unwrap().remove(0);
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let is_known = watch_address(&api, &runtime, folder.path(), &sandbox.ips[0]).await;
    until(|| api.writes().iter().any(|write| write.body["status"]["phase"].is_string())).await;
    runtime.inject("stop_container", Fault::Takes(Duration::from_secs(30)));
    runtime.inner.kill_sandbox_process(&sandbox.id);
    until(|| runtime.was_called("stop_container")).await;
    assert!(is_known());
    runtime.forget_calls();
    api.remove("pods", pod);
    until(|| runtime.was_called("stop_container")).await;
    assert!(is_known());
    until(|| !is_known()).await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_has_its_address_until_its_sandbox_is_stopped() {
    for (is_orphan, is_ready) in [(false, true), (true, true), (true, false)] {
        let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        run_containers(&runtime, "p", &["c"], "web").await;
        let sandbox = runtime.inner.list_pod_sandboxes(None).await.unwrap().remove(0);
        if !is_ready {
            runtime.inner.kill_sandbox_process(&sandbox.id);
        }
        runtime.inject("stop_pod_sandbox", Fault::Takes(Duration::from_secs(30)));
        runtime.inject("remove_pod_sandbox", Fault::Hangs);
        let api = FakeApi::new([("nodes", node()), ("pods", pod(if is_orphan { "other" } else { "p" }))]);
        let is_known = watch_address(&api, &runtime, folder.path(), &sandbox.ips[0]).await;
        until(|| api.writes().iter().any(|write| write.body["status"]["phase"].is_string())).await;
        api.remove("pods", pod("p"));
        until(|| runtime.was_called("stop_pod_sandbox")).await;
        assert!(is_known(), "orphan: {is_orphan}, ready: {is_ready}");
        until(|| !is_known()).await;
    }
}
