//! Server-side apply, and the owners of fields after other writes.

use super::{MAPS, Reply, Server, deployment, map};
use ::http::Method;
use serde_json::{Value, json};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

impl Server {
    pub(super) async fn apply(&self, path: &str, query: &str, config: &Value) -> Reply {
        let headers = [("content-type", "application/apply-patch+yaml")];
        self.send(Method::PATCH, &format!("{path}?{query}"), &headers, config.to_string()).await
    }
}

/// One line for each entry of `managedFields`: `MANAGER OPERATION SUBRESOURCE FIELDS`.
fn owners(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let text = |entry: &Value, name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    let line = |entry: &Value| {
        let about = ["manager", "operation", "subresource"].map(|name| text(entry, name)).join(" ");
        format!("{about} {}", entry["fieldsV1"])
    };
    entries.iter().map(line).collect()
}

fn config(data: &Value) -> Value {
    json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "a"}, "data": data})
}

// proves: AM-08
#[tokio::test]
async fn apply_creates_changes_and_removes() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let created = server.apply(&path, "fieldManager=one", &config(&json!({"x": "1", "y": "2"}))).await.expect(201);
    assert_eq!(owners(&created), [r#"one Apply  {"f:data":{"f:x":{},"f:y":{}}}"#]);
    let same = server.apply(&path, "fieldManager=one", &config(&json!({"x": "1", "y": "2"}))).await.expect(200);
    assert_eq!(same, created, "nothing is written");
    let imagined = server.apply(&path, "fieldManager=one&dryRun=All", &config(&json!({"x": "9"}))).await.expect(200);
    assert_eq!(imagined["data"], json!({"x": "9"}));
    let changed = server.apply(&path, "fieldManager=one", &config(&json!({"x": "3"}))).await.expect(200);
    assert_eq!(changed["data"], json!({"x": "3"}));
    assert_eq!(server.get(&path).await.expect(200), changed);
}

// proves: AM-08
#[tokio::test]
async fn a_conflict_lists_the_fields_and_force_takes_them() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    server.apply(&path, "fieldManager=one", &config(&json!({"x": "1"}))).await.expect(201);
    let wanted = config(&json!({"x": "2"}));
    let conflict = server.apply(&path, "fieldManager=two", &wanted).await.expect(409);
    let expected = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "code": 409,
        "reason": "Conflict", "message": "Apply failed with 1 conflict: conflict with \"one\": .data.x",
        "details": {"causes": [
            {"reason": "FieldManagerConflict", "message": "conflict with \"one\"", "field": ".data.x"}]}});
    assert_eq!(conflict, expected);
    let forced = server.apply(&path, "fieldManager=two&force=true", &wanted).await.expect(200);
    assert_eq!(owners(&forced), [r#"two Apply  {"f:data":{"f:x":{}}}"#]);
}

// proves: AM-08
#[tokio::test]
async fn invalid_requests_get_the_errors_of_kube_apiserver() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let one = "fieldManager=one";
    let cases = [
        (
            "",
            config(&json!({})),
            422,
            "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch",
        ),
        (one, json!({"kind": "Secret", "apiVersion": "v1"}), 400, "invalid object type: /v1, Kind=Secret"),
        (one, json!({"kind": "ConfigMap"}), 400, "invalid object type: /, Kind=ConfigMap"),
        (
            one,
            json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"managedFields": []}}),
            400,
            "metadata.managedFields must be nil",
        ),
        (
            one,
            json!({"kind": "ConfigMap", "apiVersion": "v1", "data": {"x": "1"}}),
            400,
            "the name of the object (a based on URL) was undeterminable: name must be provided",
        ),
        (
            one,
            json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "b"}}),
            400,
            "the name of the object (b) does not match the name on the URL (a)",
        ),
        (
            one,
            json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"name": "a", "uid": "u"}}),
            409,
            "Operation cannot be fulfilled on configmaps \"a\": uid mismatch: the provided object specified uid u, and no \
             existing object was found",
        ),
        (
            one,
            config(&json!({"x": 1})),
            500,
            "failed to create typed patch object (/a; /v1, Kind=ConfigMap): .data.x: expected string, got \
             &value.valueUnstructured{Value:1}",
        ),
        (
            one,
            json!("text"),
            400,
            "error decoding patch: error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go value \
             of type map[string]interface {}",
        ),
    ];
    for (query, body, code, message) in cases {
        let rejected = server.apply(&path, query, &body).await.rejection();
        assert_eq!((rejected.0, rejected.2.as_str()), (code, message));
    }
    server.apply(&path, one, &config(&json!({"x": "1"}))).await.expect(201);
    let mut stale = config(&json!({"x": "2"}));
    stale["metadata"]["resourceVersion"] = json!("1");
    assert_eq!(server.apply(&path, one, &stale).await.code, 409);
    let text = "{apiVersion: v1, kind: ConfigMap, kind: ConfigMap}";
    let headers = [("content-type", "application/apply-patch+yaml")];
    let strict = format!("{path}?{one}&fieldValidation=Strict");
    let rejected = server.send(Method::PATCH, &strict, &headers, text).await.rejection();
    let expected = "error strict decoding patch: error converting YAML to JSON: yaml: unmarshal errors:\n  line 1: key \
                    \"kind\" already set in map";
    assert_eq!((rejected.0, rejected.2.as_str()), (400, expected));
}

// proves: AM-06
#[tokio::test]
async fn every_write_records_its_manager() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let agent = [("content-type", "application/json"), ("user-agent", "tool/v1.2 (linux/amd64)")];
    let created = server.send(Method::POST, MAPS, &agent, map("a").to_string()).await.expect(201);
    assert_eq!(owners(&created), [r#"tool Update  {"f:data":{".":{},"f:k":{}}}"#]);
    let patch = json!({"data": {"l": "w"}});
    let patched = server.patch(&format!("{path}?fieldManager=patcher"), "merge-patch", &patch).await.expect(200);
    let both = [r#"patcher Update  {"f:data":{"f:l":{}}}"#, r#"tool Update  {"f:data":{".":{},"f:k":{}}}"#];
    let mut found = owners(&patched);
    found.sort();
    assert_eq!(found, both);
    let mut wanted = patched.clone();
    wanted["data"] = json!({"k": "x"});
    wanted["metadata"].as_object_mut().expect("metadata").remove("managedFields");
    let replaced = server.put(&format!("{path}?fieldManager=editor"), &wanted).await.expect(200);
    let mut found = owners(&replaced);
    found.sort();
    assert_eq!(found, [r#"editor Update  {"f:data":{"f:k":{}}}"#, r#"tool Update  {"f:data":{}}"#]);
}

// proves: AM-06
#[tokio::test]
async fn an_empty_list_deletes_the_owners() {
    let server = Server::start().await;
    for (name, list) in [("a", json!([])), ("b", json!([{}]))] {
        let created = server.post(MAPS, &map(name)).await.expect(201);
        assert_eq!(owners(&created).len(), 1);
        let patch = json!({"metadata": {"managedFields": list}});
        let patched = server.patch(&format!("{MAPS}/{name}"), "merge-patch", &patch).await.expect(200);
        assert_eq!(patched["metadata"].get("managedFields"), None);
    }
}

// proves: AM-06
#[tokio::test]
async fn an_object_that_is_too_large_with_its_owners_is_stored_without_them() {
    const KEYS: usize = 100_000;
    let server = Server::start().await;
    let mut large = map("a");
    large["data"] =
        (0..KEYS).map(|number| (format!("k{number:05}"), json!(""))).collect::<serde_json::Map<_, _>>().into();
    let created = server.post(MAPS, &large).await.expect(201);
    assert_eq!(created["metadata"].get("managedFields"), None);
    let patch = json!({"metadata": {"labels": {"x": "y"}}});
    let patched = server.patch(&format!("{MAPS}/a"), "merge-patch", &patch).await.expect(200);
    assert_eq!(patched["data"].as_object().map(serde_json::Map::len), Some(KEYS));
}

// proves: AM-08
#[tokio::test]
async fn status_and_scale_have_owners_of_their_own() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    server.post(&format!("{DEPLOYMENTS}?fieldManager=one"), &deployment("d")).await.expect(201);
    let scale =
        json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": {"name": "d"}, "spec": {"replicas": 5}});
    let rejected = server.apply(&format!("{path}/scale"), "fieldManager=two", &scale).await.rejection();
    let message = "Apply failed with 1 conflict: conflict with \"one\" using autoscaling/v1: .spec.replicas";
    assert_eq!((rejected.0, rejected.2.as_str()), (409, message));
    let scaled = server.apply(&format!("{path}/scale"), "fieldManager=two&force=1", &scale).await.expect(200);
    assert_eq!(scaled["spec"]["replicas"], 5);
    let status = json!({"kind": "Deployment", "apiVersion": "apps/v1", "metadata": {"name": "d", "labels": {"x": "y"}},
        "spec": {"replicas": 9}, "status": {"replicas": 4}});
    let object = server.apply(&format!("{path}/status"), "fieldManager=three", &status).await.expect(200);
    assert_eq!((&object["spec"]["replicas"], &object["status"]["replicas"]), (&json!(5), &json!(4)));
    let found = owners(&object);
    assert_eq!(found[0], r#"two Apply scale {"f:spec":{"f:replicas":{}}}"#);
    assert_eq!(found[1], r#"three Apply status {"f:status":{"f:replicas":{}}}"#);
    let absent = server.apply(&format!("{DEPLOYMENTS}/none/status"), "fieldManager=three", &status).await;
    assert_eq!(absent.code, 400, "the name differs");
}

// proves: AM-08
#[tokio::test]
async fn managers_that_apply_at_the_same_time_all_succeed() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let applies = (0..12).map(|number| {
        let (server, path) = (&server, &path);
        async move {
            let config = config(&json!({format!("key{number}"): "v"}));
            server.apply(path, &format!("fieldManager=m{number}"), &config).await.code
        }
    });
    let codes = futures::future::join_all(applies).await;
    assert_eq!(codes.iter().filter(|code| **code == 201).count(), 1, "{codes:?}");
    let object = server.get(&path).await.expect(200);
    assert_eq!(owners(&object).len(), 12);
    assert_eq!(object["data"].as_object().map(serde_json::Map::len), Some(12));
}

// proves: AM-08
#[tokio::test]
async fn an_event_is_applied_in_both_of_its_versions() {
    let server = Server::start().await;
    let event = json!({"kind": "Event", "apiVersion": "events.k8s.io/v1", "metadata": {"name": "e", "namespace": "default"},
        "eventTime": "2026-01-01T00:00:00.000000Z", "reportingController": "x/y", "reportingInstance": "i",
        "action": "Do", "reason": "Why", "type": "Normal", "note": "text", "regarding": {"namespace": "default"}});
    let path = "/apis/events.k8s.io/v1/namespaces/default/events/e";
    let created = server.apply(path, "fieldManager=one", &event).await.expect(201);
    assert!(owners(&created)[0].contains("\"f:note\":{}"), "{created}");
    let shown = server.get("/api/v1/namespaces/default/events/e").await.expect(200);
    assert_eq!(shown["message"], "text");
    assert_eq!(shown["metadata"]["managedFields"][0]["apiVersion"], "events.k8s.io/v1");
}

#[tokio::test]
async fn a_configuration_with_another_uid_is_invalid_unless_its_resource_version_is_old_too() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    server.post(MAPS, &map("a")).await.expect(201);
    let mut other = map("a");
    other["metadata"]["uid"] = json!("x");
    let message = "ConfigMap \"a\" is invalid: metadata.uid: Invalid value: \"x\": field is immutable";
    let rejection = server.apply(&path, "fieldManager=one", &other).await.rejection();
    assert_eq!(rejection, (422, "Invalid".into(), message.into()));
    other["metadata"]["resourceVersion"] = json!("1");
    assert_eq!(server.apply(&path, "fieldManager=one", &other).await.code, 409);
    assert_eq!(server.patch(&path, "merge-patch", &other).await.code, 409);
}

#[tokio::test]
async fn replicas_have_no_owner_after_scaling_to_zero() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    let scale = format!("{path}/scale?fieldManager=scaler");
    server.apply(&path, "fieldManager=helm", &deployment("d")).await.expect(201);
    for (steps, code) in [(&[0][..], 200), (&[0, 5][..], 200), (&[5][..], 409)] {
        for replicas in steps {
            server.patch(&scale, "merge-patch", &json!({"spec": {"replicas": replicas}})).await.expect(200);
        }
        assert_eq!(server.apply(&path, "fieldManager=helm", &deployment("d")).await.code, code, "{steps:?}");
    }
}

#[tokio::test]
async fn an_applied_scale_changes_only_the_replicas() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    let mut object = deployment("d");
    object["metadata"]["labels"] = json!({"required": "yes"});
    object["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/last-applied-configuration": "{}"});
    object["spec"]["minReadySeconds"] = json!(7);
    server.post(DEPLOYMENTS, &object).await.expect(201);
    // An apply removes the fields that its manager no longer sends.
    let forged = json!({"manager": "kubectl", "operation": "Apply", "subresource": "scale", "apiVersion": "apps/v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": {"f:labels": {"f:required": {}}}, "f:spec": {"f:minReadySeconds": {}}}});
    let patch = json!({"metadata": {"managedFields": [forged]}});
    let mut expected = server.patch(&path, "merge-patch", &patch).await.expect(200);

    let mut scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "spec": {"replicas": 5}});
    server.apply(&format!("{path}/scale"), "fieldManager=kubectl", &scale).await.expect(200);
    let scaled = server.get(&path).await.expect(200);
    expected["spec"]["replicas"] = json!(5);
    for part in ["/spec", "/metadata/labels", "/metadata/annotations"] {
        assert_eq!(scaled.pointer(part), expected.pointer(part), "{part}");
    }
    for precondition in [json!({"uid": "other"}), json!({"resourceVersion": "1"})] {
        scale["metadata"] = precondition;
        server.apply(&format!("{path}/scale"), "fieldManager=kubectl", &scale).await.expect(409);
    }
}

#[tokio::test]
async fn an_applied_scale_must_match_its_schema() {
    let server = Server::start().await;
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    for (key, value, error) in [
        ("metadata", json!("x"), ".metadata: expected map"),
        ("spec", json!(3), ".spec: expected map"),
        ("spec", json!({"replica": 3}), ".spec.replica: field not declared in schema"),
    ] {
        let scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", key: value});
        let (code, _, message) =
            server.apply(&format!("{DEPLOYMENTS}/d/scale"), "fieldManager=one", &scale).await.rejection();
        let start = format!("failed to create typed patch object (/; autoscaling/v1, Kind=Scale): {error}");
        assert!(code == 500 && message.starts_with(&start), "{code} {message}");
    }
}

#[tokio::test]
async fn a_first_apply_of_the_scale_records_owners_only_for_the_replicas() {
    let server = Server::start().await;
    let path = format!("{DEPLOYMENTS}/d");
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    server.patch(&path, "merge-patch", &json!({"metadata": {"managedFields": [{}]}})).await.expect(200);
    let scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "spec": {"replicas": 5}});
    server.apply(&format!("{path}/scale"), "fieldManager=one", &scale).await.expect(409);
    server.apply(&format!("{path}/scale"), "fieldManager=one&force=true", &scale).await.expect(200);
    assert_eq!(owners(&server.get(&path).await.expect(200)), [r#"one Apply scale {"f:spec":{"f:replicas":{}}}"#]);
}

#[tokio::test]
async fn an_apply_may_omit_the_name_but_not_clear_it() {
    let (server, path) = (Server::start().await, format!("{MAPS}/a"));
    server.post(MAPS, &map("a")).await.expect(201);
    for (metadata, code) in [(json!({}), 200), (json!({"name": null}), 400), (json!({"name": ""}), 400)] {
        let config = json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata});
        server.apply(&path, "fieldManager=one", &config).await.expect(code);
    }
}
