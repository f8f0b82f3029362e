use super::controller::Controller;
use super::plan::{Step, deleted_at, step};
use crate::SignError;
use crate::testing::context;
use api_client::testing::Server;
use api_client::worker::Next;
use http::{Request, Response};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use std::sync::Arc;
use tower::{ServiceExt, service_fn};

const PATH: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests/a";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
const KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// A request of the user `system:node:a` in the group `system:nodes`, in PEM and base64.
const REQUEST: &str = include_str!("request.txt");

fn csr(signer: &str, usages: &[&str], conditions: &[&str]) -> CertificateSigningRequest {
    let conditions: Vec<Value> = conditions
        .iter()
        .map(|kind| json!({"type": kind, "status": "True", "lastUpdateTime": "2026-01-01T00:00:00Z"}))
        .collect();
    let object = json!({"metadata": {"name": "a", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"request": REQUEST.trim(), "signerName": signer, "usages": usages, "username": "system:bootstrap:x"},
        "status": {"conditions": conditions}});
    serde_json::from_value(object).expect("a request")
}

fn at(text: &str) -> Timestamp {
    text.parse().expect("a time")
}

// proves: CT-23, SE-18
#[test]
fn each_signer_has_its_rules() {
    let client = ["client auth", "digital signature"];
    let server = ["server auth", "digital signature"];
    let outcome = |signer: &str, usages: &[&str]| match step(&csr(signer, usages, &["Approved"])) {
        Step::Sign(order) => format!("sign for {} h", order.valid_for.as_hours()),
        Step::Fail(problem) => problem,
        other => format!("{other:?}"),
    };
    for (signer, usages, wanted) in [
        (KUBELET, &client[..], "sign for 8760 h"),
        (KUBELET, &server, "usages did not match [client auth digital signature key encipherment]"),
        ("kubernetes.io/kubelet-serving", &server, "DNS or IP subjectAltName is required"),
        ("kubernetes.io/kube-apiserver-client", &client, "sign for 8760 h"),
        ("kubernetes.io/kube-apiserver-client", &server, "invalid usage for client certificate: server auth"),
        ("kubernetes.io/kube-apiserver-client", &[], "missing required usage for client certificate: client auth"),
        ("kubernetes.io/legacy-unknown", &server, "sign for 8760 h"),
        ("example.com/other", &client, "Nothing"),
    ] {
        assert_eq!(outcome(signer, usages), wanted, "{signer} {usages:?}");
    }
    for decided in [&["Denied"][..], &["Approved", "Failed"]] {
        assert_eq!(step(&csr(KUBELET, &client, decided)), Step::Nothing);
    }
}

// proves: CT-23
#[test]
fn old_requests_are_deleted() {
    let issued = |mut csr: CertificateSigningRequest| {
        csr.status.get_or_insert_default().certificate = Some(k8s_openapi::ByteString(b"PEM".to_vec()));
        csr
    };
    for (csr, wanted) in [
        (csr(KUBELET, &[], &[]), "2026-01-02T00:00:00Z"),
        (csr(KUBELET, &[], &["Approved"]), "2026-01-02T00:00:00Z"),
        (csr(KUBELET, &[], &["Approved", "Failed"]), "2026-01-01T01:00:00Z"),
        (csr(KUBELET, &[], &["Denied"]), "2026-01-01T01:00:00Z"),
        (issued(csr(KUBELET, &[], &["Approved"])), "2026-01-01T01:00:00Z"),
    ] {
        assert_eq!(deleted_at(&csr), Some(at(wanted)));
    }
}

/// Creates a client whose access reviews allow one subresource.
fn client(server: &Server, allowed: &'static str) -> Client {
    let service = server.service();
    let service = service_fn(move |request: Request<Body>| {
        let service = service.clone();
        async move {
            if request.uri().path() != REVIEWS {
                return service.oneshot(request).await;
            }
            let body = request.into_body().collect_bytes().await?;
            let mut review: Value = serde_json::from_slice(&body)?;
            let is_allowed = review["spec"]["resourceAttributes"]["subresource"] == allowed;
            review["status"] = json!({ "allowed": is_allowed });
            Ok(Response::new(Body::from(serde_json::to_vec(&review)?)))
        }
    });
    Client::new(service, "default")
}

// proves: CT-23, SE-18
#[tokio::test]
async fn a_kubelet_gets_a_certificate_if_it_may_request_one() {
    let now = at("2026-01-01T00:30:00Z");
    let request = csr(KUBELET, &["client auth", "digital signature"], &[]);
    for (allowed, wanted) in [("selfnodeclient", Next::Retry), ("nodeclient", Next::Wait)] {
        let server = Server::with([(PATH, serde_json::to_value(&request).expect("JSON"))]);
        let client = client(&server, allowed);
        let controller = Arc::new(Controller { context: context(&client), client });
        assert_eq!(controller.reconcile(&request, now).await.expect("reconciled"), wanted);
        let stored = server.get(PATH).expect("it exists");
        if wanted == Next::Retry {
            assert_eq!(stored["status"]["conditions"], json!([]));
            continue;
        }
        assert_eq!(server.writes(), [format!("PUT {PATH}/approval")]);
        assert_eq!(stored["status"]["conditions"][0]["reason"], "AutoApproved");
        let approved: CertificateSigningRequest = serde_json::from_value(stored).expect("a request");
        controller.reconcile(&approved, now).await.expect("signed");
        assert_eq!(server.writes(), [format!("PUT {PATH}/status")]);
        assert_eq!(server.get(PATH).expect("it exists")["status"]["certificate"], "Q0VSVA==");
        controller.reconcile(&approved, at("2026-01-03T00:00:00Z")).await.expect("deleted");
        assert_eq!(server.get(PATH), None);
    }
}

#[tokio::test]
async fn a_request_that_can_never_be_signed_fails_and_a_broken_signer_is_retried() {
    let request = csr(KUBELET, &["client auth", "digital signature"], &["Approved"]);
    let errors: [fn(String) -> SignError; 2] = [SignError::Request, SignError::Signer];
    for (error, (next, condition)) in
        errors.into_iter().zip([(Next::Wait, json!("Failed")), (Next::Retry, json!(null))])
    {
        let server = Server::with([(PATH, serde_json::to_value(&request).expect("JSON"))]);
        let mut context = context(&server.client());
        Arc::make_mut(&mut context.options).sign_certificate = Arc::new(move |_| Err(error("no".to_owned())));
        let controller = Controller { context, client: server.client() };
        assert_eq!(controller.reconcile(&request, at("2026-01-01T00:30:00Z")).await.expect("reconciled"), next);
        assert_eq!(server.get(PATH).expect("it exists")["status"]["conditions"][1]["type"], condition);
    }
}
