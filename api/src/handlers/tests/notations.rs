//! Updates that write an amount in another notation.

use super::{Server, deployment};
use serde_json::{Value, json};

const APPS: &str = "/apis/apps/v1/namespaces/default";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The amount `1Gi`.
const BYTES: &str = "1073741824";

fn claim(size: &str) -> Value {
    json!({"metadata": {"name": "a"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}})
}

fn pod(size: &str) -> Value {
    let amounts = json!({"memory": size, "ephemeral-storage": size});
    let resources = json!({"requests": amounts, "limits": amounts});
    json!({"metadata": {"name": "a"}, "spec": {
        // Without the token, admission adds no volume.
        "automountServiceAccountToken": false,
        "containers": [{"name": "c", "image": "i", "resources": resources}],
        "initContainers": [{"name": "init", "image": "i", "resources": resources}],
        "resources": {"requests": {"memory": size}, "limits": {"memory": size}},
        "volumes": [
            {"name": "a", "emptyDir": {"sizeLimit": size}},
            {"name": "b", "ephemeral": {"volumeClaimTemplate": {"spec": claim(size)["spec"]}}},
        ],
    }})
}

/// A Deployment, ReplicaSet, DaemonSet or StatefulSet.
fn workload(size: &str) -> Value {
    let mut spec = deployment("a")["spec"].take();
    spec.as_object_mut().expect("a spec").remove("replicas");
    spec["template"]["spec"] = pod(size)["spec"].take();
    json!({"metadata": {"name": "a"}, "spec": spec})
}

/// Creates the object `a` with `1Gi`, and checks that another notation is stored without a new generation. Returns the status
/// code and the generation of a following change of the amount.
async fn rewrite(
    server: &Server,
    collection: &str,
    subresource: &str,
    object: fn(&str) -> Value,
) -> (u16, Option<i64>) {
    let created = server.post(collection, &object("1Gi")).await.expect(201);
    let path = format!("{collection}/a{subresource}");
    let updated = server.patch(&path, "merge-patch", &object(BYTES)).await.expect(200);
    assert_eq!(updated["spec"].to_string(), created["spec"].to_string().replace("1Gi", BYTES), "{path}");
    // A DaemonSet has the generation of its template in an annotation.
    for key in ["generation", "annotations"] {
        assert_eq!(updated["metadata"][key], created["metadata"][key], "{path}");
    }
    let changed = server.patch(&path, "merge-patch", &object("1G")).await;
    (changed.code, changed.json()["metadata"]["generation"].as_i64())
}

#[tokio::test]
async fn another_notation_in_a_template_is_stored_without_a_new_generation() {
    let server = Server::start().await;
    for resource in ["deployments", "replicasets", "daemonsets", "statefulsets"] {
        assert_eq!(rewrite(&server, &format!("{APPS}/{resource}"), "", workload).await, (200, Some(2)), "{resource}");
    }
}

#[tokio::test]
async fn an_update_of_the_status_does_not_change_the_notation_of_the_spec() {
    let server = Server::start().await;
    let created = server.post(&format!("{APPS}/statefulsets"), &workload("1Gi")).await.expect(201);
    let updated = server.patch(&format!("{APPS}/statefulsets/a/status"), "merge-patch", &workload(BYTES)).await;
    assert_eq!(updated.expect(200)["spec"], created["spec"]);
}

#[tokio::test]
async fn an_update_may_write_amounts_in_another_notation() {
    let server = Server::start().await;
    let class = json!({"metadata": {"name": "r"}, "handler": "h", "overhead": {"podFixed": {"memory": "1Gi"}}});
    server.post("/apis/node.k8s.io/v1/runtimeclasses", &class).await.expect(201);
    let with_overhead = |size: &str| {
        let mut pod = pod(size);
        pod["spec"]["runtimeClassName"] = json!("r");
        pod["spec"]["overhead"] = json!({"memory": size});
        pod
    };
    assert_eq!(rewrite(&server, PODS, "", with_overhead).await, (422, None));
    assert_eq!(rewrite(&server, "/api/v1/namespaces/default/persistentvolumeclaims", "", claim).await, (422, None));
    let devices = |size: &str| {
        json!({"metadata": {"name": "a"}, "spec": {"devices": {"requests": [
        {"name": "r", "exactly": {"deviceClassName": "c", "capacity": {"requests": {"memory": size}}}}]}}})
    };
    assert_eq!(
        rewrite(&server, "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims", "", devices).await,
        (422, None)
    );
}

#[tokio::test]
async fn an_amount_in_another_notation_is_not_resized() {
    let without_volumes = |size: &str| {
        let mut pod = pod(size);
        pod["spec"]["volumes"] = json!([]);
        pod
    };
    assert_eq!(rewrite(&Server::start().await, PODS, "/resize", without_volumes).await, (422, None));
}

#[tokio::test]
async fn the_size_of_a_claim_template_can_be_written_in_another_notation() {
    let set = |size: &str| {
        let mut set = workload("2Mi");
        set["spec"]["volumeClaimTemplates"] = json!([claim(size)]);
        set
    };
    assert_eq!(rewrite(&Server::start().await, &format!("{APPS}/statefulsets"), "", set).await, (422, None));
}

#[tokio::test]
async fn the_resources_of_a_job_can_be_written_in_another_notation() {
    let job = |size: &str| {
        let mut spec = pod(size)["spec"].take();
        spec["restartPolicy"] = json!("Never");
        json!({"metadata": {"name": "a"}, "spec": {"template": {"spec": spec}}})
    };
    assert_eq!(rewrite(&Server::start().await, "/apis/batch/v1/namespaces/default/jobs", "", job).await, (422, None));
}

#[tokio::test]
async fn an_invalid_notation_of_a_divisor_is_rejected() {
    let server = Server::start().await;
    let containers = |divisor: &str| {
        let source = json!({"resourceFieldRef": {"resource": "limits.memory", "divisor": divisor}});
        json!([{"name": "c", "image": "i", "env": [{"name": "A", "valueFrom": source}]}])
    };
    let cases = [
        (PODS.to_owned(), pod("1Gi"), "/spec/containers"),
        (format!("{APPS}/deployments"), workload("1Gi"), "/spec/template/spec/containers"),
        (format!("{APPS}/statefulsets"), workload("1Gi"), "/spec/template/spec/containers"),
    ];
    for (collection, mut object, pointer) in cases {
        *object.pointer_mut(pointer).expect("containers") = containers("1Mi");
        server.post(&collection, &object).await.expect(201);
        *object.pointer_mut(pointer).expect("containers") = containers("1048576");
        let (code, _, message) = server.patch(&format!("{collection}/a"), "merge-patch", &object).await.rejection();
        assert_eq!(code, 422, "{message}");
        assert!(message.contains("only divisor's values"), "{message}");
    }
}
