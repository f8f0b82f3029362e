//! Admission webhooks, with a real HTTPS server.

use super::*;
use crate::fairness::Fairness;
use crate::outbound::testing;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

pub(super) const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

impl Server {
    /// Creates or replaces the object `test` of a resource of admissionregistration.k8s.io. It is in effect at once.
    pub(super) async fn configure(&self, resource: &str, object: Value) {
        self.delete(&format!("{ADMISSION}/{resource}/test")).await;
        self.post(&format!("{ADMISSION}/{resource}"), &with(json!({"metadata": {"name": "test"}}), object))
            .await
            .expect(201);
    }

    pub(super) async fn hooks(&self, phase: &str, hooks: &[Value]) {
        self.configure(&format!("{phase}webhookconfigurations"), json!({"webhooks": hooks})).await;
    }
}

pub(super) fn with(mut object: Value, more: Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}

pub(super) fn rules(resource: &str) -> Value {
    json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}])
}

/// A webhook that responds by the path.
pub(super) async fn backend() -> testing::Server {
    testing::Server::start(|path, review| {
        let add = |path: &str, value: Value| {
            let patch = json!([{"op": "add", "path": path, "value": value}]);
            json!({"patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
        };
        let containers = review["request"]["object"]["spec"]["containers"].as_array().map_or(0, Vec::len);
        let metadata = &review["request"]["object"]["metadata"];
        let response = match path {
            "/deny" => json!({"allowed": false, "status": {"code": 403, "message": "no"}, "warnings": ["careful"]}),
            "/count" => add("/metadata/labels", json!({"containers": containers.to_string()})),
            "/sidecar" => add("/spec/containers/-", json!({"name": "sidecar", "image": "i", "unknown": 1})),
            "/replicas" => add("/spec/replicas", json!(7)),
            "/target" => add("/target/name", json!("chosen")),
            "/hold" => add("/spec/finalizers/-", json!("example.com/hold")),
            "/unqualified" => add("/spec/finalizers/-", json!("hold")),
            "/label" => add("/metadata/labels", json!({"a": "no spaces"})),
            "/annotation" => add("/metadata/annotations", json!({"no spaces": "a"})),
            "/phase" => add("/status/phase", json!("Terminating")),
            "/note" => add("/note", json!("changed")),
            "/move" => add("/metadata/namespace", json!("kube-system")),
            "/uid" => add("/metadata/uid", json!("chosen")),
            "/disown" => add("/metadata/managedFields/0/fieldsType", json!(null)),
            "/owner" => add(
                "/metadata/ownerReferences/-",
                review["request"]["object"]["metadata"]["ownerReferences"][0].clone(),
            ),
            // Makes the change that the annotations describe, but only after `/count` has run.
            "/late" if metadata["labels"]["containers"].is_string() => {
                let [path, value] = ["path", "value"].map(|key| metadata["annotations"][key].as_str().unwrap());
                add(path, serde_json::from_str(value).unwrap())
            }
            "/late-claim" if metadata["labels"]["containers"].is_string() => add("/spec/claimRef/uid", json!("other")),
            "/backup" => add("/metadata/annotations/backup", json!("daily")),
            "/unbind" => add("/spec", json!({})),
            "/mistype" => add("/data", json!(1)),
            _ => json!({}),
        };
        let response = with(json!({"uid": review["request"]["uid"], "allowed": true}), response);
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response})
    })
    .await
}

pub(super) fn hook(backend: &testing::Server, name: &str, resource: &str) -> Value {
    json!({"name": format!("{name}.example.com"), "clientConfig": backend.config(&format!("/{name}")), "timeoutSeconds": 30,
        "rules": rules(resource), "sideEffects": "None", "admissionReviewVersions": ["v1"]})
}

// proves: EX-11
#[tokio::test]
async fn a_validating_webhook_sees_each_write_once_and_can_deny_it() {
    let (server, backend) = (Server::start().await, backend().await);
    server.post(PODS, &pod("p")).await.expect(201);
    server.post(MAPS, &map("m")).await.expect(201);
    server.post(DEPLOYMENTS, &deployment("d")).await.expect(201);
    for (name, is_denied) in [("deny", true), ("allow", false)] {
        server.hooks("validating", &[hook(&backend, name, "*/*")]).await;
        let named = |name: &str| json!({"metadata": {"name": name}});
        let replies = [
            server.post(&format!("{MAPS}?dryRun=All"), &map("new")).await,
            server.patch(&format!("{DEPLOYMENTS}/d/scale"), "merge-patch", &json!({"spec": {"replicas": 3}})).await,
            server.put("/api/v1/namespaces/default/finalize", &named("default")).await,
            server.post(&format!("{PODS}/p/binding"), &with(named("p"), json!({"target": {"name": "n"}}))).await,
            server.post(&format!("{PODS}/p/eviction"), &named("p")).await,
            server.post("/api/v1/namespaces/default/serviceaccounts/default/token", &json!({})).await,
            server.delete(MAPS).await,
        ];
        for reply in replies {
            assert_eq!(reply.code >= 400, is_denied, "{reply:?}");
            if is_denied {
                assert_eq!(reply.rejection().2, r#"admission webhook "deny.example.com" denied the request: no"#);
                assert_eq!((reply.code, reply.warnings), (403, vec!["careful".to_owned()]));
            }
        }
        let summary = |seen: &testing::Seen| {
            let fields = ["operation", "kind/kind", "object/kind", "oldObject/kind", "name", "options/dryRun/0"];
            let field = |path| seen.body.pointer(&format!("/request/{path}")).and_then(Value::as_str).unwrap_or("-");
            fields.map(field).join(" ")
        };
        let wanted = [
            "CREATE ConfigMap ConfigMap - new All",
            "UPDATE Scale Scale Scale d -",
            "UPDATE Namespace Namespace Namespace default -",
            "CREATE Binding Binding - p -",
            "CREATE Eviction Eviction - p -",
            "CREATE TokenRequest TokenRequest - default -",
            "DELETE ConfigMap - ConfigMap m -",
        ];
        assert_eq!(backend.take().iter().map(summary).collect::<Vec<_>>(), wanted);
    }
}

#[tokio::test]
async fn webhooks_are_not_called_for_reviews() {
    let (server, backend) = (Server::start().await, backend().await);
    for phase in ["mutating", "validating"] {
        server.hooks(phase, &[hook(&backend, "deny", "*")]).await;
    }
    server.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await.expect(201);
    let access = json!({"spec": {"nonResourceAttributes": {"verb": "get", "path": "/"}}});
    server.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &access).await.expect(201);
    assert!(backend.take().is_empty());
}

// proves: EX-10
#[tokio::test]
async fn an_added_container_gets_defaults_and_a_token_and_earlier_webhooks_see_it() {
    let (server, backend) = (Server::start().await, backend().await);
    let again = with(hook(&backend, "count", "pods"), json!({"reinvocationPolicy": "IfNeeded"}));
    server.hooks("mutating", &[again, hook(&backend, "sidecar", "pods")]).await;
    let created = server.post(PODS, &pod("p")).await.expect(201);
    let sidecar = &created["spec"]["containers"][1];
    assert_eq!(created["metadata"]["labels"]["containers"], "2");
    assert_eq!(sidecar["terminationMessagePolicy"], "File");
    assert!(sidecar["unknown"].is_null() && sidecar["volumeMounts"][0]["readOnly"] == true, "{sidecar}");
    let seen = backend.take();
    assert_eq!(seen.iter().map(|seen| &*seen.path).collect::<Vec<_>>(), ["/count", "/sidecar", "/count"]);
    assert!(seen[0].body["request"]["object"]["metadata"]["creationTimestamp"].is_null());
}

#[tokio::test]
async fn patches_apply_to_the_kind_and_version_that_the_webhook_sees() {
    let (server, backend) = (Server::start().await, backend().await);
    let mut note = hook(&backend, "note", "events");
    note["rules"][0]["apiGroups"] = json!(["events.k8s.io"]);
    server.hooks("mutating", &[hook(&backend, "replicas", "*/scale"), note.clone()]).await;
    assert_eq!(server.post(DEPLOYMENTS, &deployment("d")).await.expect(201)["spec"]["replicas"], 2);
    let scaled = server.patch(&format!("{DEPLOYMENTS}/d/scale"), "merge-patch", &json!({})).await;
    assert_eq!(scaled.expect(200)["spec"]["replicas"], 7);
    let event =
        json!({"metadata": {"generateName": "e"}, "involvedObject": {"namespace": "default"}, "message": "own"});
    for (policy, message) in [("Equivalent", "changed"), ("Exact", "own")] {
        server.hooks("mutating", &[with(note.clone(), json!({"matchPolicy": policy}))]).await;
        assert_eq!(server.post("/api/v1/namespaces/default/events", &event).await.expect(201)["message"], message);
    }
}

#[tokio::test]
async fn a_patch_of_a_binding_chooses_the_node() {
    let (server, backend) = (Server::start().await, backend().await);
    server.post(PODS, &pod("p")).await.expect(201);
    server.hooks("mutating", &[hook(&backend, "target", "pods/binding")]).await;
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "n"}});
    server.post(&format!("{PODS}/p/binding"), &binding).await.expect(201);
    assert_eq!(server.get(&format!("{PODS}/p")).await.expect(200)["spec"]["nodeName"], "chosen");
}

#[tokio::test]
async fn a_patch_of_finalize_is_validated_and_cannot_change_the_status() {
    const FINALIZE: &str = "/api/v1/namespaces/default/finalize";
    let (server, backend) = (Server::start().await, backend().await);
    let hooks = |names: [&str; 2]| names.map(|name| hook(&backend, name, "namespaces/finalize"));
    let namespace = json!({"metadata": {"name": "default"}, "spec": {"finalizers": ["kubernetes"]}});
    server.hooks("mutating", &hooks(["hold", "phase"])).await;
    let written = server.put(FINALIZE, &namespace).await.expect(200);
    assert_eq!(written["spec"]["finalizers"], json!(["kubernetes", "example.com/hold"]));
    assert_eq!(written["status"]["phase"], "Active");
    for (name, field) in
        [("unqualified", "spec.finalizers"), ("label", "metadata.labels"), ("annotation", "metadata.annotations")]
    {
        server.hooks("mutating", &hooks([name, "phase"])).await;
        assert_eq!(server.put(FINALIZE, &namespace).await.expect(422)["details"]["causes"][0]["field"], field);
    }
}

#[tokio::test]
async fn a_write_records_its_seats_only_while_a_webhook_exists() {
    let (server, backend) = (Server::start().await, backend().await);
    let fairness = Fairness::new(Arc::clone(server.handlers.registry()));
    let records_seats = async || {
        let info = RequestInfo::from_parts(&Method::POST, MAPS, "").unwrap();
        let cx = Arc::new(RequestContext::new(info, Arc::clone(&server.user)));
        let _seat = fairness.enter(&fairness.classify(&cx), &cx, None).await.unwrap();
        cx.seats.get().is_some()
    };
    for phase in ["mutating", "validating"] {
        assert!(!records_seats().await, "{phase}");
        server.hooks(phase, &[hook(&backend, "deny", "pods")]).await;
        assert!(records_seats().await, "{phase}");
        server.delete(&format!("{ADMISSION}/{phase}webhookconfigurations/test")).await.expect(200);
    }
}

#[tokio::test]
async fn a_patch_cannot_move_or_corrupt_an_object() {
    let (server, backend) = (Server::start().await, backend().await);
    server.post(MAPS, &map("old")).await.expect(201);
    for (name, created, updated) in [("move", 400, 400), ("mistype", 500, 500), ("uid", 201, 409)] {
        server.hooks("mutating", &[hook(&backend, name, "configmaps")]).await;
        assert_ne!(server.post(MAPS, &map("new")).await.expect(created)["metadata"]["uid"], "chosen");
        server.put(&format!("{MAPS}/old"), &map("old")).await.expect(updated);
    }
}

#[tokio::test]
async fn a_patch_cannot_make_the_owners_of_fields_unreadable() {
    let (server, backend) = (Server::start().await, backend().await);
    server.hooks("mutating", &[hook(&backend, "disown", "configmaps")]).await;
    let created = server.post(MAPS, &map("m")).await;
    assert_eq!(created.json()["metadata"]["managedFields"][0]["fieldsType"], "FieldsV1");
    assert_eq!(created.warnings, [".metadata.managedFields was in an invalid state after admission"]);
}

#[tokio::test]
async fn selectors_conditions_and_the_failure_policy_decide_the_outcome() {
    let (server, backend) = (Server::start().await, backend().await);
    let conditions = |expression: &str| json!({"matchConditions": [{"name": "c", "expression": expression}]});
    let namespace = |name: &str| json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}});
    for (name, settings, code, message) in [
        ("deny", namespace("other"), 201, ""),
        ("deny", namespace("default"), 403, "denied"),
        ("deny", json!({"objectSelector": {"matchLabels": {"a": "b"}}}), 201, ""),
        ("deny", conditions("request.userInfo.username != 'tester'"), 201, ""),
        ("deny", conditions("authorizer.requestResource.check('x').allowed()"), 403, "denied"),
        ("deny", conditions("authorizer.serviceAccount('a', 'b').path('/x').check('get').allowed()"), 201, ""),
        ("allow", conditions("object.x == 1"), 403, "expression 'object.x == 1' resulted in error: no such key: x"),
        ("fail", json!({}), 500, r#"failed calling webhook "fail.example.com""#),
        ("fail", json!({"failurePolicy": "Ignore"}), 201, ""),
        ("deny", json!({"failurePolicy": "Ignore"}), 403, "denied"),
        ("hang", json!({"timeoutSeconds": 1}), 500, "/hang?timeout=1s\": context deadline exceeded"),
    ] {
        server.hooks("validating", &[with(hook(&backend, name, "configmaps"), settings)]).await;
        let reply = server.post(&format!("{MAPS}?dryRun=All"), &map("m")).await.expect(code);
        assert!(reply["message"].as_str().unwrap_or_default().contains(message), "{reply}");
    }
}

#[tokio::test]
async fn a_denial_that_is_too_large_to_read_is_not_ignored() {
    let backend = testing::Server::start(|path, review| {
        let status = match path {
            "/long" => json!({"message": "x".repeat(8 << 20)}),
            _ => json!({"details": {"causes": vec![json!({"field": "a"}); 100_000]}}),
        };
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview",
            "response": {"uid": review["request"]["uid"], "allowed": false, "status": status}})
    })
    .await;
    let server = Server::start().await;
    for (name, cause) in [("long", "the response is larger than"), ("causes", "bytes of memory")] {
        let optional = with(hook(&backend, name, "configmaps"), json!({"failurePolicy": "Ignore"}));
        server.hooks("validating", &[optional]).await;
        let reply = server.post(MAPS, &map("m")).await.expect(500);
        assert!(reply["message"].as_str().unwrap().contains(cause), "{reply}");
    }
}

#[tokio::test]
async fn a_response_that_is_too_deep_to_read_is_not_ignored() {
    let backend = testing::Server::start(|path, review| {
        let deep = (0..api_machinery::codec::NESTING_DEPTH_MAX).fold(json!(1), |inner, _| json!([inner]));
        let patch = json!([{"op": "add", "path": "/deep", "value": deep}]).to_string();
        let response = match path {
            "/patch" => json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)}),
            _ => json!({"allowed": false}),
        };
        let response = with(response, json!({"uid": review["request"]["uid"]}));
        // Many webhooks return the review with its request.
        let request = (path == "/echo").then(|| json!({"object": deep}));
        json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "request": request, "response": response})
    })
    .await;
    let server = Server::start().await;
    for name in ["echo", "patch"] {
        let optional = with(hook(&backend, name, "configmaps"), json!({"failurePolicy": "Ignore"}));
        server.hooks("mutating", &[optional]).await;
        let reply = server.post(MAPS, &map("m")).await.expect(500);
        assert!(reply["message"].as_str().unwrap().contains("exceeded max depth"), "{reply}");
    }
}

// proves: EX-26
#[tokio::test]
async fn a_webhook_gets_the_credentials_for_its_host_and_phase() {
    let (first, second) = (backend().await, backend().await);
    let user = |name: &str, token: &str| json!({"name": name, "user": {"token": token}});
    let users = [user(&format!("127.0.0.1:{}", first.port), "own"), user("127.0.0.1", "443"), user("u", "current")];
    let kubeconfig =
        json!({"users": users, "current-context": "c", "contexts": [{"name": "c", "context": {"user": "u"}}]});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), kubeconfig.to_string()).unwrap();
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "WebhookAdmissionConfiguration",
        "kubeConfigFile": file.path()});
    let settings = json!([{"name": "ValidatingAdmissionWebhook", "configuration": configuration}]);
    let server = super::plugins::server_with("", "", settings).await;
    for phase in ["mutating", "validating"] {
        server.hooks(phase, &[hook(&first, "a", "configmaps"), hook(&second, "b", "configmaps")]).await;
    }
    server.post(MAPS, &map("m")).await.expect(201);
    for (webhook, wanted) in [(first, "Bearer own"), (second, "Bearer current")] {
        let headers: Vec<_> = webhook.take().into_iter().map(|seen| seen.authorization).collect();
        assert_eq!(headers, [None, Some(::http::HeaderValue::from_static(wanted))]);
    }
}

#[tokio::test]
async fn a_webhook_can_deny_connections() {
    let (server, backend) = (Server::start().await, backend().await);
    server.hooks("validating", &[hook(&backend, "deny", "pods/*")]).await;
    for (path, options) in [
        ("attach?stdin=true&container=c", json!({"kind": "PodAttachOptions", "stdin": true, "container": "c"})),
        ("exec?command=sh", json!({"kind": "PodExecOptions", "command": ["sh"]})),
        ("portforward?ports=80", json!({"kind": "PodPortForwardOptions", "ports": [80]})),
        ("proxy/a", json!({"kind": "PodProxyOptions", "path": "/a"})),
    ] {
        server.get(&format!("{PODS}/p/{path}")).await.expect(403);
        let request = backend.take()[0].body["request"].take();
        assert_eq!(request["operation"], "CONNECT");
        assert_eq!(request["object"], with(options, json!({"apiVersion": "v1"})));
    }
}

#[tokio::test]
async fn many_connections_of_one_user_do_not_fill_the_queue_of_a_webhook() {
    let backend = testing::Server::start(|_, review| match &review["request"] {
        request if request["operation"] == "CONNECT" => json!("hang"),
        request => json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview",
            "response": {"uid": request["uid"], "allowed": true}}),
    })
    .await;
    let server = Server::start().await;
    server.hooks("validating", &[hook(&backend, "any", "*/*")]).await;
    let (path, object) = (format!("{PODS}/p/exec?command=sh"), map("m"));
    // Unconstrained, so that one poll is enough to enter the queue.
    let mut flood: Vec<_> = (0..200).map(|_| Box::pin(tokio::task::unconstrained(server.get(&path)))).collect();
    for connection in &mut flood {
        assert!(futures::poll!(connection).is_pending());
    }
    tokio::select! {
        biased;
        _ = futures::future::select_all(flood) => panic!("the write has waited for the end of a call"),
        created = server.post(MAPS, &object) => assert_eq!(created.code, 201),
    }
}

#[tokio::test]
async fn a_webhook_that_hangs_delays_only_the_writes_that_it_matches() {
    let (server, backend) = (Server::start().await, backend().await);
    server.hooks("validating", &[hook(&backend, "hang", "configmaps"), hook(&backend, "allow", "secrets")]).await;
    let object = map("m");
    // More than the webhook may be called at a time, so that its queue is in use, too.
    let stuck =
        (0..=crate::outbound::CALLS_MAX).map(|_| Box::pin(tokio::task::unconstrained(server.post(MAPS, &object))));
    let others = async {
        while backend.take().is_empty() {
            tokio::task::yield_now().await;
        }
        server.get(MAPS).await.expect(200);
        let named = json!({"metadata": {"name": "m"}});
        server.post("/api/v1/namespaces/default/serviceaccounts", &named).await.expect(201);
        server.post("/api/v1/namespaces/default/secrets", &named).await.expect(201);
        assert!(backend.take().iter().any(|seen| seen.path == "/allow"));
        server.delete(&format!("{ADMISSION}/validatingwebhookconfigurations/test")).await.expect(200);
        server.post(MAPS, &object).await.expect(201);
    };
    tokio::select! {
        biased;
        _ = futures::future::select_all(stuck) => panic!("a request has waited for the end of a call"),
        () = others => {}
    }
}

#[tokio::test]
async fn a_patch_that_waits_for_a_webhook_does_not_keep_its_body() {
    let (server, backend) = (Server::start().await, backend().await);
    server.post(MAPS, &map("m")).await.expect(201);
    server.hooks("validating", &[hook(&backend, "hang", "configmaps")]).await;
    let (path, body) = (format!("{MAPS}/m"), Bytes::from(json!({"data": {"k": "new"}}).to_string()));
    let headers = [("content-type", "application/merge-patch+json")];
    let called = async {
        while backend.take().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    let mut patch = Box::pin(server.send(Method::PATCH, &path, &headers, body.clone()));
    tokio::select! {
        biased;
        reply = &mut patch => panic!("the patch has ended with {}", reply.code),
        () = called => assert!(body.is_unique()),
    }
}

#[tokio::test]
async fn an_owner_that_a_webhook_repeats_is_removed() {
    let (server, backend) = (Server::start().await, backend().await);
    server.hooks("mutating", &[hook(&backend, "owner", "configmaps")]).await;
    let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
    let reply = server.post(MAPS, &json!({"metadata": {"name": "m", "ownerReferences": owners}})).await;
    assert!(reply.warnings.concat().contains("duplicate entries after mutating admission"), "{reply:?}");
    assert_eq!(reply.expect(201)["metadata"]["ownerReferences"], owners);
}

/// Both requests find no object before they wait for the webhook.
#[tokio::test]
async fn of_two_updates_that_create_an_object_the_second_changes_it() {
    let (server, backend) = (Server::start().await, backend().await);
    server.hooks("validating", &[hook(&backend, "allow", "endpoints")]).await;
    let (path, object) = ("/api/v1/namespaces/default/endpoints/e", json!({"metadata": {"name": "e"}}));
    let (first, second) = tokio::join!(server.put(path, &object), server.put(path, &object));
    assert_eq!((first.code.min(second.code), first.code.max(second.code)), (200, 201));
}

#[tokio::test]
async fn the_volume_of_a_machine_is_checked_after_a_reinvoked_webhook() {
    let (mut server, backend) = (Server::start().await, backend().await);
    let volume = super::storage::request_volume(&server, "c", api_machinery::machines::PROVISIONER).await;
    let late = with(hook(&backend, "late-claim", "*"), json!({"reinvocationPolicy": "IfNeeded"}));
    server.hooks("mutating", &[late, hook(&backend, "count", "*")]).await;
    server.user = super::storage::machine();
    let status = server.post(super::storage::VOLUMES, &volume).await.expect(403);
    assert!(status["message"].as_str().unwrap().contains("claims that wait on its node"), "{status}");
}

#[tokio::test]
async fn a_webhook_can_annotate_the_volume_of_a_machine() {
    let (mut server, backend) = (Server::start().await, backend().await);
    let volume = super::storage::request_volume(&server, "c", api_machinery::machines::PROVISIONER).await;
    server.hooks("mutating", &[hook(&backend, "backup", "*")]).await;
    server.user = super::storage::machine();
    let created = server.post(super::storage::VOLUMES, &volume).await.expect(201);
    assert_eq!(created["metadata"]["annotations"]["backup"], "daily");
}

#[tokio::test]
async fn plugins_check_the_changes_of_a_reinvoked_webhook() {
    const PRIORITIES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";
    let selectors = json!({"podNodeSelectorPluginConfig": {"clusterDefaultNodeSelector": "pool=a"}});
    let settings = json!([{"name": "PodNodeSelector", "configuration": selectors}]);
    let (server, backend) = (super::plugins::server_with("PodNodeSelector", "", settings).await, backend().await);
    let strict = json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}});
    server.patch("/api/v1/namespaces/default/serviceaccounts/default", "merge-patch", &strict).await.expect(200);
    let runtime = json!({"metadata": {"name": "vm"}, "handler": "vm", "overhead": {"podFixed": {"cpu": "1"}}});
    server.post("/apis/node.k8s.io/v1/runtimeclasses", &runtime).await.expect(201);
    server.post(PRIORITIES, &json!({"metadata": {"name": "a"}, "value": 1, "globalDefault": true})).await.expect(201);
    // A consistent list waits for the cache that admission reads.
    for path in [PRIORITIES, "/api/v1/serviceaccounts"] {
        server.get(path).await.expect(200);
    }
    let late = with(hook(&backend, "late", "*"), json!({"reinvocationPolicy": "IfNeeded"}));
    server.hooks("mutating", &[late, hook(&backend, "count", "*")]).await;
    let create = async |target: &(&str, Value), path: &str, value: Value| {
        let metadata = json!({"name": "new", "annotations": {"path": path, "value": value.to_string()}});
        server.post(target.0, &with(target.1.clone(), json!({"metadata": metadata}))).await
    };
    let (pods, priorities) = ((PODS, pod("new")), (PRIORITIES, json!({"value": 2})));
    let requests = (super::certificates::REQUESTS, super::certificates::request("system:masters", "example.com/a"));
    for (target, path, value, error) in [
        (&pods, "/spec/serviceAccountName", json!("missing"), "error looking up service account"),
        (&pods, "/spec/imagePullSecrets", json!([{"name": "s"}]), "does not reference that imagePullSecret"),
        (&pods, "/spec/nodeSelector/pool", json!("b"), "conflicts with its namespace"),
        (&pods, "/spec/runtimeClassName", json!("missing"), "not found"),
        (&pods, "/spec/runtimeClassName", json!("vm"), "Overhead doesn't match"),
        (&pods, "/spec/overhead", json!({"cpu": "1"}), "Overhead set without"),
        (&priorities, "/globalDefault", json!(true), "already marked as default"),
        (&requests, "/spec/signerName", json!("kubernetes.io/kube-apiserver-client"), "system:masters"),
    ] {
        let status = create(target, path, value).await.expect(403);
        assert!(status["message"].as_str().unwrap().contains(error), "{status}");
    }
    // The plugins do not change the pod again.
    let created = create(&pods, "/spec/containers/-", json!({"name": "late", "image": "i"})).await.expect(201);
    let added = &created["spec"]["containers"][1];
    assert!(added["name"] == "late" && added["volumeMounts"].is_null(), "{added}");
}

#[tokio::test]
async fn checks_of_a_service_account_use_only_the_groups_of_service_accounts() {
    let (server, backend) = (Server::start().await, backend().await);
    let expression = "authorizer.serviceAccount('a', 'b').path('/x').check('get').allowed()";
    let conditions = json!({"matchConditions": [{"name": "c", "expression": expression}]});
    server.hooks("validating", &[with(hook(&backend, "deny", "configmaps"), conditions)]).await;
    for (group, code) in [("system:serviceaccounts:a", 403), ("system:authenticated", 201)] {
        let role = json!({"rules": [{"verbs": ["get"], "nonResourceURLs": ["/x"]}]});
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "Group", "name": group}]});
        server.handlers.registry().authorizer().update(|policy| {
            policy.set_role("", "r", serde_json::from_value(role).unwrap());
            policy.set_binding("", "r", serde_json::from_value(binding).unwrap());
        });
        server.post(MAPS, &map("m")).await.expect(code);
    }
}

#[tokio::test]
async fn webhooks_are_not_called_for_webhook_configurations() {
    let (server, backend) = (Server::start().await, backend().await);
    for phase in ["mutating", "validating", "mutating", "validating"] {
        server.hooks(phase, &[hook(&backend, "deny", "*")]).await;
    }
    assert!(backend.take().is_empty());
}
