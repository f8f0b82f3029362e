//! Validating and mutating admission policies.

use super::policy_memory::mutate_by_all_maps;
use super::webhooks::{ADMISSION, DEPLOYMENTS, PODS, rules, with};
use super::*;
use crate::admission::dynamic::{self, Dynamic};
use crate::registry::Cx;
use api_machinery::codec::{self, Format};
use std::time::Duration;

impl Server {
    pub(super) async fn policy(&self, phase: &str, spec: Value, binding: Value) {
        let spec = with(json!({"matchConstraints": {"resourceRules": rules("deployments")}}), spec);
        self.configure(&format!("{phase}admissionpolicies"), json!({"spec": spec})).await;
        let binding = with(json!({"policyName": "test"}), binding);
        self.configure(&format!("{phase}admissionpolicybindings"), json!({"spec": binding})).await;
    }

    /// Denies the requests for a resource for which the expression is false.
    async fn require(&self, resource: &str, expression: &str) {
        let spec = json!({"matchConstraints": {"resourceRules": rules(resource)}, "validations": [{"expression": expression}]});
        self.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    }

    pub(super) async fn try_deployment(&self) -> Reply {
        self.post(&format!("{DEPLOYMENTS}?dryRun=All"), &deployment("d")).await
    }
}

// proves: EX-12
#[tokio::test]
async fn a_policy_denies_or_warns_by_its_parameters() {
    let server = Server::start().await;
    server.post(MAPS, &with(map("low"), json!({"data": {"max": "1"}}))).await.expect(201);
    server.post(MAPS, &with(map("high"), json!({"data": {"max": "5"}}))).await.expect(201);
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "variables": [{"name": "max", "expression": "int(params.data.max)"}, {"name": "unused", "expression": "1 / 0"}],
        "validations": [{"expression": "object.spec.replicas <= variables.max", "reason": "Forbidden",
            "messageExpression": "'at most %d in %s'.format([variables.max, namespaceObject.metadata.name])"}]});
    let bound = async |action: &str, name: &str| {
        let binding =
            json!({"validationActions": [action], "paramRef": {"name": name, "parameterNotFoundAction": "Deny"}});
        server.policy("validating", spec.clone(), binding).await;
        server.try_deployment().await
    };
    let origin = "ValidatingAdmissionPolicy 'test' with binding 'test'";
    let denied = format!("deployments.apps \"d\" is forbidden: {origin} denied request: at most 1 in default");
    assert_eq!(bound("Deny", "low").await.rejection(), (403, "Forbidden".into(), denied));
    bound("Deny", "high").await.expect(201);
    let warned = bound("Warn", "low").await;
    assert_eq!(
        (warned.code, warned.warnings),
        (201, vec![format!("Validation failed for {origin}: at most 1 in default")])
    );
    assert!(bound("Warn", "missing").await.rejection().2.contains("failed to configure binding: no params found"));
}

#[tokio::test]
async fn checks_of_the_authorizer_are_decided_with_their_selectors() {
    let server = Server::start().await;
    let webhook = crate::outbound::testing::Server::start(|_, review| {
        let requires = |selector: &str, key: &str| {
            review["spec"]["resourceAttributes"][selector]["requirements"]
                == json!([{"key": key, "operator": "In", "values": ["x"]}])
        };
        json!({"status": {"allowed": requires("fieldSelector", "f") && requires("labelSelector", "l")}})
    })
    .await;
    crate::auth::external::tests::add_webhook(server.handlers.registry().authorizer(), &webhook);
    let allows = |fields: &str, labels: &str| {
        format!(
            "authorizer.serviceAccount('default', 'bot').group('').resource('pods')\
             .fieldSelector('{fields}').labelSelector('{labels}').check('list').allowed()"
        )
    };
    // Both checks are in one expression, so that they would share a decision if their selectors were not compared.
    for (fields, labels, code) in
        [("f==x", "l in (x)", 422), ("f=y", "l=x", 201), ("f=x", "", 201), ("f=x,(", "l=x", 201), ("f=x", "l=x,(", 201)]
    {
        server.require("deployments", &format!("{} && !{}", allows("f=x", "l=x"), allows(fields, labels))).await;
        let reply = server.try_deployment().await;
        assert_eq!(reply.code, code, "{fields} {labels}: {reply:?}");
    }
}

#[tokio::test]
async fn the_check_of_a_new_namespace_is_for_that_namespace() {
    let mut server = Server::start().await;
    let webhook = crate::outbound::testing::Server::start(
        |_, review| json!({"status": {"allowed": review["spec"]["resourceAttributes"]["namespace"] == "own"}}),
    )
    .await;
    crate::auth::external::tests::add_webhook(server.handlers.registry().authorizer(), &webhook);
    server.require("namespaces", "authorizer.requestResource.check('claim').allowed()").await;
    server.user = Arc::new(UserInfo::new("tenant", ["tenants"]));
    for (name, code) in [("own", 201), ("other", 422)] {
        server.post("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await.expect(code);
    }
}

#[tokio::test]
async fn a_failure_of_the_store_neither_skips_a_policy_nor_counts_as_its_denial() {
    for (phase, failure_policy) in [("validating", "Ignore"), ("validating", "Fail"), ("mutating", "Ignore")] {
        let store = Arc::new(MemoryStore::new());
        let server = Server::on(Arc::clone(&store), |registry| registry).await;
        store.fail_ranges(Some("/registry/secrets/"));
        let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "Secret"}, "failurePolicy": failure_policy});
        let binding = json!({"paramRef": {"name": "p", "parameterNotFoundAction": "Allow"}});
        if phase == "validating" {
            let spec = with(spec, json!({"validations": [{"expression": "false"}]}));
            server.policy(phase, spec, with(binding, json!({"validationActions": ["Deny"]}))).await;
        } else {
            let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{}"}});
            server
                .policy(phase, with(spec, json!({"reinvocationPolicy": "Never", "mutations": [mutation]})), binding)
                .await;
        }
        server.try_deployment().await.expect(500);
    }
}

#[tokio::test]
async fn a_policy_yields_between_its_parameters() {
    let server = Server::start().await;
    for index in 0..50 {
        server.post(MAPS, &map(&format!("m{index}"))).await.expect(201);
    }
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}, "validations": [{"expression": "true"}]});
    let binding =
        json!({"validationActions": ["Deny"], "paramRef": {"selector": {}, "parameterNotFoundAction": "Deny"}});
    server.policy("validating", spec, binding).await;
    let (mut request, mut polls) = (Box::pin(server.try_deployment()), 0);
    let reply = std::future::poll_fn(|cx| {
        polls += 1;
        request.as_mut().poll(cx)
    });
    reply.await.expect(201);
    assert!(polls > 25, "{polls} polls");
}

#[tokio::test]
async fn errors_and_exceeded_limits_follow_the_failure_policy() {
    let server = Server::start().await;
    for (expression, error) in [
        ("object.missing", "no such key: missing"),
        ("lists.range(2000000) == []", "cost limit exceeded"),
        ("dyn(variables).v", "max recursion depth exceeded"),
    ] {
        for (policy, code) in [("Fail", 422), ("Ignore", 201)] {
            let spec = json!({"failurePolicy": policy, "variables": [{"name": "v", "expression": expression}],
                "validations": [{"expression": "variables.v"}]});
            server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
            let reply = server.try_deployment().await.expect(code);
            assert!(code == 201 || reply["message"].as_str().unwrap().ends_with(error), "{reply}");
        }
    }
}

// proves: EX-13
#[tokio::test]
async fn mutations_build_on_each_other() {
    let server = Server::start().await;
    let apply = |source: &str| json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": source}});
    let patch = |source: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": source}});
    let mutated = async |mutations: &[Value]| {
        server.policy("mutating", json!({"reinvocationPolicy": "IfNeeded", "mutations": mutations}), json!({})).await;
        server.try_deployment().await
    };
    let mutations = [
        apply("Object{spec: Object.spec{replicas: object.spec.replicas + 1}}"),
        patch("[JSONPatch{op: 'replace', path: '/spec/replicas', value: object.spec.replicas * 10}]"),
        patch("[JSONPatch{op: 'remove', path: '/spec'}, JSONPatch{op: 'test', path: '/kind', value: 'Pod'}]"),
    ];
    assert_eq!(mutated(&mutations).await.expect(201)["spec"]["replicas"], 30);
    let atomic = mutated(&[apply("Object{spec: Object.spec{selector: Object.spec.selector{}}}")]).await;
    assert!(atomic.rejection().2.ends_with("may not mutate atomic arrays, maps or structs: .spec.selector"));
}

#[tokio::test]
async fn a_mutation_cannot_nest_an_object_deeper_than_a_request() {
    const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";
    let server = Server::start().await;
    let expression = "[JSONPatch{op: 'replace', path: '', \
                      value: Object{metadata: object.metadata, revision: 1, data: {'a': object.data}}}]";
    let spec = json!({"matchConstraints": {"resourceRules": rules("controllerrevisions")}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]});
    server.policy("mutating", spec, json!({})).await;
    let revision = |levels: usize| {
        let data = (1..levels).fold(json!(1), |inner, _| json!({"a": inner}));
        json!({"metadata": {"name": "r"}, "revision": 1, "data": data})
    };
    let rejected = server.post(REVISIONS, &revision(codec::NESTING_DEPTH_MAX)).await.expect(500);
    assert!(rejected["message"].as_str().unwrap().contains("levels"), "{rejected}");
    server.post(REVISIONS, &revision(codec::NESTING_DEPTH_MAX - 1)).await.expect(201);
    server.delete(&format!("{REVISIONS}/r")).await.expect(200);
}

#[tokio::test]
async fn a_built_in_object_has_a_status_even_if_the_client_sends_none() {
    let server = Server::start().await;
    let expression = "Object{spec: Object.spec{replicas: has(object.status.replicas) ? 1 : 5}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    server.policy("mutating", json!({"reinvocationPolicy": "Never", "mutations": [mutation]}), json!({})).await;
    assert_eq!(server.post(DEPLOYMENTS, &deployment("d")).await.expect(201)["spec"]["replicas"], 5);
    assert_eq!(server.put(&format!("{DEPLOYMENTS}/d"), &deployment("d")).await.expect(200)["spec"]["replicas"], 5);
}

// proves: AD-09
#[tokio::test]
async fn the_example_injects_settings_into_labelled_pods() {
    let server = Server::start().await;
    let labelled = json!({"metadata": {"name": "a", "labels": {"preset": "db"}}});
    server.post(MAPS, &with(labelled.clone(), json!({"data": {"HOST": "db", "PORT": "1"}}))).await.expect(201);
    let documents = include_str!("../../../../deploy/manifests/pod-preset.yaml").split("---\n");
    for (resource, text) in ["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"].iter().zip(documents) {
        server.configure(resource, codec::decode(Format::Yaml, text.as_bytes()).unwrap().value).await;
    }
    let mut wanted = with(pod("a"), labelled);
    wanted["spec"]["containers"][0]["env"] = json!([{"name": "PORT", "value": "2"}]);
    let env = async |pod| server.post(PODS, &pod).await.expect(201)["spec"]["containers"][0]["env"].take();
    assert_eq!(env(wanted).await, json!([{"name": "PORT", "value": "2"}, {"name": "HOST", "value": "db"}]));
    assert_eq!(env(pod("b")).await, Value::Null);
}

// proves: CT-32
#[tokio::test]
async fn a_running_server_follows_policies_and_reports_wrong_types() {
    let store = Arc::new(MemoryStore::new());
    let (server, other) = (Server::on(Arc::clone(&store), |it| it).await, Server::on(store, |it| it).await);
    let path = format!("{ADMISSION}/validatingadmissionpolicies");
    let rule =
        json!({"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "object.spec.replicas > 1"}, {"expression": "object.spec.replicas > '1'"}]}});
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
    let checks = async {
        other.post(&path, &policy).await.expect(201);
        other.post(&format!("{ADMISSION}/validatingadmissionpolicybindings"), &binding).await.expect(201);
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        loop {
            ticks.tick().await;
            let status = server.get(&format!("{path}/p")).await.expect(200)["status"].take();
            if status["observedGeneration"] == 1 && server.try_deployment().await.code == 422 {
                return status["typeChecking"]["expressionWarnings"][0].clone();
            }
        }
    };
    let warning = tokio::select! {
        _ = Dynamic::run(Arc::clone(server.handlers.registry()), CancellationToken::new()) => panic!("the feed has ended"),
        warning = tokio::time::timeout(Duration::from_secs(120), checks) => warning.unwrap(),
    };
    assert_eq!(warning["fieldRef"], "spec.validations[1].expression");
    assert!(warning["warning"].as_str().unwrap().contains("no matching overload for '_>_' applied to '(int, string)'"));
}

#[tokio::test]
async fn large_classes_in_a_computed_pattern_have_their_cost() {
    let server = Server::start().await;
    for class in [r"\pL", r"(?i)[a-\x{2000}]"] {
        let expression = format!("'a'.matches(lists.range(1000).map(i, r'{class}{{0}}').join())");
        let spec = json!({"validations": [{"expression": expression}]});
        server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
        assert!(server.try_deployment().await.rejection().2.ends_with("cost limit exceeded"));
    }
}

#[tokio::test]
async fn parameters_can_have_a_kind_that_is_stored_as_another() {
    let server = Server::start().await;
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "message": "m"});
    server.post("/api/v1/namespaces/default/events", &event).await.expect(201);
    let spec = json!({"paramKind": {"apiVersion": "events.k8s.io/v1", "kind": "Event"},
        "validations": [{"expression": "params.note != 'm'"}]});
    let binding = json!({"validationActions": ["Deny"], "paramRef": {"name": "e", "parameterNotFoundAction": "Deny"}});
    server.policy("validating", spec, binding).await;
    assert!(server.try_deployment().await.rejection().2.ends_with("failed expression: params.note != 'm'"));
}

#[tokio::test]
async fn the_second_round_reads_no_parameters_of_a_policy_that_runs_once() {
    let server = Server::start().await;
    for index in 0..50 {
        server.post(MAPS, &map(&format!("m{index}"))).await.expect(201);
    }
    mutate_by_all_maps(&server, "[JSONPatch{op: 'replace', path: '/spec/replicas', value: 7}]").await;
    let (reply, polls) = count_polls(server.try_deployment()).await;
    assert_eq!(reply.expect(201)["spec"]["replicas"], 7);
    assert!(polls < 90, "{polls} polls");
}

#[tokio::test]
async fn a_policy_sees_the_defaults_of_a_token_request() {
    let (server, path) = (Server::start().await, "/api/v1/namespaces/default/serviceaccounts/default/token");
    let issued = server.post(path, &json!({"spec": {}})).await.expect(201);
    for (part, field) in [
        ("spec", "expirationSeconds"),
        ("spec", "audiences"),
        ("metadata", "name"),
        ("metadata", "namespace"),
        ("metadata", "uid"),
    ] {
        for (operator, code) in [("==", 201), ("!=", 422)] {
            let expression = format!("object.{part}.{field} {operator} {}", issued[part][field]);
            server.require("serviceaccounts/token", &expression).await;
            server.post(path, &json!({"spec": {}})).await.expect(code);
        }
    }
}

#[tokio::test]
async fn a_binding_or_eviction_cannot_show_false_metadata_to_a_policy() {
    let server = Server::start().await;
    server.post(PODS, &pod("p")).await.expect(201);
    server.require("pods/binding", "!has(object.metadata.namespace) || object.metadata.namespace != 'default'").await;
    for (metadata, code) in [(json!({"name": "p", "namespace": "kube-system"}), 400), (json!({"name": "p"}), 422)] {
        let binding = json!({"metadata": metadata, "target": {"name": "n"}});
        server.post(&format!("{PODS}/p/binding"), &binding).await.expect(code);
    }
    server.require("pods/eviction", "has(object.metadata.deletionTimestamp)").await;
    let eviction = json!({"metadata": {"name": "p", "deletionTimestamp": "2020-01-01T00:00:00Z"}});
    server.post(&format!("{PODS}/p/eviction"), &eviction).await.expect(422);
}

#[tokio::test(start_paused = true)]
async fn a_first_policy_that_is_added_during_a_create_sees_the_owners() {
    let claim = json!({"metadata": {"name": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let range = json!({"metadata": {"name": "large", "annotations": {"a": "x".repeat(70_000)}},
        "spec": {"limits": [{"type": "Container"}]}});
    // With a large LimitRange, a pod waits for the slow lane before mutating policies, and a claim after them.
    for (resource, object) in [("pods", pod("p")), ("persistentvolumeclaims", claim)] {
        let (server, path) = (Server::start().await, format!("/api/v1/namespaces/default/{resource}"));
        server.post("/api/v1/namespaces/default/limitranges", &range).await.expect(201);
        let slots = server.handlers.registry().lane().fill();
        let mut create = Box::pin(server.post(&path, &object));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut create).await.is_err(), "{resource}");
        let spec = json!({"matchConstraints": {"resourceRules": rules(resource)},
            "validations": [{"expression": "!has(object.metadata.managedFields)", "message": "has owners"}]});
        server.policy("validating", spec, json!({"validationActions": ["Warn"]})).await;
        drop(slots);
        let reply = create.await;
        assert!(reply.warnings.iter().any(|text| text.ends_with("has owners")), "{reply:?}");
        assert_eq!(String::from_utf8_lossy(&reply.bytes).matches("\"fieldsV1\"").count(), 1);
        reply.expect(201);
    }
}

#[tokio::test]
async fn a_policy_for_config_maps_does_not_block_resolved_network_policies() {
    const RESOLVED: &str = "/api/v1/namespaces/kube-node-lease/configmaps";
    let mut server = Server::start().await;
    server.require("configmaps", "false").await;
    server.post(RESOLVED, &map("m")).await.expect(422);

    server.user = Arc::new(UserInfo::new("system:raftsman-network-controller", Vec::<String>::new()));
    server.post(MAPS, &map("m")).await.expect(422);
    server.post(RESOLVED, &map("m")).await.expect(201);
    let path = format!("{RESOLVED}/m");
    server.patch(&path, "merge-patch", &json!({"data": {"k": "new"}})).await.expect(200);
    server.delete(&path).await.expect(200);
}

#[tokio::test]
async fn resolved_network_policies_are_not_prepared_for_webhooks_and_policies() {
    const CONTROLLER: &str = "system:raftsman-network-controller";
    let server = Server::start().await;
    server.require("configmaps", "false").await;
    let registry = server.handlers.registry();
    let kind = registry.kinds().stored("", "configmaps").unwrap();
    for (user, namespace, is_prepared) in
        [(CONTROLLER, "kube-node-lease", false), (CONTROLLER, "default", true), ("other", "kube-node-lease", true)]
    {
        let uri: ::http::Uri = format!("/api/v1/namespaces/{namespace}/configmaps").parse().unwrap();
        let info = RequestInfo::new(&Method::POST, &uri).unwrap();
        let context = RequestContext::new(info, Arc::new(UserInfo::new(user, Vec::<String>::new())));
        let cx = Cx { request: Some(&context), ..bootstrap::own_write(&context.user, namespace) };
        let request = dynamic::Request::new(registry, kind, &cx, dynamic::Operation::Create, &map("m"));
        assert_eq!(request.is_some(), is_prepared, "{user} in {namespace}");
    }
}

#[tokio::test]
async fn a_policy_for_leases_does_not_block_the_election_of_the_network_controller() {
    const NAME: &str = "raftsman-network-controller";
    let leases = |namespace: &str| format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
    let lease =
        |name: &str| json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}});
    let mut server = Server::start().await;
    server.require("leases", "false").await;
    server.post(&leases("kube-system"), &lease(NAME)).await.expect(422);

    server.user = Arc::new(UserInfo::new("system:kube-controller-manager", Vec::<String>::new()));
    server.post(&leases("default"), &lease(NAME)).await.expect(422);
    server.post(&leases("kube-system"), &lease("other")).await.expect(422);
    server.post(&leases("kube-system"), &lease(NAME)).await.expect(201);
    let path = format!("{}/{NAME}", leases("kube-system"));
    server.patch(&path, "merge-patch", &json!({"spec": {"holderIdentity": "a"}})).await.expect(200);
}

#[tokio::test]
async fn a_mutation_cannot_make_a_lease_exempt_from_validation() {
    let mut server = Server::start().await;
    server.require("leases", "false").await;
    let expression = "[JSONPatch{op: 'replace', path: '/metadata/name', value: 'raftsman-network-controller'}]";
    let spec = json!({"matchConstraints": {"resourceRules": rules("leases")}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]});
    server.policy("mutating", spec, json!({})).await;

    server.user = Arc::new(UserInfo::new("system:kube-controller-manager", Vec::<String>::new()));
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "other"}});
    let rejected = server.post("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases", &lease).await.expect(403);
    assert!(rejected["message"].as_str().unwrap().ends_with("may not set this name"), "{rejected}");
}

#[tokio::test]
async fn policies_apply_to_webhook_configurations_but_not_to_policies() {
    for phase in ["mutating", "validating"] {
        let server = Server::start().await;
        let hooks = format!("{ADMISSION}/{phase}webhookconfigurations");
        let (own, other) = (format!("{hooks}/test"), json!({"metadata": {"name": "other"}}));
        server.hooks(phase, &[]).await;
        server.require("*", "false").await;
        server.post(&hooks, &other).await.expect(422);
        server.patch(&own, "merge-patch", &json!({"metadata": {"labels": {"a": "b"}}})).await.expect(422);
        server.delete(&own).await.expect(422);

        let label = json!({"expression": "Object{metadata: Object.metadata{labels: {'a': 'b'}}}"});
        let spec = json!({"matchConstraints": {"resourceRules": rules("*")}, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": label}]});
        server.policy("mutating", spec, json!({})).await;
        server.delete(&format!("{ADMISSION}/validatingadmissionpolicies/test")).await.expect(200);
        assert_eq!(server.post(&hooks, &other).await.expect(201)["metadata"]["labels"]["a"], "b");
    }
}

/// Applies a manifest with a policy and its binding.
async fn apply_example(server: &Server, manifest: &str) {
    for (resource, text) in
        ["validatingadmissionpolicies", "validatingadmissionpolicybindings"].iter().zip(manifest.split("---\n"))
    {
        server.configure(resource, codec::decode(Format::Yaml, text.as_bytes()).unwrap().value).await;
    }
}

#[tokio::test]
async fn the_example_rejects_new_images_from_other_repositories() {
    let (server, old) = (Server::start().await, format!("{PODS}/old"));
    server.post(PODS, &pod("old")).await.expect(201);
    apply_example(&server, include_str!("../../../../deploy/manifests/trusted-images.yaml")).await;
    server.patch(&old, "merge-patch", &json!({"metadata": {"labels": {"a": "b"}}})).await.expect(200);

    let (mut trusted, other) = (pod("new"), json!([{"name": "other", "image": "other"}]));
    trusted["spec"]["containers"][0]["image"] = "registry.example.com/approved/web".into();
    let volumes = json!([{"name": "v", "image": {"reference": "other"}}]);
    let change = json!([{"op": "replace", "path": "/spec/containers/0/image", "value": "other"}]);
    let debug = json!({"spec": {"ephemeralContainers": other}});
    let mut responses = vec![
        server.patch(&old, "json-patch", &change).await,
        server.patch(&format!("{old}/ephemeralcontainers"), "merge-patch", &debug).await,
    ];
    for (field, value) in [("containers", &other), ("initContainers", &other), ("volumes", &volumes)] {
        let mut pod = trusted.clone();
        pod["spec"][field] = value.clone();
        responses.push(server.post(PODS, &pod).await);
    }
    for response in responses {
        let (code, _, message) = response.rejection();
        assert!(code == 403 && message.ends_with("a trusted repository"), "{code}: {message}");
    }
    server.post(PODS, &trusted).await.expect(201);
}

#[tokio::test]
async fn the_example_rejects_mirror_pods_with_labels_or_affinity() {
    let mut server = Server::start().await;
    apply_example(&server, include_str!("../../../../deploy/manifests/mirror-pod-labels.yaml")).await;
    let labelled = |mut pod: Value| {
        pod["metadata"]["labels"] = json!({"app": "webhook"});
        pod
    };
    server.post(PODS, &labelled(pod("ordinary"))).await.expect(201);
    let node = json!({"metadata": {"name": "n", "labels": {"topology.kubernetes.io/zone": "a"}}});
    let uid = server.post("/api/v1/nodes", &node).await.expect(201)["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": uid, "controller": true});
    let metadata =
        json!({"name": "m", "annotations": {"kubernetes.io/config.mirror": "hash"}, "ownerReferences": [owner]});
    let mut mirror = with(pod("m"), json!({"metadata": metadata}));
    mirror["spec"]["nodeName"] = json!("n");
    server.user = Arc::new(UserInfo::new("system:node:n", ["system:nodes"]));
    let (code, _, message) = server.post(PODS, &labelled(mirror.clone())).await.rejection();
    assert!(code == 403 && message.ends_with("must not have labels"), "{code}: {message}");
    let (mut repelling, terms) = (mirror.clone(), json!([{"topologyKey": "kubernetes.io/os", "labelSelector": {}}]));
    repelling["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = terms;
    server.post(PODS, &repelling).await.expect(403);
    server.post(PODS, &mirror).await.expect(201);
}

#[tokio::test]
async fn a_mutation_sees_the_labels_that_a_job_inherits_from_its_template() {
    let (server, jobs) = (Server::start().await, "/apis/batch/v1/namespaces/default/jobs");
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{spec: Object.spec{suspend: true}}"}});
    let matched = json!({"resourceRules": rules("jobs"), "objectSelector": {"matchLabels": {"queue": "x"}}});
    let spec = json!({"matchConstraints": matched, "reinvocationPolicy": "Never", "mutations": [mutation]});
    server.policy("mutating", spec, json!({})).await;
    let mut template = json!({"metadata": {"labels": {"queue": "x"}}, "spec": pod("p")["spec"]});
    template["spec"]["restartPolicy"] = json!("Never");
    let job = server.post(jobs, &json!({"metadata": {"name": "j"}, "spec": {"template": template}})).await.expect(201);
    assert_eq!(job["spec"]["suspend"], true);
    assert_eq!(job["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
}
