//! Fields of pods that only newer runtimes support.

use super::*;
use node_cri::Handler;

fn has_written(api: &FakeApi, text: &str) -> bool {
    api.writes().iter().any(|write| write.body.to_string().contains(text))
}

fn api_with_strict_groups() -> FakeApi {
    let mut pod = pod("p");
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["securityContext"] = json!({"supplementalGroupsPolicy": "Strict"});
    assert!(
        crate::pods::config::sandbox(&serde_json::from_value(pod.clone()).unwrap(), 0, String::new()).strict_groups
    );
    FakeApi::new([("nodes", node()), ("pods", pod)])
}

// proves: KL-21
#[tokio::test(start_paused = true)]
async fn a_pod_with_strict_groups_runs_if_the_runtime_reports_the_feature() {
    let (mut runtime, api) = (FaultyRuntime::new(), api_with_strict_groups());
    runtime.has_strict_groups = Some(true);
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    until(|| api.writes().iter().any(|write| write.body["status"]["features"]["supplementalGroupsPolicy"] == true))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_strict_groups_is_rejected_if_the_runtime_would_ignore_them() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_strict_groups());
    let _node = start_real_node(&api, &runtime).await;
    until(|| api.writes().iter().any(|write| write.body["status"]["reason"] == "SupplementalGroupsPolicyNotSupported"))
        .await;
    assert!(!runtime.was_called("run_pod_sandbox"));
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_in_an_existing_sandbox_if_the_runtime_would_ignore_strict_groups() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_strict_groups());
    run_containers(&runtime, "p", &[], "web").await;
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_written(&api, "SupplementalGroupsPolicy=Strict is not supported in this node")).await;
    assert!(!runtime.was_called("create_container"));
}

/// A pod with a read-only mount of this mode, and a runtime in which only the handler of this name supports recursive ones.
fn with_recursive_mount(mode: &str, handler: &str) -> (FaultyRuntime, FakeApi) {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    runtime.handlers.lock().push(Handler {
        name: handler.to_owned(),
        has_recursive_read_only: true,
        ..Handler::default()
    });
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode});
    pod["spec"]["containers"][0]["volumeMounts"] = json!([mount]);
    (runtime, FakeApi::new([("nodes", node()), ("pods", pod)]))
}

// proves: KL-08
#[tokio::test(start_paused = true)]
async fn a_mount_is_recursively_read_only_if_the_handler_of_its_pod_supports_it() {
    for (mode, handler, expected) in [
        ("Enabled", "", "Enabled"),
        ("IfPossible", "", "Enabled"),
        ("IfPossible", "other", "Disabled"),
        ("Disabled", "", "Disabled"),
    ] {
        let (runtime, api) = with_recursive_mount(mode, handler);
        let _node = start_real_node(&api, &runtime).await;
        let running =
            |write: &Write| (write.body["status"]["phase"] == "Running").then(|| write.body["status"].clone());
        let status = api.until(running).await;
        assert_eq!(status["containerStatuses"][0]["volumeMounts"][0]["recursiveReadOnly"], expected, "{mode}");
        assert_eq!(runtime.created()[0].mounts[0].recursive_read_only, expected == "Enabled", "{mode}");
        until(|| has_written(&api, r#""recursiveReadOnlyMounts":true"#)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_that_requires_a_recursive_mount_waits_if_its_handler_lacks_support() {
    let (runtime, api) = with_recursive_mount("Enabled", "other");
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_written(&api, "requested recursive read-only mode, but it is not supported by the runtime")).await;
    assert!(!runtime.was_called("create_container"));
}
