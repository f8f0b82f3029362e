use super::*;
use crate::resources::testing::{created, errors_of, messages, row, with_cx};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};

fn key_and_request() -> (KeyPair, String) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = CertificateParams::default().serialize_request(&key).unwrap();
    let request = STANDARD.encode(request.der());
    (key, request)
}

fn request(stub: &str) -> Value {
    json!({"metadata": {"name": "a", "namespace": "b"}, "spec": {
        "signerName": "x.io/s", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": stub}})
}

fn condition(kind: &str) -> Value {
    json!({"type": kind, "status": "True", "reason": "Because", "lastTransitionTime": "2026-01-01T00:00:00Z"})
}

fn check_status(old: &Value, status: Value) -> Vec<String> {
    let mut new = old.clone();
    new["status"] = status;
    with_cx(|cx| messages(PodCertificateRequest.validate_subresource_update(cx, &new, old)))
}

// proves: AG-15
#[test]
fn requests_are_validated() {
    let stub = key_and_request().1;
    assert_eq!(errors_of(&PodCertificateRequest, request(&stub)), [""; 0]);
    assert_eq!(
        errors_of(&PodCertificateRequest, request("")),
        ["spec: Invalid value: exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set"]
    );
    let mut bad = request(&stub);
    bad["spec"]["signerName"] = json!("kubernetes.io/x");
    bad["spec"]["maxExpirationSeconds"] = json!(86_401);
    bad["spec"]["podUID"] = json!("");
    assert_eq!(
        errors_of(&PodCertificateRequest, bad),
        [
            "spec.podUID: Invalid value: \"\": must not be empty",
            "spec.maxExpirationSeconds: Invalid value: 86401: must be in the range [3600, 86400]",
        ]
    );
}

// proves: AG-15
#[test]
fn a_certificate_must_be_for_the_requested_key() {
    let (key, stub) = key_and_request();
    let old = created(&PodCertificateRequest, request(&stub));
    let mut parameters = CertificateParams::default();
    // The context of the tests has the time 2026-01-01.
    parameters.not_before = rcgen::date_time_ymd(2026, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(2026, 1, 2);
    let issued = |key: &KeyPair| {
        json!({"conditions": [condition("Issued")], "certificateChain": parameters.self_signed(key).unwrap().pem(),
            "notBefore": "2026-01-01T00:00:00Z", "notAfter": "2026-01-02T00:00:00Z",
            "beginRefreshAt": "2026-01-01T12:00:00Z"})
    };
    assert_eq!(check_status(&old, issued(&key)), [""; 0]);
    let errors = check_status(&old, issued(&key_and_request().0));
    assert!(errors.len() == 1 && errors[0].ends_with("leaf certificate was not issued to the requested public key"));
    let mut bare = created(&PodCertificateRequest, request(""));
    bare["spec"]["pkixPublicKey"] = STANDARD.encode(rcgen::PublicKeyData::subject_public_key_info(&key)).into();
    bare_key::store(&mut bare);
    assert_eq!([&key, &key_and_request().0].map(|key| check_status(&bare, issued(key)).len()), [0, 1]);
    let mut late = issued(&key);
    late["beginRefreshAt"] = json!("2026-01-02T00:00:00Z");
    assert_eq!(
        check_status(&old, late),
        [
            "status.beginRefreshAt: Invalid value: \"2026-01-02T00:00:00Z\": must be at least 10 minutes before status.notAfter"
        ]
    );
}

// proves: AG-15
#[test]
fn a_request_ends_once() {
    let old = created(&PodCertificateRequest, request(&key_and_request().1));
    assert_eq!(check_status(&old, json!({"conditions": [condition("Denied")]})), [""; 0]);
    assert_eq!(
        check_status(&old, json!({"certificateChain": "x"})),
        ["status: Invalid value: status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\""]
    );
    let mut denied = old.clone();
    denied["status"] = json!({"conditions": [condition("Denied")]});
    assert_eq!(
        check_status(&denied, json!({"conditions": [condition("Failed")]})),
        ["status: Invalid value: immutable after PodCertificateRequest is issued, denied, or failed"]
    );
    assert_eq!(
        row(&PodCertificateRequest, &denied, "2026-01-01T00:00:01Z"),
        "a | p | s | n | x.io/s | Denied | <none>"
    );
}
