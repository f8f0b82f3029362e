//! Certificate signing requests, and settings of other objects that admission applies.

use super::{Server, UserInfo, Value, json, pod};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
use std::sync::Arc;

pub(super) const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

pub(super) fn request(organization: impl Into<DnValue>, signer: &str) -> Value {
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.distinguished_name.push(DnType::OrganizationName, organization);
    let pem = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
        .expect("a request")
        .pem()
        .expect("PEM");
    json!({"metadata": {"name": "a"},
        "spec": {"request": STANDARD.encode(pem), "signerName": signer, "usages": ["client auth"]}})
}

#[tokio::test]
async fn the_group_of_kubelet_clients_cannot_be_requested() {
    let server = Server::start().await;
    let wanted = request(api_machinery::machines::KUBELET_CLIENTS, "kubernetes.io/kube-apiserver-client");
    server.post(REQUESTS, &wanted).await.expect(403);
}

// proves: AM-37, AG-14, SE-18, EX-23
#[tokio::test]
async fn approval_and_signing_need_permissions_for_the_signer() {
    let mut server = Server::start().await;
    let masters = server.post(REQUESTS, &request("system:masters", "kubernetes.io/kube-apiserver-client")).await;
    let text = "certificatesigningrequests.certificates.k8s.io \"a\" is forbidden: use of kubernetes.io/kube-apiserver-client \
                signer with system:masters group is not allowed";
    assert_eq!(masters.rejection(), (403, "Forbidden".into(), text.into()));

    let created = server.post(REQUESTS, &request("dev", "example.com/a")).await.expect(201);
    assert_eq!(created["spec"]["username"], "tester");
    let mut approved = created.clone();
    approved["status"]["conditions"] = json!([{"type": "Approved", "status": "True", "reason": "x", "message": "y"}]);
    let (approval, status) = (format!("{REQUESTS}/a/approval"), format!("{REQUESTS}/a/status"));
    let admin = std::mem::replace(&mut server.user, Arc::new(UserInfo::new("jane", ["dev"])));
    let rejected = server.put(&approval, &approved).await.rejection();
    assert_eq!(rejected.0, 403);
    assert!(
        rejected.2.ends_with("user not permitted to approve requests with signerName \"example.com/a\""),
        "{}",
        rejected.2
    );
    approved["status"]["conditions"][0]["type"] = json!("Failed");
    let rejected = server.put(&status, &approved).await.rejection();
    assert!(
        rejected.2.ends_with("user not permitted to sign requests with signerName \"example.com/a\""),
        "{}",
        rejected.2
    );

    server.user = admin;
    approved["status"]["conditions"][0]["type"] = json!("Approved");
    let stored = server.put(&approval, &approved).await.expect(200);
    assert_eq!(stored["status"]["conditions"][0]["type"], "Approved");
    assert_eq!(server.get(&approval).await.expect(200), stored);
    // The status cannot change the decision.
    let patch = json!({"status": {"conditions": []}});
    assert_eq!(server.patch(&status, "merge-patch", &patch).await.code, 422);
}

#[tokio::test]
async fn the_group_of_masters_is_rejected_in_every_string_type() {
    let server = Server::start().await;
    for group in [
        DnValue::TeletexString("system:masters".try_into().unwrap()),
        DnValue::BmpString("system:masters".try_into().unwrap()),
        DnValue::BmpString("system:masters\0".try_into().unwrap()),
    ] {
        let object = request(group.clone(), "kubernetes.io/kube-apiserver-client");
        assert_eq!(server.post(REQUESTS, &object).await.code, 403, "{group:?}");
    }
}

// proves: AG-06, AG-13, EX-22
#[tokio::test]
async fn objects_get_the_settings_of_their_class() {
    let server = Server::start().await;
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let ingress = |name: &str| {
        json!({"metadata": {"name": name},
            "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}})
    };
    let without = server.post(ingresses, &ingress("a")).await.expect(201);
    assert_eq!(without["spec"].get("ingressClassName"), None);
    let class = json!({"metadata": {"name": "nginx",
        "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}}, "spec": {"controller": "k8s.io/nginx"}});
    server.post("/apis/networking.k8s.io/v1/ingressclasses", &class).await.expect(201);
    let with = server.post(ingresses, &ingress("b")).await.expect(201);
    assert_eq!(with["spec"]["ingressClassName"], "nginx");

    let class = json!({"metadata": {"name": "kata"}, "handler": "kata", "overhead": {"podFixed": {"memory": "64Mi"}},
        "scheduling": {"nodeSelector": {"kata": "yes"}}});
    server.post("/apis/node.k8s.io/v1/runtimeclasses", &class).await.expect(201);
    let mut pod = pod("p");
    pod["spec"]["runtimeClassName"] = json!("kata");
    let pod = server.post("/api/v1/namespaces/default/pods", &pod).await.expect(201);
    assert_eq!(pod["spec"]["overhead"], json!({"memory": "64Mi"}));
    assert_eq!(pod["spec"]["nodeSelector"], json!({"kata": "yes"}));
}

#[tokio::test]
async fn a_pod_gets_the_zone_of_its_node() {
    let server = Server::start().await;
    let node = json!({"metadata": {"name": "n", "labels": {"topology.kubernetes.io/zone": "z", "other": "x"}}});
    server.post("/api/v1/nodes", &node).await.expect(201);
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &pod("bound")).await.expect(201);
    let binding = json!({"metadata": {"name": "bound"}, "target": {"kind": "Node", "name": "n"}});
    server.post(&format!("{pods}/bound/binding"), &binding).await.expect(201);
    let mut created = pod("created");
    created["spec"]["nodeName"] = json!("n");
    server.post(pods, &created).await.expect(201);
    for name in ["bound", "created"] {
        let pod = server.get(&format!("{pods}/{name}")).await.expect(200);
        assert_eq!(pod["metadata"]["labels"], json!({"topology.kubernetes.io/zone": "z"}), "{name}");
    }
}

#[tokio::test]
async fn long_certificates_are_not_parsed() {
    let server = Server::start().await;
    server.post(REQUESTS, &request("dev", "example.com/a")).await.expect(201);
    for (bytes, codes) in [(70_000, (422, 422)), (60_000, (200, 201))] {
        let mut params = CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![0; bytes]));
        let pem = params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().pem();
        let status = json!({"status": {"certificate": STANDARD.encode(&pem)}});
        server.patch(&format!("{REQUESTS}/a/status"), "merge-patch", &status).await.expect(codes.0);
        let bundle = json!({"metadata": {"name": "a"}, "spec": {"trustBundle": pem}});
        server.post("/apis/certificates.k8s.io/v1/clustertrustbundles", &bundle).await.expect(codes.1);
    }
}
