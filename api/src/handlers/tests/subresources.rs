//! status, scale, binding, token, log, reviews.

use super::{Server, deployment, pod};
use serde_json::json;

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS: &str = "/api/v1/namespaces/default/pods";

// proves: AM-35
#[tokio::test]
async fn the_status_is_written_apart_from_the_rest() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    let mut object = server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    object["status"] = json!({"replicas": 2, "observedGeneration": 1});
    object["spec"]["replicas"] = 9.into();
    let updated = server.put(&format!("{path}/status"), &object).await.expect(200);
    assert_eq!((&updated["status"]["replicas"], &updated["spec"]["replicas"]), (&json!(2), &json!(2)));
    assert_eq!(updated["metadata"]["generation"], 1);
    let patch = json!({"status": {"replicas": 4}});
    let patched = server.patch(&format!("{path}/status"), "merge-patch", &patch).await.expect(200);
    assert_eq!(patched["status"]["replicas"], 4);
    assert_eq!(server.get(&format!("{path}/status")).await.expect(200), patched);
    let main = server.patch(&path, "merge-patch", &json!({"status": {"replicas": 7}})).await.expect(200);
    assert_eq!(main["status"]["replicas"], 4);
}

// proves: AM-35
#[tokio::test]
async fn scale_reads_and_changes_the_replicas() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d/scale");
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let mut scale = server.get(&path).await.expect(200);
    assert_eq!((&scale["kind"], &scale["apiVersion"]), (&json!("Scale"), &json!("autoscaling/v1")));
    assert_eq!((&scale["spec"]["replicas"], &scale["status"]["selector"]), (&json!(2), &json!("a=b")));
    let stale = scale.clone();
    scale["spec"]["replicas"] = 5.into();
    assert_eq!(server.put(&path, &scale).await.expect(200)["spec"]["replicas"], 5);
    assert_eq!(server.put(&path, &stale).await.code, 409);
    let patched = server.patch(&path, "merge-patch", &json!({"spec": {"replicas": 6}})).await.expect(200);
    assert_eq!(patched["spec"]["replicas"], 6);
    let object = server.get(&format!("{DEPLOYMENTS}/d")).await.expect(200);
    assert_eq!((&object["spec"]["replicas"], &object["metadata"]["generation"]), (&json!(6), &json!(3)));
    let negative = server.patch(&path, "merge-patch", &json!({"spec": {"replicas": -1}})).await;
    assert_eq!(
        negative.rejection().2,
        "Scale.autoscaling \"d\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0"
    );
}

#[tokio::test]
async fn the_metadata_of_a_scale_is_validated() {
    let (server, path) = (Server::start().await, format!("{DEPLOYMENTS}/d/scale"));
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let mut scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {"name": "d", "labels": {"a b": "c"}}, "spec": {"replicas": 5}});
    let put = server.put(&path, &scale).await;
    scale["metadata"] = json!({"labels": {"a b": "c"}});
    let patched = server.patch(&path, "merge-patch", &scale).await;
    let applied = server.apply(&path, "fieldManager=one&force=true", &scale).await;
    for reply in [put, patched, applied] {
        let status = reply.expect(422);
        let message = status["message"].as_str().unwrap();
        assert!(message.starts_with(r#"Scale.autoscaling "d" is invalid: metadata.labels: "#), "{message}");
    }
}

#[tokio::test]
async fn a_body_of_another_namespace_gets_400_before_other_errors() {
    let (server, path) = (Server::start().await, format!("{DEPLOYMENTS}/d"));
    let mut moved = deployment("d");
    moved["metadata"] = json!({"name": "d", "namespace": "other", "uid": "other"});
    server.put(&path, &moved).await.expect(400);
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    server.put(&path, &moved).await.expect(400);
    server.patch(&path, "merge-patch", &moved).await.expect(400);

    let path = format!("{path}/scale");
    let scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {"name": "d", "namespace": "other"}, "spec": {"replicas": 5}});
    server.put(&path, &scale).await.expect(400);
    server.patch(&path, "merge-patch", &scale).await.expect(400);
    server.apply(&path, "fieldManager=one&force=true", &scale).await.expect(400);
}

#[tokio::test]
async fn the_uid_in_a_patch_of_the_scale_is_a_precondition() {
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let patch = json!({"metadata": {"uid": "other"}, "spec": {"replicas": 5}});
    server.patch(&format!("{DEPLOYMENTS}/d/scale"), "merge-patch", &patch).await.expect(409);
}

#[tokio::test]
async fn an_update_without_a_status_leaves_an_empty_one() {
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let updated = server.put(&format!("{DEPLOYMENTS}/d/status"), &deployment("d")).await.expect(200);
    assert_eq!(updated["status"], json!({}));
}

#[tokio::test]
async fn an_update_without_a_status_leaves_its_required_counters() {
    let (server, sets) = (Server::start().await, "/apis/apps/v1/namespaces/default/statefulsets");
    let set = json!({"metadata": {"name": "s"}, "spec": deployment("s")["spec"]});
    server.post(sets, &set).await.expect(201);
    let updated = server.put(&format!("{sets}/s/status"), &set).await.expect(200);
    assert_eq!(updated["status"], json!({"replicas": 0, "availableReplicas": 0}));
}

// proves: AM-30
#[tokio::test]
async fn the_table_of_a_scale_has_columns_of_its_own() {
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let reply = server.get_as(&format!("{DEPLOYMENTS}/d/scale"), accept).await;
    let table = reply.expect(200);
    let columns: Vec<_> = table["columnDefinitions"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(columns, ["Name", "Desired", "Available", "Age"]);
    assert_eq!(table["columnDefinitions"][0]["format"], "");
    assert_eq!(table["rows"][0]["cells"].as_array().unwrap()[..3], [json!("d"), json!(2), json!(0)]);
    let scale = server.get(&format!("{DEPLOYMENTS}/d/scale")).await.expect(200);
    assert_eq!(table["metadata"]["resourceVersion"], scale["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn an_eviction_deletes_a_pod_and_records_it_in_the_status() {
    let server = Server::start().await;
    let mut bound = pod("p");
    bound["spec"]["nodeName"] = "n".into();
    let uid = server.post(PODS, &bound).await.expect(201)["metadata"]["uid"].clone();
    let path = format!("{PODS}/p/eviction");
    let eviction = |name: &str, options: serde_json::Value| json!({"kind": "Eviction", "apiVersion": "policy/v1", "metadata": {"name": name}, "deleteOptions": options});
    let other = server.post(&path, &eviction("q", json!({}))).await;
    assert_eq!(other.rejection().2, "name in URL does not match name in Eviction object");
    let foreign = server.post(&path, &eviction("p", json!({"preconditions": {"uid": "x"}}))).await;
    let message = format!(
        "Operation cannot be fulfilled on Pod \"p\": the UID in the precondition (x) does not match the UID in record \
         ({}). The object might have been deleted and then recreated",
        uid.as_str().unwrap()
    );
    assert_eq!(foreign.rejection(), (409, "Conflict".into(), message));
    server.post(&path, &eviction("p", json!({"dryRun": ["All"]}))).await.expect(201);
    let untouched = server.get(&format!("{PODS}/p")).await.expect(200);
    assert_eq!(
        (&untouched["metadata"]["deletionTimestamp"], &untouched["status"]["conditions"]),
        (&json!(null), &json!(null))
    );
    let version = untouched["metadata"]["resourceVersion"].clone();
    let options = json!({"preconditions": {"resourceVersion": version}, "gracePeriodSeconds": 7});
    assert_eq!(server.post(&path, &eviction("p", options)).await.expect(201)["status"], "Success");
    let evicted = server.get(&format!("{PODS}/p")).await.expect(200);
    assert_eq!(evicted["metadata"]["deletionGracePeriodSeconds"], 7);
    let condition = &evicted["status"]["conditions"][0];
    assert_eq!(
        (&condition["type"], &condition["reason"]),
        (&json!("DisruptionTarget"), &json!("EvictionByEvictionAPI"))
    );
    assert_eq!(condition.get("observedGeneration"), None, "told by nobody who runs the pod");
    let missing = server.post(&format!("{PODS}/q/eviction"), &eviction("q", json!({}))).await;
    assert_eq!(missing.rejection(), (404, "NotFound".into(), "pods \"q\" not found".into()));
}

#[tokio::test]
async fn a_binding_with_any_other_resource_version_conflicts() {
    let server = Server::start().await;
    let created = server.post(PODS, &pod("p")).await.expect(201);
    let current = created["metadata"]["resourceVersion"].as_str().unwrap();
    for (revision, code) in [("0", 409), ("abc", 409), (current, 201)] {
        let binding = json!({"kind": "Binding", "apiVersion": "v1",
            "metadata": {"name": "p", "resourceVersion": revision}, "target": {"name": "n"}});
        server.post(&format!("{PODS}/p/binding"), &binding).await.expect(code);
    }
}

// proves: SC-15
#[tokio::test]
async fn a_pod_is_bound_once() {
    let server = Server::start().await;
    server.post(PODS, &pod("p")).await.expect(201);
    let binding = json!({"kind": "Binding", "apiVersion": "v1", "metadata": {"name": "p"},
        "target": {"kind": "Node", "apiVersion": "v1", "name": "n"}});
    let path = format!("{PODS}/p/binding");
    assert_eq!(server.post(&path, &binding).await.expect(201)["status"], "Success");
    let bound = server.get(&format!("{PODS}/p")).await.expect(200);
    assert_eq!(bound["spec"]["nodeName"], "n");
    assert_eq!(bound["status"]["conditions"][0]["type"], "PodScheduled");
    let message = "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n\"";
    assert_eq!(server.post(&path, &binding).await.rejection(), (409, "Conflict".into(), message.into()));

    let mut gated = pod("g");
    gated["spec"]["schedulingGates"] = json!([{"name": "example.com/gate"}]);
    server.post(PODS, &gated).await.expect(201);
    let mut other = binding.clone();
    other["metadata"]["name"] = "g".into();
    let message = "Operation cannot be fulfilled on pods/binding \"g\": pod g has non-empty .spec.schedulingGates";
    let path = format!("{PODS}/g/binding");
    assert_eq!(server.post(&path, &other).await.rejection(), (409, "Conflict".into(), message.into()));
    other["target"] = json!({"kind": "Node"});
    assert_eq!(
        server.post(&path, &other).await.rejection(),
        (500, String::new(), "target.name: Required value".into())
    );
    assert_eq!(server.get(&format!("{PODS}/g")).await.expect(200)["spec"].get("nodeName"), None);
}

// proves: SE-04, AM-37
#[tokio::test]
async fn a_token_is_issued_and_recognized_until_its_pod_is_gone() {
    let server = Server::start().await;
    server.post(PODS, &pod("p")).await.expect(201);
    let path = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let request = json!({"kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1", "spec": {
        "expirationSeconds": 600, "boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p"}}});
    let issued = server.post(path, &request).await.expect(201);
    assert!(issued["status"]["expirationTimestamp"].is_string());
    let review = json!({"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1",
        "spec": {"token": issued["status"]["token"]}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let reply = server.post(reviews, &review).await.expect(201);
    assert_eq!(reply["status"]["authenticated"], true, "{reply}");
    assert_eq!(reply["status"]["user"]["username"], "system:serviceaccount:default:default");
    assert_eq!(reply["status"]["user"]["extra"]["authentication.kubernetes.io/pod-name"], json!(["p"]));
    server.delete(&format!("{PODS}/p")).await.expect(200);
    // A list waits until the watch cache has the deletion.
    server.get(PODS).await.expect(200);
    let reply = server.post(reviews, &review).await.expect(201);
    assert_ne!(reply["status"]["authenticated"], true, "{reply}");

    let short = json!({"spec": {"expirationSeconds": 60}});
    assert!(server.post(path, &short).await.rejection().2.contains("may not specify a duration less than 10 minutes"));
    let config_map = json!({"spec": {"boundObjectRef": {"kind": "ConfigMap", "apiVersion": "v1", "name": "x"}}});
    let message = "cannot bind token to object of type /v1, Kind=ConfigMap";
    assert_eq!(server.post(path, &config_map).await.rejection().2, message);
}

#[tokio::test]
async fn invalid_requests_for_logs_get_the_messages_of_kube_apiserver() {
    let server = Server::start().await;
    server.post(PODS, &pod("p")).await.expect(201);
    assert_eq!(server.get(&format!("{PODS}/p/log")).await.code, 204);
    let message = "container x is not valid for pod p";
    assert_eq!(server.get(&format!("{PODS}/p/log?container=x")).await.rejection().2, message);
    let message = "PodLogOptions \"p\" is invalid: tailLines: Invalid value: -1: must be greater than or equal to 0";
    assert_eq!(server.get(&format!("{PODS}/p/log?tailLines=-1")).await.rejection().2, message);
    assert_eq!(server.get(&format!("{PODS}/none/log")).await.code, 404);
}

// proves: SE-13
#[tokio::test]
async fn reviews_are_evaluated_and_not_stored() {
    let server = Server::start().await;
    let authorization = "/apis/authorization.k8s.io/v1";
    let of = |kind: &str, spec: serde_json::Value| json!({"kind": kind, "apiVersion": "authorization.k8s.io/v1", "spec": spec});
    let attributes = json!({"resourceAttributes": {"verb": "get", "resource": "pods", "namespace": "default"}});
    let own = of("SelfSubjectAccessReview", attributes.clone());
    let reply = server.post(&format!("{authorization}/selfsubjectaccessreviews"), &own).await.expect(201);
    assert_eq!(reply["status"]["allowed"], true);
    let mut other = of("SubjectAccessReview", attributes.clone());
    other["spec"]["user"] = "nobody".into();
    let reply = server.post(&format!("{authorization}/subjectaccessreviews"), &other).await.expect(201);
    assert_eq!(reply["status"]["allowed"], false);
    let mut local = of("LocalSubjectAccessReview", attributes);
    local["spec"]["user"] = "nobody".into();
    local["metadata"]["namespace"] = "kube-system".into();
    let path = format!("{authorization}/namespaces/kube-system/localsubjectaccessreviews");
    assert_eq!(server.post(&path, &local).await.code / 100, 4);
    let whoami = json!({"kind": "SelfSubjectReview", "apiVersion": "authentication.k8s.io/v1"});
    let reply = server.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &whoami).await.expect(201);
    assert_eq!(reply["status"]["userInfo"]["username"], "tester");
}

#[tokio::test]
async fn a_local_access_review_needs_a_namespace() {
    let server = Server::start().await;
    let review = json!({"spec": {"user": "jane", "resourceAttributes": {"verb": "get", "resource": "nodes"}}});
    server.post("/apis/authorization.k8s.io/v1/localsubjectaccessreviews", &review).await.expect(404);
}

#[tokio::test]
async fn the_status_of_flow_control_objects_cannot_change_generate_name() {
    let server = Server::start().await;
    let schema = json!({"priorityLevelConfiguration": {"name": "a"}});
    let level = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
    for (resource, spec) in [("flowschemas", schema), ("prioritylevelconfigurations", level)] {
        let path = format!("/apis/flowcontrol.apiserver.k8s.io/v1/{resource}");
        server.post(&path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
        let patch = json!({"metadata": {"generateName": "x"}});
        let patched = server.patch(&format!("{path}/a/status"), "merge-patch", &patch).await.expect(200);
        assert_eq!(patched["metadata"].get("generateName"), None, "{resource}");
    }
}

#[tokio::test]
async fn connections_reject_a_dry_run() {
    let server = Server::start().await;
    for subresource in ["attach", "exec", "portforward", "proxy/a"] {
        let (code, _, message) = server.get(&format!("{PODS}/p/{subresource}?dryRun=All")).await.rejection();
        assert_eq!((code, message.as_str()), (400, "dryRun is not supported"), "{subresource}");
    }
}

#[tokio::test]
async fn the_ports_of_a_port_forward_are_limited() {
    let server = Server::start().await;
    let path = format!("{PODS}/p/portforward?ports={}", ["80"; 128].join(","));
    // The pod does not exist.
    assert_eq!(server.get(&path).await.rejection().0, 404);
    let (code, _, message) = server.get(&format!("{path}&ports=80")).await.rejection();
    assert_eq!((code, message.as_str()), (400, "at most 128 ports can be forwarded"));
}

#[tokio::test]
async fn finalize_without_finalizers_stores_the_metadata() {
    let (server, path) = (Server::start().await, "/api/v1/namespaces/n/finalize");
    let mut namespace = server.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    namespace["spec"] = json!({});
    namespace = server.put(path, &namespace).await.expect(200);
    assert_eq!(server.put(path, &namespace).await.expect(200), namespace);
    namespace["metadata"]["labels"]["a"] = json!("b");
    assert_eq!(server.put(path, &namespace).await.expect(200)["metadata"]["labels"]["a"], "b");
}
