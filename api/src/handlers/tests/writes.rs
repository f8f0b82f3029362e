//! Create and update.

use super::{MAPS, Server, deployment, map, pod};
use ::http::Method;
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};

// proves: AM-01
// proves: AM-06
#[tokio::test]
async fn an_object_can_be_read_from_its_creation_until_its_deletion() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let created = server.post(MAPS, &map("a")).await.expect(201);
    assert_eq!(created["metadata"]["namespace"], "default");
    assert!(created["metadata"]["uid"].as_str().is_some_and(|uid| uid.len() == 36), "{created}");
    assert!(created["metadata"]["creationTimestamp"].is_string());
    assert_eq!(server.get(&path).await.expect(200), created);

    let mut wanted = created.clone();
    wanted["data"]["k"] = "w".into();
    let updated = server.put(&path, &wanted).await.expect(200);
    assert_eq!(updated["data"]["k"], "w");
    assert_eq!(updated["metadata"]["uid"], created["metadata"]["uid"]);
    assert_ne!(updated["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);

    let list = server.get(MAPS).await.expect(200);
    let mut item = updated.clone();
    item.as_object_mut().expect("an object").retain(|key, _| !matches!(key.as_str(), "kind" | "apiVersion"));
    assert_eq!((&list["kind"], &list["items"][0]), (&json!("ConfigMapList"), &item), "the list says the kind for all");
    let gone = server.delete(&path).await.expect(200);
    assert_eq!(gone["status"], "Success");
    assert_eq!(gone["details"], json!({"name": "a", "kind": "configmaps", "uid": created["metadata"]["uid"]}));
    assert_eq!(server.get(&path).await.code, 404);
}

// proves: AM-31
#[tokio::test]
async fn a_create_ignores_a_malformed_resource_version() {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "resourceVersion": "abc"}});
    let created = Server::start().await.post(MAPS, &object).await.expect(201);
    assert!(created["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().is_ok(), "{created}");
}

#[tokio::test]
async fn invalid_creates_get_the_messages_of_kube_apiserver() {
    let server = Server::start().await;
    server.post(MAPS, &map("there")).await.expect(201);
    let with = |change: &dyn Fn(&mut serde_json::Value)| {
        let mut object = map("x");
        change(&mut object);
        object
    };
    let cases = [
        (MAPS, map("there"), 409, "AlreadyExists", "configmaps \"there\" already exists"),
        ("/api/v1/namespaces/nowhere/configmaps", map("x"), 404, "NotFound", "namespaces \"nowhere\" not found"),
        (
            MAPS,
            with(&|object| object["metadata"]["namespace"] = "other".into()),
            400,
            "BadRequest",
            "the namespace of the provided object does not match the namespace sent on the request",
        ),
        (
            MAPS,
            with(&|object| object["metadata"]["resourceVersion"] = "5".into()),
            500,
            "",
            "resourceVersion should not be set on objects to be created",
        ),
        (
            MAPS,
            with(&|object| object["metadata"] = json!({"resourceVersion": "5"})),
            422,
            "Invalid",
            "ConfigMap \"\" is invalid: metadata.name: Required value: name or generateName is required",
        ),
        (
            MAPS,
            with(&|object| object["metadata"] = json!({})),
            422,
            "Invalid",
            "ConfigMap \"\" is invalid: metadata.name: Required value: name or generateName is required",
        ),
        (
            MAPS,
            pod("x"),
            400,
            "BadRequest",
            "Pod in version \"v1\" cannot be handled as a ConfigMap: converting (v1.Pod) to (core.ConfigMap): unknown \
             conversion",
        ),
        (
            MAPS,
            with(&|object| object["data"] = json!("text")),
            400,
            "BadRequest",
            "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: json: cannot unmarshal string into Go struct \
             field ConfigMap.data of type map[string]string",
        ),
    ];
    for (path, object, code, reason, message) in cases {
        let reply = server.post(path, &object).await;
        assert_eq!(reply.rejection(), (code, reason.to_owned(), message.to_owned()));
    }
}

#[tokio::test]
async fn bodies_that_are_no_objects_are_rejected() {
    let server = Server::start().await;
    for (body, media_type, code) in [
        ("{", "application/json", 400),
        ("", "application/json", 400),
        ("[]", "application/json", 400),
        ("a: *x\n", "application/yaml", 400),
        ("\0", "application/json", 400),
        ("{}", "text/plain", 415),
        ("[]", "Application/JSON", 400),
    ] {
        let reply = server.send(Method::POST, MAPS, &[("content-type", media_type)], body).await;
        assert_eq!(reply.code, code, "{body:?} {reply:?}");
    }
}

// proves: AM-26
#[tokio::test]
async fn requests_and_responses_can_be_yaml() {
    let server = Server::start().await;
    let body = "kind: ConfigMap\napiVersion: v1\nmetadata:\n  name: yam\ndata:\n  k: \"1\"\n";
    let headers = [("content-type", "application/yaml"), ("accept", "application/yaml")];
    let reply = server.send(Method::POST, MAPS, &headers, body).await;
    assert_eq!((reply.code, reply.headers["content-type"].as_bytes()), (201, &b"application/yaml"[..]));
    assert!(reply.bytes.windows(6).any(|line| line == b"\nkind:"), "{reply:?}");
    assert_eq!(server.get(&format!("{MAPS}/yam")).await.expect(200)["data"], json!({"k": "1"}));
}

static CALLS: AtomicUsize = AtomicUsize::new(0);

fn colliding(base: &str) -> String {
    format!("{base}{}", CALLS.fetch_add(1, Ordering::Relaxed) / 3)
}

// proves: AM-02
#[tokio::test]
async fn a_unique_name_is_generated_in_at_most_eight_attempts() {
    let server = Server::with(|registry| registry.with_name_generator(colliding)).await;
    let generated =
        json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {"generateName": "g-"}, "data": {"k": "v"}});
    let first = server.post(MAPS, &generated).await.expect(201);
    let second = server.post(MAPS, &generated).await.expect(201);
    assert_eq!((&first["metadata"]["name"], &second["metadata"]["name"]), (&json!("g-0"), &json!("g-1")));
    assert_eq!(second["data"], generated["data"], "the content survives a collision");

    let server = Server::with(|registry| registry.with_name_generator(|base| format!("{base}same"))).await;
    server.post(MAPS, &generated).await.expect(201);
    let reply = server.post(MAPS, &generated).await;
    let message =
        "configmaps \"g-same\" already exists, the server was not able to generate a unique name for the object";
    assert_eq!(reply.rejection(), (409, "AlreadyExists".into(), message.into()));
    assert_eq!(reply.json()["details"]["retryAfterSeconds"], 1);
}

#[tokio::test]
async fn errors_of_admission_show_generate_name_if_the_object_has_no_name() {
    let server = Server::start().await;
    let mut pod = super::pod("p");
    pod["metadata"] = json!({"generateName": "web-"});
    pod["spec"]["priorityClassName"] = "nosuch".into();
    let reply = server.post("/api/v1/namespaces/default/pods", &pod).await;
    let message = "pods \"web-\" is forbidden: no PriorityClass with name nosuch was found";
    assert_eq!(reply.rejection(), (403, "Forbidden".into(), message.into()));
    pod["spec"]["priorityClassName"] = "".into();
    pod["spec"]["overhead"] = json!({"cpu": "1"});
    let reply = server.post("/api/v1/namespaces/default/pods", &pod).await;
    let message = "pods \"web-\" is forbidden: pod rejected: Pod Overhead set without corresponding RuntimeClass defined \
                   Overhead";
    assert_eq!(reply.rejection().2, message);
    pod["spec"]["runtimeClassName"] = "x".into();
    let reply = server.post("/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(reply.rejection().2, "pods \"web-\" is forbidden: pod rejected: RuntimeClass \"x\" not found");
}

// proves: AM-03
#[tokio::test]
async fn an_update_with_an_old_resource_version_is_a_conflict_and_without_one_wins() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    let old = server.post(MAPS, &map("a")).await.expect(201);
    let mut newer = old.clone();
    newer["data"]["k"] = "2".into();
    server.put(&path, &newer).await.expect(200);
    let message = "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your \
                   changes to the latest version and try again";
    assert_eq!(server.put(&path, &newer).await.rejection(), (409, "Conflict".into(), message.into()));
    assert_eq!(server.put(&path, &map("a")).await.expect(200)["data"]["k"], "v");
    let mut stranger = map("a");
    stranger["metadata"]["uid"] = "other".into();
    let (code, _, message) = server.put(&path, &stranger).await.rejection();
    assert_eq!(code, 409);
    assert!(message.contains("Precondition failed: UID in precondition: other, UID in object meta: "), "{message}");
}

// proves: AM-03
#[tokio::test]
async fn an_update_that_changes_nothing_writes_nothing() {
    let server = Server::start().await;
    let created = server.post(MAPS, &map("a")).await.expect(201);
    assert_eq!(server.put(&format!("{MAPS}/a"), &map("a")).await.expect(200), created);
}

#[tokio::test]
async fn invalid_updates_get_the_messages_of_kube_apiserver() {
    let server = Server::start().await;
    let path = format!("{MAPS}/a");
    assert_eq!(
        server.put(&path, &map("a")).await.rejection(),
        (404, "NotFound".into(), "configmaps \"a\" not found".into())
    );
    server.post(MAPS, &map("a")).await.expect(201);
    assert_eq!(
        server.put(&path, &map("b")).await.rejection(),
        (400, "BadRequest".into(), "the name of the object (b) does not match the name on the URL (a)".into())
    );
}

// proves: AM-06
#[tokio::test]
async fn the_generation_counts_changes_of_the_spec() {
    let server = Server::start().await;
    let all = "/apis/apps/v1/namespaces/default/deployments";
    let path = format!("{all}/d");
    let mut object = server.post(all, &deployment("d")).await.expect(201);
    assert_eq!(object["metadata"]["generation"], 1);
    object["spec"]["replicas"] = 3.into();
    object["metadata"]["generation"] = 77.into();
    object["status"] = json!({"replicas": 9});
    let object = server.put(&path, &object).await.expect(200);
    assert_eq!(object["metadata"]["generation"], 2);
    assert_eq!(object["status"].get("replicas"), None);
    let labelled = server.patch(&path, "merge-patch", &json!({"metadata": {"labels": {"x": "y"}}})).await.expect(200);
    assert_eq!(labelled["metadata"]["generation"], 2);
}

// proves: AM-10
#[tokio::test]
async fn a_dry_run_does_everything_but_store() {
    let server = Server::start().await;
    let dry = |path: &str| format!("{path}?dryRun=All");
    let path = format!("{MAPS}/a");
    let imagined = server.post(&dry(MAPS), &map("a")).await.expect(201);
    assert!(imagined["metadata"]["uid"].is_string());
    assert_eq!(server.get(&path).await.code, 404);
    let created = server.post(MAPS, &map("a")).await.expect(201);
    assert_eq!(server.post(&dry(MAPS), &map("a")).await.code, 409);
    let mut changed = map("a");
    changed["data"]["k"] = "new".into();
    assert_eq!(server.put(&dry(&path), &changed).await.expect(200)["data"]["k"], "new");
    let patch = json!({"data": {"k": "new"}});
    assert_eq!(server.patch(&dry(&path), "merge-patch", &patch).await.expect(200)["data"]["k"], "new");
    server.delete(&dry(&path)).await.expect(200);
    server.delete(&dry(MAPS)).await.expect(200);
    assert_eq!(server.get(&path).await.expect(200), created);
    let rejected = server.post(&format!("{MAPS}?dryRun=yes"), &map("b")).await;
    assert_eq!(rejected.code, 422);
}

// proves: AM-11
#[tokio::test]
async fn unknown_fields_are_dropped_warned_about_or_rejected() {
    let server = Server::start().await;
    let mut object = map("a");
    object["dota"] = json!({"k": "v"});
    let warned = server.post(MAPS, &object).await;
    assert_eq!(warned.warnings, ["unknown field \"dota\""]);
    assert_eq!(warned.expect(201).get("dota"), None);
    object["metadata"]["name"] = "b".into();
    let ignored = server.post(&format!("{MAPS}?fieldValidation=Ignore"), &object).await;
    assert_eq!((ignored.code, ignored.warnings.len()), (201, 0));
    object["metadata"]["name"] = "c".into();
    let message = "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: unknown field \
                   \"dota\"";
    let rejected = server.post(&format!("{MAPS}?fieldValidation=Strict"), &object).await;
    assert_eq!(rejected.rejection(), (400, "BadRequest".into(), message.into()));
}

#[tokio::test]
async fn events_are_stored_with_a_time_to_live() {
    let server = Server::start().await;
    let kind = server.handlers.registry().kinds().stored("", "events").expect("served");
    assert_eq!(kind.ttl(), Some(std::time::Duration::from_secs(3600)));
    let event = json!({"kind": "Event", "apiVersion": "v1", "metadata": {"name": "e"}, "reason": "Test",
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"}, "type": "Normal", "message": "m"});
    server.post("/api/v1/namespaces/default/events", &event).await.expect(201);
    let found = server.get("/api/v1/namespaces/default/events?fieldSelector=reason%3DTest").await.expect(200);
    assert_eq!(found["items"].as_array().map(Vec::len), Some(1));
}

// proves: AM-51
#[tokio::test]
async fn a_new_cluster_has_its_system_objects_and_starting_again_changes_nothing() {
    let server = Server::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    for path in [
        "/api/v1/namespaces/default",
        "/api/v1/namespaces/kube-system",
        "/api/v1/namespaces/kube-public",
        "/api/v1/namespaces/kube-node-lease",
        "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical",
        "/apis/scheduling.k8s.io/v1/priorityclasses/system-cluster-critical",
        &format!("{rbac}/clusterroles/cluster-admin"),
        &format!("{rbac}/clusterroles/system:controller:deployment-controller"),
        &format!("{rbac}/clusterrolebindings/system:kube-scheduler"),
        &format!("{rbac}/namespaces/kube-system/roles/extension-apiserver-authentication-reader"),
    ] {
        server.get(path).await.expect(200);
    }
    let service = server.get("/api/v1/namespaces/default/services/kubernetes").await.expect(200);
    assert_eq!(service["spec"]["clusterIP"], "10.96.0.1");
    assert_eq!(service["spec"]["ports"][0]["port"], 443);
    let revision = |list: serde_json::Value| list["metadata"]["resourceVersion"].clone();
    let before = revision(server.get("/api/v1/namespaces").await.expect(200));
    crate::bootstrap::run(server.handlers.registry(), None).await.expect("again");
    assert_eq!(revision(server.get("/api/v1/namespaces").await.expect(200)), before);
}

#[tokio::test]
async fn a_default_binding_with_another_role_is_replaced_unless_it_is_protected() {
    let server = Server::start().await;
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let path = format!("{bindings}/system:basic-user");
    let default = server.get(&path).await.expect(200);
    for autoupdate in ["true", "false"] {
        let annotations = json!({"rbac.authorization.kubernetes.io/autoupdate": autoupdate});
        let mut changed = default.clone();
        changed["metadata"] = json!({"name": "system:basic-user", "annotations": annotations});
        changed["roleRef"]["name"] = json!("cluster-admin");
        changed["subjects"][0]["name"] = json!("operators");
        server.delete(&path).await.expect(200);
        server.post(bindings, &changed).await.expect(201);
        crate::bootstrap::run(server.handlers.registry(), None).await.expect("again");
        let found = server.get(&path).await.expect(200);
        let wanted = if autoupdate == "true" { &default } else { &changed };
        assert_eq!((&found["roleRef"], &found["subjects"]), (&wanted["roleRef"], &wanted["subjects"]));
    }
}

#[tokio::test]
async fn an_update_creates_where_the_kind_allows_it() {
    let server = Server::start().await;
    let lease = json!({"kind": "Lease", "apiVersion": "coordination.k8s.io/v1", "metadata": {"name": "l"}, "spec": {}});
    let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    let created = server.put(path, &lease).await.expect(201);
    assert_eq!(server.get(path).await.expect(200), created);
}

#[tokio::test]
async fn admission_adds_fields_to_a_new_pod() {
    let server = Server::start().await;
    let mut object = pod("p");
    object["spec"]["priorityClassName"] = "system-node-critical".into();
    let created = server.post("/api/v1/namespaces/default/pods", &object).await.expect(201);
    assert_eq!(created["spec"]["priority"], 2_000_001_000);
    assert_eq!(created["spec"]["serviceAccountName"], "default");
    assert_eq!(created["spec"]["tolerations"].as_array().map(Vec::len), Some(2));
    assert_eq!(created["status"]["phase"], "Pending");
    object["metadata"]["name"] = "q".into();
    object["spec"]["priorityClassName"] = "none".into();
    let rejected = server.post("/api/v1/namespaces/default/pods", &object).await.rejection();
    assert_eq!(rejected.2, "pods \"q\" is forbidden: no PriorityClass with name none was found");
    let mut object = pod("r");
    object["spec"]["serviceAccountName"] = "ghost".into();
    let rejected = server.post("/api/v1/namespaces/default/pods", &object).await.rejection();
    let want =
        "pods \"r\" is forbidden: error looking up service account default/ghost: serviceaccount \"ghost\" not found";
    assert_eq!((rejected.0, &*rejected.2), (403, want));
}

#[tokio::test(start_paused = true)]
async fn only_claims_with_long_selectors_wait_for_the_slow_lane() {
    let server = Server::start().await;
    for resource in ["resourceclaims", "resourceclaimtemplates"] {
        let create = async |count: usize| {
            let selectors = vec![json!({"cel": {"expression": format!("{:10000}", true)}}); count];
            let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "selectors": selectors}});
            let spec = json!({"devices": {"requests": [request]}});
            let spec = if resource == "resourceclaims" { spec } else { json!({"spec": spec}) };
            let path = format!("/apis/resource.k8s.io/v1/namespaces/default/{resource}?dryRun=All");
            server.post(&path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
        };
        let slots = server.handlers.registry().lane().fill();
        create(1).await;
        let mut long = Box::pin(create(2));
        // The paused clock advances only when the request cannot go on.
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), &mut long).await.is_err(), "{resource}");
        drop(slots);
        long.await;
    }
}

#[tokio::test]
async fn every_accepted_name_fits_into_a_path_and_a_continue_token() {
    let server = Server::start().await;
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let role = |name: &str| json!({"metadata": {"name": name}});
    for name in ["a\nb".to_owned(), "a\u{7f}".to_owned(), "a".repeat(2049)] {
        let rejected = server.post(roles, &role(&name)).await.expect(422);
        assert_eq!(rejected["details"]["causes"][0]["field"], "metadata.name");
    }
    for name in ["!".repeat(2048), "z".to_owned()] {
        server.post(roles, &role(&name)).await.expect(201);
    }
    let first = server.get(&format!("{roles}?limit=1")).await.expect(200);
    let token = first["metadata"]["continue"].as_str().expect("a token");
    let second = server.get(&format!("{roles}?limit=1&continue={token}")).await.expect(200);
    assert_eq!(second["items"][0]["metadata"]["name"], "z");
    server.delete(&format!("{roles}/{}", "%21".repeat(2048))).await.expect(200);
}

#[tokio::test]
async fn an_update_of_a_deleted_lease_is_a_conflict_with_its_uid_and_creates_it_without() {
    let server = Server::start().await;
    let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    let mut lease = server.put(path, &json!({"metadata": {"name": "l"}, "spec": {}})).await.expect(201);
    server.delete(path).await.expect(200);
    let message = format!(
        "Operation cannot be fulfilled on leases.coordination.k8s.io \"l\": StorageError: invalid object, Code: 4, \
         Key: /registry/leases/default/l, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: \
         UID in precondition: {}, UID in object meta: ",
        lease["metadata"]["uid"].as_str().expect("a uid")
    );
    assert_eq!(server.put(path, &lease).await.rejection(), (409, "Conflict".into(), message));
    lease["metadata"].as_object_mut().expect("metadata").remove("uid");
    let created = server.put(path, &lease).await.expect(201);
    assert_ne!(created["metadata"]["resourceVersion"], lease["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn a_job_whose_generated_name_is_taken_gets_the_labels_of_its_next_name() {
    static NAMES: AtomicUsize = AtomicUsize::new(0);
    let generate = |base: &str| format!("{base}{}", NAMES.fetch_add(1, Ordering::Relaxed) / 2);
    let server = Server::with(|registry| registry.with_name_generator(generate)).await;
    let mut job = json!({"metadata": {"generateName": "j-"}, "spec": {"template": {"spec": super::pod("p")["spec"]}}});
    job["spec"]["template"]["spec"]["restartPolicy"] = json!("Never");
    for name in ["j-0", "j-1"] {
        let created = server.post("/apis/batch/v1/namespaces/default/jobs", &job).await.expect(201);
        assert_eq!([&created["metadata"]["name"], &created["metadata"]["labels"]["job-name"]], [name; 2]);
    }
}
