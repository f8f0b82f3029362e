//! Pods with `hostUsers: false`.

use super::*;
use node_cri::Handler;

fn api_with_isolated_pod() -> FakeApi {
    let mut pod = pod("p");
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["hostUsers"] = json!(false);
    FakeApi::new([("nodes", node()), ("pods", pod)])
}

fn has_reported_missing_support(api: &FakeApi) -> bool {
    let message = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
    api.writes().iter().any(|write| write.body.to_string().contains(message))
}

// proves: KL-21
#[tokio::test(start_paused = true)]
async fn a_pod_gets_no_sandbox_if_the_runtime_lacks_user_namespaces() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_isolated_pod());
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_reported_missing_support(&api)).await;
    assert!(!runtime.was_called("run_pod_sandbox"));
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_in_an_existing_sandbox_if_the_runtime_lacks_user_namespaces() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_isolated_pod());
    run_containers(&runtime, "p", &[], "web").await;
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_reported_missing_support(&api)).await;
    assert!(!runtime.was_called("create_container"));
}

// proves: KL-21
#[tokio::test(start_paused = true)]
async fn sandbox_and_container_get_the_same_range_and_the_node_reports_its_handlers() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_isolated_pod());
    runtime.handlers.lock().push(Handler { has_user_namespaces: true, ..Handler::default() });
    let (folder, _supervisor) = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    let ranges = runtime.id_ranges.lock().clone();
    assert!(ranges[0].is_some_and(|range| range.first >= 65_536 && range.length == 65_536), "{ranges:?}");
    assert_eq!(ranges, [ranges[0]; 2]);
    assert!(folder.path().join("pods/p/userns").exists());
    let has_handler = |write: &Write| write.body["status"]["runtimeHandlers"][0]["features"]["userNamespaces"] == true;
    until(|| api.writes().iter().any(has_handler)).await;
}
