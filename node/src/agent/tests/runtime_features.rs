//! Fields of pods that only newer runtimes support.

use super::*;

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
