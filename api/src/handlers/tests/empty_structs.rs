//! Updates that only add or remove `{}`.

use super::{Server, deployment};
use serde_json::{Value, json};

/// Creates the object `a`, and patches it. Returns the status code and the generation.
async fn change(collection: &str, mut object: Value, patch: Value) -> (u16, Option<i64>) {
    let server = Server::start().await;
    object["metadata"] = json!({"name": "a"});
    server.post(collection, &object).await.expect(201);
    let reply = server.patch(&format!("{collection}/a"), "merge-patch", &patch).await;
    (reply.code, reply.json()["metadata"]["generation"].as_i64())
}

#[tokio::test]
async fn an_empty_struct_that_starts_a_rollout_increments_the_generation() {
    for (key, generation) in [("affinity", 2), ("dnsConfig", 2), ("nodeSelector", 1), ("securityContext", 1)] {
        let patch = json!({"spec": {"template": {"spec": {key: {}}}}});
        let outcome = change("/apis/apps/v1/namespaces/default/deployments", deployment("a"), patch).await;
        assert_eq!(outcome, (200, Some(generation)), "{key}");
    }
}

#[tokio::test]
async fn a_storage_capacity_cannot_change_from_no_nodes_to_all_nodes() {
    let collection = "/apis/storage.k8s.io/v1/namespaces/default/csistoragecapacities";
    assert_eq!(change(collection, json!({"storageClassName": "a"}), json!({"nodeTopology": {}})).await.0, 422);
}

#[tokio::test]
async fn the_data_of_a_revision_cannot_get_an_empty_object() {
    let (object, patch) = (json!({"revision": 1, "data": {"a": 1}}), json!({"data": {"b": {}}}));
    assert_eq!(change("/apis/apps/v1/namespaces/default/controllerrevisions", object, patch).await.0, 422);
}

#[tokio::test]
async fn only_the_node_affinity_of_a_gated_pod_or_suspended_job_can_change() {
    for (old, new, code) in [
        (json!(null), json!(null), 200),
        (json!(null), json!({"nodeAffinity": {}}), 200),
        (json!({}), json!({"nodeAffinity": {}}), 200),
        (json!({"nodeAffinity": {}}), json!(null), 200),
        (json!(null), json!({"nodeAffinity": {}, "podAffinity": {}}), 422),
        (json!({"podAffinity": {}}), json!(null), 422),
    ] {
        let pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "restartPolicy": "Never",
            "schedulingGates": [{"name": "g"}], "affinity": old}});
        let patch = json!({"spec": {"affinity": new}});
        let [job, job_patch] = [&pod, &patch].map(|template| json!({"spec": {"suspend": true, "template": template}}));
        assert_eq!(change("/api/v1/namespaces/default/pods", pod, patch).await.0, code, "{old} {new}");
        assert_eq!(change("/apis/batch/v1/namespaces/default/jobs", job, job_patch).await.0, code, "{old} {new}");
    }
}

#[tokio::test]
async fn a_job_cannot_get_an_empty_failure_policy() {
    let pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "restartPolicy": "Never"}});
    let job = json!({"spec": {"podReplacementPolicy": "Failed", "template": pod}});
    let patch = json!({"spec": {"podFailurePolicy": {}}});
    assert_eq!(change("/apis/batch/v1/namespaces/default/jobs", job, patch).await.0, 422);
}
