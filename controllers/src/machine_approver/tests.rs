use super::controller::{reconcile, reserve};
use super::plan::{Step, step};
use crate::certificates::plan::{CLIENT, KUBELET_CLIENT, KUBELET_SERVING};
use api_client::testing::Server;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::json;

/// A user and its group.
type Subject = (&'static str, &'static str);

const TOKEN: Subject = ("system:bootstrap:abcdef", "system:bootstrappers:raftsman");
const NODE: Subject = ("system:node:a", "system:nodes");
const MACHINE: Subject = ("raftsman:machine:a", "raftsman:machines");
const OWN_NAME: &str = "a.node.raftsman.invalid";

fn decide(user: Subject, signer: &str, subject: Subject, names: &[&str]) -> Option<Step> {
    step(&request(user, signer, subject, names))
}

fn request(user: Subject, signer: &str, subject: Subject, names: &[&str]) -> CertificateSigningRequest {
    let mut params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, subject.0);
    params.distinguished_name.push(DnType::OrganizationName, subject.1);
    let purpose = if signer == KUBELET_SERVING { "server auth" } else { "client auth" };
    let mut csr = CertificateSigningRequest::default();
    csr.spec.request.0 = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap()
        .into();
    csr.spec.signer_name = signer.to_owned();
    csr.spec.usages = Some(vec!["digital signature".to_owned(), purpose.to_owned()]);
    (csr.spec.username, csr.spec.groups) = (Some(user.0.to_owned()), Some(vec![user.1.to_owned()]));
    csr
}

#[test]
fn machines_get_only_their_own_identities_and_no_name_that_a_server_can_have() {
    assert!(matches!(decide(TOKEN, KUBELET_CLIENT, NODE, &[]), Some(Step::Reserve { node, .. }) if node == "a"));
    assert_eq!(decide(NODE, CLIENT, MACHINE, &[]), Some(Step::Approve));
    assert_eq!(decide(NODE, KUBELET_SERVING, NODE, &[OWN_NAME]), Some(Step::Approve));
    for name in ["kubernetes", "a", "10.96.0.1", "b.node.raftsman.invalid"] {
        assert_eq!(decide(NODE, KUBELET_SERVING, NODE, &[OWN_NAME, name]), None, "{name}");
    }
    assert_eq!(decide(TOKEN, KUBELET_SERVING, NODE, &[OWN_NAME]), None);
    for (user, signer, subject) in [
        (TOKEN, CLIENT, NODE),
        (TOKEN, CLIENT, MACHINE),
        (TOKEN, KUBELET_CLIENT, (NODE.0, "system:masters")),
        ((TOKEN.0, "system:bootstrappers"), KUBELET_CLIENT, NODE),
        ((NODE.0, "others"), CLIENT, MACHINE),
        (NODE, CLIENT, ("raftsman:machine:b", MACHINE.1)),
        (NODE, CLIENT, (MACHINE.0, "system:masters")),
    ] {
        assert_eq!(decide(user, signer, subject, &[]), None, "{user:?} {signer} {subject:?}");
    }
}

#[test]
fn a_node_with_an_invalid_name_gets_no_certificate_that_matches_other_nodes() {
    for (user, name) in [("system:node:*", "*.node.raftsman.invalid"), ("system:node:A", "A.node.raftsman.invalid")] {
        assert_eq!(decide((user, NODE.1), KUBELET_SERVING, (user, NODE.1), &[name]), None, "{user}");
    }
}

#[tokio::test]
async fn a_name_is_reserved_for_the_first_key_unless_its_node_exists() {
    let client = Server::with([("/api/v1/nodes/old", json!({"metadata": {"name": "old"}}))]).client();
    let cases = [("old", "1", false), ("new", "1", true), ("new", "2", false), ("new", "1", true), ("a/b", "1", false)];
    for (node, key, is_reserved) in cases {
        assert_eq!(reserve(&client, node, key).await.unwrap(), is_reserved, "{node} {key}");
    }
}

#[tokio::test]
async fn the_name_of_a_request_cannot_change_the_path_of_its_approval() {
    let (server, mut csr) = (Server::default(), request(NODE, CLIENT, MACHINE, &[]));
    csr.metadata.name = Some("other?a".to_owned());
    reconcile(&server.client(), &csr).await.unwrap();
    assert_eq!(server.writes(), ["PUT /apis/certificates.k8s.io/v1/certificatesigningrequests/other%3Fa/approval"]);
}

#[test]
fn a_padded_request_is_not_approved_automatically() {
    use crate::certificates::plan as signer;
    for (padding_bytes, is_approved) in [(2_000, true), (4_000, false)] {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, NODE.0);
        params.distinguished_name.push(DnType::OrganizationName, NODE.1);
        params.distinguished_name.push(DnType::OrganizationalUnitName, "x".repeat(padding_bytes));
        let mut csr = request(TOKEN, KUBELET_CLIENT, NODE, &[]);
        csr.spec.request.0 = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap()
            .into();
        assert_eq!([step(&csr).is_some(), signer::step(&csr) != signer::Step::Nothing], [is_approved; 2]);
    }
}

#[tokio::test]
async fn the_first_key_of_a_registered_node_does_not_get_its_name_again() {
    let server = Server::default();
    assert!(reserve(&server.client(), "a", "1").await.unwrap());
    server.put("/api/v1/nodes/a", json!({"metadata": {"name": "a"}}));
    assert!(!reserve(&server.client(), "a", "1").await.unwrap());
}
