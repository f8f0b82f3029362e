use super::*;
use crate::resources::testing::{created, errors_of, messages, row, with_cx};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, KeyPair};

/// A signed request and a certificate, both in base64.
fn signed() -> (String, String) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let parameters = CertificateParams::new(vec!["a.example.com".to_owned()]).unwrap();
    let request = parameters.serialize_request(&key).unwrap().pem().unwrap();
    (STANDARD.encode(request), STANDARD.encode(parameters.self_signed(&key).unwrap().pem()))
}

fn request(spec: Value) -> Value {
    let mut all = json!({"request": signed().0, "signerName": "example.com/signer", "usages": ["client auth"]});
    all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    json!({"metadata": {"name": "any NAME", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": all})
}

fn change(object: &Value, old: &Value, subresource: &'static str) -> (Value, Vec<String>) {
    with_cx(|cx| {
        let cx = Cx { subresource: Some(subresource), ..*cx };
        let mut new = object.clone();
        CertificateSigningRequest.prepare_for_status_update(&cx, &mut new, old);
        let errors = messages(CertificateSigningRequest.validate_subresource_update(&cx, &new, old));
        (new, errors)
    })
}

// proves: AG-14
#[test]
fn requests_are_validated() {
    let cases = [
        (json!({}), ""),
        (
            json!({"request": STANDARD.encode("x")}),
            "spec.request: Invalid value: \"eA==\": PEM block type must be CERTIFICATE REQUEST",
        ),
        (
            json!({"usages": ["client auth", "client auth"], "expirationSeconds": 599}),
            "spec.usages[1]: Duplicate value: \"client auth\"; spec.expirationSeconds: Invalid value: 599: may not specify a \
             duration less than 600 seconds (10 minutes)",
        ),
        (json!({"usages": []}), "spec.usages: Required value"),
        (
            json!({"signerName": "kubernetes.io/legacy-unknown"}),
            "spec.signerName: Invalid value: \"kubernetes.io/legacy-unknown\": the legacy signerName is not allowed via this \
             API version",
        ),
    ];
    for (spec, wanted) in cases {
        assert_eq!(errors_of(&CertificateSigningRequest, request(spec)).join("; "), wanted);
    }
}

// proves: AG-14
#[test]
fn a_request_with_a_changed_key_is_rejected() {
    let mut der = api_machinery::certificates::request_der(&STANDARD.decode(signed().0).unwrap()).unwrap();
    let last = der.len() - 1;
    der[last] ^= 1;
    let pem =
        format!("-----BEGIN CERTIFICATE REQUEST-----\n{}\n-----END CERTIFICATE REQUEST-----\n", STANDARD.encode(der));
    let errors = errors_of(&CertificateSigningRequest, request(json!({"request": STANDARD.encode(pem)})));
    assert!(errors.len() == 1 && errors[0].ends_with("x509: signature verification failed"), "{errors:?}");
}

// proves: AG-14
#[test]
fn the_user_is_recorded_and_cannot_be_chosen() {
    let object =
        created(&CertificateSigningRequest, request(json!({"username": "admin", "groups": ["system:masters"]})));
    assert_eq!((&object["spec"]["username"], &object["spec"]["groups"]), (&Value::Null, &Value::Null));
    let user = crate::auth::UserInfo::new("alice", ["dev"]);
    let mut object = request(json!({}));
    with_cx(|cx| CertificateSigningRequest.prepare_for_create(&Cx { user: &user, ..*cx }, &mut object));
    assert_eq!(object["spec"]["username"], "alice");
    assert_eq!(object["spec"]["groups"], json!(["dev", "system:authenticated"]));
}

// proves: AG-14, AM-37
#[test]
fn approval_and_status_change_different_parts() {
    let old = created(&CertificateSigningRequest, request(json!({})));
    let certificate = signed().1;
    let mut wanted = old.clone();
    wanted["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}], "certificate": certificate});
    let (approved, errors) = change(&wanted, &old, "approval");
    assert_eq!((&approved["status"]["certificate"], errors), (&Value::Null, vec![]));
    assert_eq!(approved["status"]["conditions"][0]["lastTransitionTime"], "2026-01-01T00:00:00Z");
    assert_eq!(
        change(&wanted, &old, "status").1,
        ["status.conditions: Forbidden: updates may not add a condition of type \"Approved\""]
    );
    let (issued, errors) = change(&wanted, &approved, "status");
    assert_eq!((&issued["status"]["certificate"], errors), (&json!(certificate), vec![]));
    let mut other = issued.clone();
    other["status"] = json!({"certificate": signed().1});
    assert_eq!(
        change(&other, &issued, "status").1,
        [
            "status.conditions: Forbidden: updates may not remove a condition of type \"Approved\"",
            "status.certificate: Forbidden: updates may not modify existing certificate content",
        ]
    );
}

// proves: AG-14
#[test]
fn a_request_is_not_both_approved_and_denied() {
    let old = created(&CertificateSigningRequest, request(json!({})));
    let mut both = old.clone();
    both["status"]["conditions"] =
        json!([{"type": "Approved", "status": "True"}, {"type": "Denied", "status": "False"}]);
    assert_eq!(
        change(&both, &old, "approval").1,
        [
            "status.conditions[1].status: Unsupported value: \"False\": supported values: \"True\"",
            "status.conditions: Invalid value: \"{conditions[{\\\"type\\\": \\\"Approved\\\"}], conditions[{\\\"type\\\": \
             \\\"Denied\\\"}]}\": must specify at most one of: `conditions[{\"type\": \"Approved\"}]`, \
             `conditions[{\"type\": \"Denied\"}]`",
        ]
    );
}

// proves: AG-14, AM-13, AM-30
#[test]
fn a_row_shows_the_decision() {
    let at = "2026-01-01T00:00:01Z";
    let mut object = request(json!({"username": "alice", "expirationSeconds": 3600}));
    assert_eq!(
        row(&CertificateSigningRequest, &object, at),
        "any NAME | 1s | example.com/signer | alice | 60m | Pending"
    );
    object["status"] = json!({"conditions": [{"type": "Approved"}, {"type": "Failed"}], "certificate": "eA=="});
    assert!(row(&CertificateSigningRequest, &object, at).ends_with(" | Approved,Failed,Issued"));
    assert_eq!(CertificateSigningRequest.fields(&object)[0].1, "example.com/signer");
}

/// Takes many minutes if the stored conditions are searched for each new one.
#[test]
fn many_conditions_keep_their_times_in_linear_time() {
    let with = |time: &str| {
        let condition = |index: usize| json!({"type": index.to_string(), "status": "True", "lastTransitionTime": time});
        json!({"status": {"conditions": (0..40_000).map(condition).collect::<Value>()}})
    };
    let (mut new, old) = (with(""), with("2025-01-01T00:00:00Z"));
    new["status"]["conditions"][0]["status"] = json!("False");
    with_cx(|cx| set_times(cx, &mut new, &old));
    let conditions = list(&new["status"], "conditions");
    assert_eq!(conditions[0]["lastTransitionTime"], "2026-01-01T00:00:00Z");
    assert_eq!(conditions[39_999]["lastTransitionTime"], "2025-01-01T00:00:00Z");
}

#[test]
fn a_request_with_long_basic_constraints_is_not_parsed() {
    let nested = [&[0x30, 80][..], &[0x30, 0x80].repeat(20), &[0; 40]].concat();
    for (content, is_accepted) in [(vec![0x30, 3, 1, 1, 0xff], true), (nested, false)] {
        let mut params = rcgen::CertificateParams::default();
        params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 19], content));
        let request =
            params.serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap();
        assert_eq!(api_machinery::certificates::parse_request(request.der()).is_ok(), is_accepted);
    }
}
