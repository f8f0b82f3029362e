//! Pod Security Standards: the labels of a namespace decide which pods it accepts.

use super::{Server, count_polls, deployment, pod};
use serde_json::{Value, json};

const NAMESPACE: &str = "/api/v1/namespaces/default";
const PODS: &str = "/api/v1/namespaces/default/pods";

async fn label(server: &Server, labels: Value) -> Vec<String> {
    let patch = json!({"metadata": {"labels": labels}});
    let reply = server.patch(NAMESPACE, "merge-patch", &patch).await;
    assert_eq!(reply.code, 200, "{reply:?}");
    reply.warnings
}

fn privileged(name: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["securityContext"] = json!({"privileged": true});
    pod
}

// proves: EX-20
#[tokio::test]
async fn a_namespace_rejects_pods_that_violate_its_standard() {
    let server = Server::start().await;
    assert_eq!(server.post(PODS, &privileged("free")).await.expect(201)["metadata"]["name"], "free");
    label(&server, json!({"pod-security.kubernetes.io/enforce": "baseline"})).await;
    let message = "pods \"a\" is forbidden: violates PodSecurity \"baseline:latest\": privileged (container \"c\" must not set \
                   securityContext.privileged=true)";
    assert_eq!(server.post(PODS, &privileged("a")).await.rejection(), (403, "Forbidden".into(), message.into()));
    server.post(PODS, &pod("a")).await.expect(201);
    // Changes that leave the images alone are accepted.
    let labels = json!({"metadata": {"labels": {"x": "y"}}});
    server.patch(&format!("{PODS}/free"), "merge-patch", &labels).await.expect(200);
    let image = json!({"spec": {"containers": [{"name": "c", "image": "other"}]}});
    assert_eq!(server.patch(&format!("{PODS}/free"), "strategic-merge-patch", &image).await.code, 403);
}

// proves: EX-20
#[tokio::test]
async fn templates_and_existing_pods_cause_warnings() {
    let server = Server::start().await;
    for name in ["b", "a", "c"] {
        server.post(PODS, &privileged(name)).await.expect(201);
    }
    server.post(PODS, &pod("d")).await.expect(201);
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/enforce-version": "v1.30"});
    assert_eq!(
        label(&server, labels.clone()).await,
        [
            "existing pods in namespace \"default\" violate the new PodSecurity enforce level \"baseline:v1.30\"",
            "a (and 2 other pods): privileged"
        ]
    );
    assert_eq!(label(&server, labels).await, [""; 0], "nothing has changed");
    let mut object = deployment("d");
    object["spec"]["template"]["spec"]["hostPID"] = json!(true);
    let made = server.post("/apis/apps/v1/namespaces/default/deployments", &object).await;
    assert_eq!(made.code, 201);
    assert_eq!(made.warnings, ["would violate PodSecurity \"baseline:v1.30\": host namespaces (hostPID=true)"]);
}

// proves: EX-20
#[tokio::test]
async fn invalid_labels_are_rejected_when_they_change() {
    let server = Server::start().await;
    let labels = json!({"pod-security.kubernetes.io/warn": "strict"});
    let namespace = json!({"kind": "Namespace", "apiVersion": "v1", "metadata": {"name": "n", "labels": labels}});
    let rejection = server.post("/api/v1/namespaces", &namespace).await.rejection();
    assert_eq!(
        rejection,
        (
            422,
            "Invalid".into(),
            "Namespace \"n\" is invalid: metadata.labels[pod-security.kubernetes.io/warn]: Invalid value: \"strict\": must be \
             one of privileged, baseline, restricted"
                .into()
        )
    );
    let patch = json!({"metadata": {"labels": labels}});
    assert_eq!(server.patch(NAMESPACE, "merge-patch", &patch).await.code, 422);
}

#[tokio::test]
async fn the_labels_of_an_exempt_namespace_cause_a_warning_that_they_are_ignored() {
    let settings = json!([{"name": "PodSecurity", "configuration": {
        "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
        "exemptions": {"namespaces": ["default"]}}}]);
    let server = super::plugins::server_with("", "", settings).await;
    server.post(PODS, &privileged("a")).await.expect(201);
    assert_eq!(
        label(&server, json!({"pod-security.kubernetes.io/enforce": "baseline"})).await,
        ["namespace \"default\" is exempt from Pod Security, and the policy (enforce=baseline:latest) will be ignored"]
    );
}

#[tokio::test]
async fn warnings_follow_the_label_of_the_enforced_level_but_not_its_default() {
    let settings = json!([{"name": "PodSecurity", "configuration": {
        "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "restricted", "warn": "baseline"}}}]);
    let server = super::plugins::server_with("", "", settings).await;
    let path = "/apis/apps/v1/namespaces/default/deployments";
    assert_eq!(server.post(path, &deployment("a")).await.warnings, [""; 0]);
    label(&server, json!({"pod-security.kubernetes.io/enforce": "restricted"})).await;
    let warnings = server.post(path, &deployment("b")).await.warnings;
    assert!(warnings.concat().starts_with("would violate PodSecurity \"restricted:latest\""), "{warnings:?}");
}

#[tokio::test]
async fn other_tasks_run_while_the_pods_of_one_controller_are_checked() {
    const COUNT: usize = 30;
    let server = Server::start().await;
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true});
    for number in 0..COUNT {
        let mut object = pod(&format!("p{number}"));
        object["metadata"]["ownerReferences"] = json!([owner]);
        object["metadata"]["annotations"] = json!({"a": "x".repeat(40_000)});
        server.post(PODS, &object).await.expect(201);
    }
    // Waits until the cache has the pods.
    server.get(PODS).await.expect(200);
    // The check has a time limit.
    tokio::time::pause();
    let (_, polls) = count_polls(label(&server, json!({"pod-security.kubernetes.io/enforce": "baseline"}))).await;
    assert!(polls >= COUNT, "{polls}");
}

#[tokio::test]
async fn evaluations_are_counted_by_mode_and_standard() {
    let server = Server::start().await;
    // All tests share the metrics. No other one uses these versions.
    for (mode, version) in [("enforce", "v1.11"), ("warn", "v1.12"), ("audit", "v1.999")] {
        let key = format!("pod-security.kubernetes.io/{mode}");
        label(&server, json!({format!("{key}-version"): version, key: "baseline"})).await;
    }
    server.post(PODS, &pod("a")).await.expect(201);
    server.post(PODS, &privileged("b")).await.expect(403);
    let mut object = deployment("d");
    object["spec"]["template"]["spec"]["hostPID"] = json!(true);
    server.post("/apis/apps/v1/namespaces/default/deployments", &object).await.expect(201);
    let expected = [
        ("allow", "enforce", "v1.11", "pod"),
        ("deny", "audit", "future", "controller"),
        ("deny", "audit", "future", "pod"),
        ("deny", "enforce", "v1.11", "pod"),
        ("deny", "warn", "v1.12", "controller"),
    ]
    .map(|(decision, mode, version, resource)| {
        format!(
            "pod_security_evaluations_total{{decision={decision:?},mode={mode:?},policy_level=\"baseline\",\
             policy_version={version:?},request_operation=\"create\",resource={resource:?},subresource=\"\"}} 1"
        )
    });
    let is_own =
        |line: &&str| ["v1.11", "v1.12", "future"].iter().any(|own| line.contains(&format!("version={own:?}")));
    let metrics = String::from_utf8(daemon::metrics::render()).unwrap();
    assert_eq!(metrics.lines().filter(is_own).collect::<Vec<_>>(), expected);
}
