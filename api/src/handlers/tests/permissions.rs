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
