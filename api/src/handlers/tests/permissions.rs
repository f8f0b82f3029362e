//! Permissions that a write needs besides that of its request.

use super::{Server, UserInfo, Value, json, pod};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};
use std::sync::Arc;

const POD_CERTIFICATES: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";

/// Sends the following requests as a user who has only this rule.
fn act_with(server: &mut Server, rule: Value) {
    grant(server, "jane", rule);
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
}

/// Gives a rule to a user, instead of the previous one.
fn grant(server: &Server, user: &str, rule: Value) {
    let role = json!({"rules": [rule]});
    let binding =
        json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": user}]});
    server.handlers.registry().authorizer().update(|policy| {
        policy.set_role("", "r", serde_json::from_value(role).unwrap());
        policy.set_binding("", "r", serde_json::from_value(binding).unwrap());
    });
}

// proves: AG-15
#[tokio::test]
async fn only_its_signer_decides_a_pod_certificate_request() {
    let mut server = Server::start().await;
    let stub = CertificateParams::default()
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap();
    let request = json!({"metadata": {"name": "a"}, "spec": {
        "signerName": "x.io/own", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(stub.der())}});
    server.post(POD_CERTIFICATES, &request).await.expect(201);
    let signer = |name: &str| json!({"verbs": ["sign"], "apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": [name]});
    let status = format!("{POD_CERTIFICATES}/a/status");
    let denial = json!({"status": {"conditions": [
        {"type": "Denied", "status": "True", "reason": "Because", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});

    act_with(&mut server, signer("x.io/other"));
    server.patch(&status, "merge-patch", &json!({})).await.expect(200);
    let (code, _, message) = server.patch(&status, "merge-patch", &denial).await.rejection();
    let why = r#"spec.signerName: Forbidden: User "jane" is not permitted to "sign" for signer "x.io/own""#;
    assert!(code == 422 && message.ends_with(why), "{message}");
    act_with(&mut server, signer("x.io/own"));
    server.patch(&status, "merge-patch", &denial).await.expect(200);
}

/// Creates a ResourceClaim. Returns the path of its status, and a patch that allocates a device.
async fn device_claim(server: &Server, has_admin_access: bool) -> (String, Value) {
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}});
    server.post(claims, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
    let result = json!({"request": "r", "driver": "d.io", "pool": "p", "device": "d", "adminAccess": has_admin_access});
    (format!("{claims}/a/status"), json!({"status": {"allocation": {"devices": {"results": [result]}}}}))
}

#[tokio::test]
async fn an_allocation_with_admin_access_needs_the_label_of_the_namespace() {
    let server = Server::start().await;
    let (status, allocation) = device_claim(&server, true).await;
    let (code, _, message) = server.patch(&status, "merge-patch", &allocation).await.rejection();
    let why = "status.allocation.devices.results[0].adminAccess: Forbidden: admin access to devices requires";
    assert!(code == 422 && message.contains(why), "{message}");

    for label in [json!("true"), Value::Null] {
        let labels = json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": label}}});
        server.patch("/api/v1/namespaces/default", "merge-patch", &labels).await.expect(200);
        server.patch(&status, "merge-patch", &allocation).await.expect(200);
    }
}

#[tokio::test]
async fn a_patch_of_the_status_of_a_claim_needs_permissions_to_patch() {
    let mut server = Server::start().await;
    let (status, allocation) = device_claim(&server, false).await;
    let report = json!({"status": {"devices": [{"driver": "d.io", "pool": "p", "device": "d"}]}});
    for (patch, subresource, prefix) in [(allocation, "binding", ""), (report, "driver", "arbitrary-node:")] {
        for (verb, code) in [("update", 422), ("patch", 200)] {
            let (verbs, resources) = ([format!("{prefix}{verb}")], [format!("resourceclaims/{subresource}")]);
            act_with(&mut server, json!({"verbs": verbs, "apiGroups": ["resource.k8s.io"], "resources": resources}));
            server.patch(&status, "merge-patch", &patch).await.expect(code);
        }
    }
}

#[tokio::test]
async fn the_rejection_of_a_claims_status_names_the_user_and_the_driver() {
    let mut server = Server::start().await;
    let (status, mut patch) = device_claim(&server, false).await;
    let device = patch["status"]["allocation"]["devices"]["results"][0].clone();
    let driver = &device["driver"];
    patch["status"]["devices"] = json!([{"driver": driver, "pool": device["pool"], "device": device["device"]}]);
    act_with(&mut server, json!({"verbs": ["patch"], "apiGroups": ["*"], "resources": ["resourceclaims/status"]}));
    let (.., message) = server.patch(&status, "merge-patch", &patch).await.rejection();
    for ending in [
        r#"is forbidden: User "jane" cannot patch resource "resourceclaims/binding""#.to_owned(),
        format!(r#"{driver} is forbidden: User "jane" cannot arbitrary-node:patch resource "resourceclaims/driver""#),
    ] {
        assert!(message.contains(&format!("permission: resourceclaims.resource.k8s.io {ending}")), "{message}");
    }
}

#[tokio::test]
async fn an_empty_allocation_or_node_selector_is_a_change_of_a_claim() {
    let mut server = Server::start().await;
    let (status, allocation) = device_claim(&server, false).await;
    let rule = |resource: &str| json!({"verbs": ["patch"], "apiGroups": ["resource.k8s.io"], "resources": [resource]});

    act_with(&mut server, rule("resourceclaims/status"));
    let empty = json!({"status": {"allocation": {}}});
    let rejected = server.patch(&status, "merge-patch", &empty).await.expect(422);
    assert!(rejected["message"].as_str().unwrap().contains("resourceclaims/binding"), "{rejected}");

    act_with(&mut server, rule("resourceclaims/binding"));
    server.patch(&status, "merge-patch", &allocation).await.expect(200);
    let no_nodes = json!({"status": {"allocation": {"nodeSelector": {"nodeSelectorTerms": []}}}});
    server.patch(&status, "merge-patch", &no_nodes).await.expect(422);
}

// proves: SE-10
#[tokio::test]
async fn the_verb_escalate_for_one_name_does_not_apply_to_a_post() {
    let mut server = Server::start().await;
    let (group, roles) = ("rbac.authorization.k8s.io", "/apis/rbac.authorization.k8s.io/v1/clusterroles");
    let rule = json!({"verbs": ["create", "escalate"], "apiGroups": [group], "resources": ["clusterroles"], "resourceNames": ["a"]});
    act_with(&mut server, rule);
    let rules = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
    let role = json!({"metadata": {"name": "a"}, "rules": rules});
    server.post(roles, &role).await.expect(403);
    let aggregated = json!({"metadata": {"name": "a"}, "aggregationRule": {"clusterRoleSelectors": [{}]}});
    server.post(roles, &aggregated).await.expect(403);
    server.put(&format!("{roles}/a"), &role).await.expect(201);
}

/// Sends the following requests as the kubelet of the node `a`. These tests run without authorization, as if a role allowed all.
fn act_as_node(server: &mut Server) {
    server.user = Arc::new(UserInfo::new("system:node:a", ["system:nodes"]));
}

// proves: EX-24
#[tokio::test]
async fn a_node_creates_and_deletes_only_its_own_slices_and_no_claims() {
    let mut server = Server::start().await;
    let (slices, claims) =
        ("/apis/resource.k8s.io/v1/resourceslices", "/api/v1/namespaces/default/persistentvolumeclaims");
    let slice = |name: &str, node: &str| {
        let pool = json!({"name": node, "resourceSliceCount": 1});
        json!({"metadata": {"name": name}, "spec": {"driver": "d.io", "nodeName": node, "pool": pool}})
    };
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    let claim = |name: &str| json!({"metadata": {"name": name}, "spec": spec});
    server.post(slices, &slice("other", "b")).await.expect(201);
    server.post(claims, &claim("old")).await.expect(201);

    act_as_node(&mut server);
    server.post(slices, &slice("forged", "b")).await.expect(403);
    server.delete(&format!("{slices}/other")).await.expect(403);
    server.delete(slices).await.expect(403);
    server.post(slices, &slice("own", "a")).await.expect(201);
    server.delete(&format!("{slices}/own")).await.expect(200);
    server.post(claims, &claim("new")).await.expect(403);
    server.delete(&format!("{claims}/old")).await.expect(403);
}

/// Creates a node and a pod with this name. Returns the spec of a request for the certificate that the pod mounts.
async fn pod_with_certificate(server: &Server, name: &str) -> Value {
    create_with_certificate(server, name, pod(name)).await
}

async fn create_with_certificate(server: &Server, name: &str, mut bound: Value) -> Value {
    let uid = |object: Value| object["metadata"]["uid"].clone();
    let account = uid(server.get("/api/v1/namespaces/default/serviceaccounts/default").await.expect(200));
    let stub = CertificateParams::default()
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap();
    let node = uid(server.post("/api/v1/nodes", &json!({"metadata": {"name": name}})).await.expect(201));
    let source = json!({"signerName": "x.io/s", "keyType": "ECDSAP256", "credentialBundlePath": "c"});
    bound["spec"]["nodeName"] = json!(name);
    bound["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}]);
    let bound = uid(server.post("/api/v1/namespaces/default/pods", &bound).await.expect(201));
    json!({"signerName": "x.io/s", "podName": name, "podUID": bound, "nodeName": name, "nodeUID": node,
        "serviceAccountName": "default", "serviceAccountUID": account, "stubPKCS10Request": STANDARD.encode(stub.der())})
}

// proves: EX-24
#[tokio::test]
async fn a_node_requests_certificates_only_for_its_own_pods() {
    let mut server = Server::start().await;
    let (own, other) = (pod_with_certificate(&server, "a").await, pod_with_certificate(&server, "b").await);

    act_as_node(&mut server);
    for (changes, code) in [
        (other.clone(), 403),
        (json!({"podName": "b", "podUID": other["podUID"]}), 403),
        (json!({"serviceAccountName": "admin"}), 403),
        (json!({"nodeUID": other["nodeUID"]}), 500),
        (json!({"podUID": other["podUID"]}), 500),
        (json!({"serviceAccountUID": "1"}), 500),
        (json!({}), 201),
    ] {
        let mut spec = own.as_object().unwrap().clone();
        spec.extend(changes.as_object().unwrap().clone());
        server.post(POD_CERTIFICATES, &json!({"metadata": {"name": "r"}, "spec": spec})).await.expect(code);
    }
}

#[tokio::test]
async fn a_node_gets_no_certificate_for_a_mirror_pod() {
    let mut server = super::plugins::server_with("", "ServiceAccount", json!([])).await;
    let mut mirror = pod("a");
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
    mirror["spec"]["serviceAccountName"] = json!("default");
    let spec = create_with_certificate(&server, "a", mirror).await;

    act_as_node(&mut server);
    let status = server.post(POD_CERTIFICATES, &json!({"metadata": {"name": "r"}, "spec": spec})).await.expect(403);
    assert!(status["message"].as_str().unwrap().ends_with(r#"pod "default/a" is a mirror pod"#), "{status}");
}

// proves: EX-24
#[tokio::test]
async fn a_node_needs_a_permission_for_a_signer_that_its_pod_does_not_use() {
    let mut server = Server::start().await;
    let mut spec = pod_with_certificate(&server, "a").await;
    spec["signerName"] = json!("x.io/other");
    let request = json!({"metadata": {"name": "r"}, "spec": spec});

    act_as_node(&mut server);
    for (signer, account, code) in
        [("x.io:s", "default", 403), ("x.io:other", "admin", 403), ("x.io:other", "default", 201)]
    {
        let rule = json!({"verbs": ["request-serviceaccounts-podcertificate-signer"], "apiGroups": ["certificates.k8s.io"],
            "resources": [signer], "resourceNames": [account]});
        grant(&server, "system:node:a", rule);
        server.post(POD_CERTIFICATES, &request).await.expect(code);
    }
}

// proves: EX-24
#[tokio::test]
async fn a_node_cannot_change_or_delete_requests_for_pod_certificates() {
    let mut server = Server::start().await;
    let spec = pod_with_certificate(&server, "b").await;
    server.post(POD_CERTIFICATES, &json!({"metadata": {"name": "r"}, "spec": spec})).await.expect(201);
    let (path, labels) = (format!("{POD_CERTIFICATES}/r"), json!({"metadata": {"labels": {"a": "b"}}}));

    act_as_node(&mut server);
    server.patch(&path, "merge-patch", &labels).await.expect(403);
    server.patch(&format!("{path}/status"), "merge-patch", &labels).await.expect(403);
    server.delete(&path).await.expect(403);
}

#[tokio::test]
async fn a_terminating_namespace_allows_no_tokens_bindings_or_evictions() {
    let (server, namespace) = (Server::start().await, "/api/v1/namespaces/old");
    server.post("/api/v1/namespaces", &json!({"metadata": {"name": "old"}})).await.expect(201);
    server.post(&format!("{namespace}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await.expect(201);
    server.post(&format!("{namespace}/pods"), &pod("p")).await.expect(201);
    server.delete(namespace).await.expect(200);
    // Admission reads the namespace from the watch cache.
    let namespaces = server.handlers.registry().kinds().stored("", "namespaces").unwrap();
    namespaces.store().unwrap().catch_up().await.unwrap();

    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "a"}});
    for (path, body) in [
        ("serviceaccounts/default/token", json!({"spec": {}})),
        ("pods/p/binding", binding.clone()),
        ("bindings", binding),
        ("pods/p/eviction", json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}})),
    ] {
        let (code, _, message) = server.post(&format!("{namespace}/{path}"), &body).await.rejection();
        assert!(code == 403 && message.ends_with("because it is being terminated"), "{path}: {message}");
    }
}

/// Sends requests as a user that only the returned webhook authorizes.
async fn server_with_webhook_that_rejects_v1() -> (Server, crate::outbound::testing::Server) {
    let webhook = crate::outbound::testing::Server::start(
        |_, review| json!({"status": {"allowed": review["spec"]["resourceAttributes"]["version"] != "v1"}}),
    )
    .await;
    let mut server = Server::start().await;
    crate::auth::external::tests::add_webhook(server.handlers.registry().authorizer(), &webhook);
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    (server, webhook)
}

#[tokio::test]
async fn an_update_that_creates_an_object_is_authorized_with_its_api_version() {
    let (server, webhook) = server_with_webhook_that_rejects_v1().await;
    let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
    server.put(path, &json!({"metadata": {"name": "a"}})).await.expect(403);
    assert_eq!(webhook.take()[0].body["spec"]["resourceAttributes"]["verb"], "create");
}

#[tokio::test]
async fn the_parameters_of_a_policy_are_authorized_with_their_api_version() {
    let (server, webhook) = server_with_webhook_that_rejects_v1().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let policy = json!({"metadata": {"name": "a"}, "spec": {"paramKind": {"apiVersion": "v1", "kind": "Secret"},
        "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]}});
    server.post("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies", &policy).await.expect(422);
    assert_eq!(webhook.take()[0].body["spec"]["resourceAttributes"]["resource"], "secrets");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_forbidden_if_the_store_fails_to_read_its_account() {
    let store = Arc::new(store_client::MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    for (failing, code) in [(Some("/registry/serviceaccounts/"), 500), (None, 403)] {
        store.fail_ranges(failing);
        server.post(super::webhooks::PODS, &pod("p")).await.expect(code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_binding_is_not_invalid_if_the_store_fails_to_read_its_policy() {
    let store = Arc::new(store_client::MemoryStore::new());
    let mut server = Server::on(Arc::clone(&store), |registry| registry).await;
    act_with(&mut server, json!({"verbs": ["get"], "apiGroups": [""], "resources": ["configmaps"]}));
    let path = format!("{}/validatingadmissionpolicybindings", super::webhooks::ADMISSION);
    let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"],
        "paramRef": {"name": "m", "parameterNotFoundAction": "Deny"}}});
    for (failing, code) in [(Some("/registry/validatingadmissionpolicies"), 500), (None, 422)] {
        store.fail_ranges(failing);
        server.post(&path, &binding).await.expect(code);
    }
}

#[tokio::test]
async fn writes_of_the_kubernetes_service_need_the_permission_for_its_endpoints() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let (mut server, path) = (Server::start().await, format!("{SERVICES}/kubernetes"));
    let rule = |resource: &str| json!({"verbs": ["*"], "apiGroups": [""], "resources": [resource]});
    let label = json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "x"}}});
    let alias = json!({"metadata": {"name": "kubernetes"}, "spec": {"type": "ExternalName", "externalName": "a.test"}});
    act_with(&mut server, rule("services"));
    server.patch(&path, "merge-patch", &label).await.expect(403);
    server.delete(&path).await.expect(403);
    server.delete(SERVICES).await.expect(403);
    server.patch(&format!("{path}/status"), "merge-patch", &json!({})).await.expect(200);
    act_with(&mut server, rule("endpoints"));
    server.patch(&path, "merge-patch", &label).await.expect(200);
    server.delete(&path).await.expect(200);
    act_with(&mut server, rule("services"));
    server.post(SERVICES, &alias).await.expect(403);
    server.post("/api/v1/namespaces/kube-public/services", &alias).await.expect(201);
}

#[tokio::test]
async fn config_maps_that_configure_the_cluster_need_a_further_permission() {
    let rule = |verb: &str, group: &str, resource: &str| json!({"verbs": [verb], "apiGroups": [group], "resources": [resource]});
    let policies = rule("patch", "networking.k8s.io", "networkpolicies");
    for (namespace, metadata, needed) in [
        (
            "kube-system",
            json!({"name": "blocked-requests"}),
            rule("patch", "flowcontrol.apiserver.k8s.io", "flowschemas"),
        ),
        ("kube-system", json!({"name": "kube-dns"}), rule("update", "", "configmaps")),
        ("kube-node-lease", json!({"name": "a", "labels": {"raftsman.io/network-policy": ""}}), policies.clone()),
        ("kube-node-lease", json!({"name": "network-policy-0"}), policies.clone()),
    ] {
        let (mut server, path) = (Server::start().await, format!("/api/v1/namespaces/{namespace}/configmaps"));
        let object = json!({"metadata": metadata});
        act_with(&mut server, rule("create", "", "configmaps"));
        server.post(&path, &object).await.expect(403);
        server.post(&path, &json!({"metadata": {"name": "other"}})).await.expect(201);
        server.post("/api/v1/namespaces/default/configmaps", &object).await.expect(201);
        act_with(&mut server, needed);
        server.post(&path, &object).await.expect(201);
    }

    const RESOLVED: &str = "/api/v1/namespaces/kube-node-lease/configmaps";
    let (mut server, path) = (Server::start().await, format!("{RESOLVED}/network-policy-0"));
    server.user = Arc::new(UserInfo::new("system:raftsman-network-controller", ["dev"]));
    server.post(RESOLVED, &json!({"metadata": {"name": "network-policy-0"}})).await.expect(201);
    act_with(&mut server, rule("*", "", "configmaps"));
    server.patch(&path, "merge-patch", &json!({"immutable": true})).await.expect(403);
    server.delete(&path).await.expect(403);
    act_with(&mut server, policies);
    server.delete(&path).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn the_escalation_check_waits_for_acknowledged_changes_of_roles_and_bindings() {
    use super::{Authorizer, ContinueKey, MemoryStore, Registry, Settings, Storage};
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
    let authorizer = Arc::new(Authorizer::default());
    let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
    let registry = Registry::new(crate::resources::TABLE, &storage, Arc::clone(&authorizer), &settings);
    let mut server = Server::on_storage(storage.clone(), |_| registry).await;
    let (roles, bindings) = (format!("{RBAC}/roles"), format!("{RBAC}/rolebindings"));
    let binding = |role: &str| {
        json!({"metadata": {"name": role}, "roleRef": {"kind": "Role", "name": role},
        "subjects": [{"kind": "User", "name": "jane"}]})
    };
    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]}]);
    server.post(&roles, &json!({"metadata": {"name": "revoked"}, "rules": rules})).await.expect(201);
    server.post(&bindings, &binding("revoked")).await.expect(201);
    let mut feed = crate::auth::authz::feed::Feed::new(&storage, authorizer);
    feed.load().await.unwrap();
    server.delete(&format!("{bindings}/revoked")).await.expect(200);
    server.post(&roles, &json!({"metadata": {"name": "new"}})).await.expect(201);

    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    let bind = async |role: &str| server.post(&bindings, &binding(role)).await.code;
    assert_eq!(bind("revoked").await, 429, "the feed does not run yet");
    let late_feed = async {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        feed.run(tokio_util::sync::CancellationToken::new()).await
    };
    tokio::select! {
        codes = futures::future::join(bind("revoked"), bind("new")) => assert_eq!(codes, (403, 201)),
        ended = late_feed => panic!("{ended:?}"),
    }
}
