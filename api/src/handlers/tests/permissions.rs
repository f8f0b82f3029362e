//! Permissions that a write needs besides that of its request.

use super::{Server, UserInfo, Value, json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};
use std::sync::Arc;

/// Sends the following requests as a user who has only this rule.
fn act_with(server: &mut Server, rule: Value) {
    let role = json!({"rules": [rule]});
    let binding =
        json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "jane"}]});
    server.handlers.registry().authorizer().update(|policy| {
        policy.set_role("", "r", serde_json::from_value(role).unwrap());
        policy.set_binding("", "r", serde_json::from_value(binding).unwrap());
    });
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
}

// proves: AG-15
#[tokio::test]
async fn only_its_signer_decides_a_pod_certificate_request() {
    let mut server = Server::start().await;
    let requests = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
    let stub = CertificateParams::default().serialize_request(&KeyPair::generate().unwrap()).unwrap();
    let request = json!({"metadata": {"name": "a"}, "spec": {
        "signerName": "x.io/own", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(stub.der())}});
    server.post(requests, &request).await.expect(201);
    let signer = |name: &str| json!({"verbs": ["sign"], "apiGroups": ["certificates.k8s.io"], "resources": ["signers"], "resourceNames": [name]});
    let status = format!("{requests}/a/status");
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
