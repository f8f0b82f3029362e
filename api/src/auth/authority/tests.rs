//! Tests of certificates, which the Verifier of client certificates reads.

use super::*;
use crate::auth::x509::Verifier;
use crate::http::Peer;
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DnType, IsCa, SanType};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::net::SocketAddr;

/// The attribute with the uid of a user.
const UID: &[u64] = &[1, 3, 6, 1, 4, 1, 57683, 2];

fn authority() -> (Authority, CertificateDer<'static>) {
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "test-ca");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let certificate = params.self_signed(&key).expect("signs");
    let authority = Authority::from_pem(&certificate.pem(), &key.serialize_pem()).expect("readable");
    (authority, certificate.der().clone())
}

fn request(params: &CertificateParams) -> String {
    params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
        .expect("a request")
        .pem()
        .expect("PEM")
}

fn node() -> CertificateParams {
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, "system:node:a");
    params.distinguished_name.push(DnType::CustomDnType(UID.to_vec()), "0");
    params
}

// proves: CT-23, SE-18
#[test]
fn a_signed_request_authenticates_its_user_without_a_uid() {
    let (authority, root) = authority();
    let usages = ["client auth", "digital signature"];
    let hour = SignedDuration::from_hours(1);
    let pem = authority.issue(request(&node()).as_bytes(), usages, hour, Timestamp::now()).expect("issued");
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    let peer = Peer::new(SocketAddr::from(([127, 0, 0, 1], 1)), vec![der]);
    let user = Verifier::new(&[root]).expect("a CA").authenticate(&peer).expect("trusted").expect("has a name");
    assert_eq!((user.name.as_str(), user.uid.as_str()), ("system:node:a", ""));
    assert!(user.in_group("system:nodes"));
}

// proves: CT-23
#[test]
fn a_certificate_has_only_the_names_and_usages_of_the_request() {
    let (authority, _) = authority();
    let mut params = node();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.subject_alt_names =
        vec![SanType::DnsName("a.example".try_into().expect("a name")), SanType::IpAddress([10, 0, 0, 1].into())];
    params.custom_extensions = vec![CustomExtension::from_oid_content(UID, vec![5, 0])];
    let now = Timestamp::from_second(1_800_000_000).expect("a time");
    let valid_for = SignedDuration::from_hours(24 * 365);
    let usages = ["server auth", "digital signature", "key encipherment"];
    let pem = authority.issue(request(&params).as_bytes(), usages, valid_for, now).expect("issued");
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
    let certificate = pem.parse_x509().expect("a certificate");
    assert_eq!(certificate.subject().to_string(), "O=system:nodes, CN=system:node:a");
    assert!(!certificate.is_ca());
    let names = certificate.subject_alternative_name().expect("readable").expect("names");
    assert_eq!(names.value.general_names.len(), 2);
    assert_eq!(certificate.key_usage().expect("readable").expect("usages").value.flags, 0b101);
    let extended = certificate.extended_key_usage().expect("readable").expect("usages").value;
    assert!(extended.server_auth && !extended.client_auth && !extended.any);
    let validity = certificate.validity();
    assert_eq!(validity.not_before.timestamp(), 1_800_000_000 - 300);
    assert_eq!(validity.not_after.timestamp(), 1_800_000_000 + 365 * 86400 - 300);
    assert_eq!(certificate.extensions().len(), 5, "usages, constraints, issuer and names");
}

#[test]
fn wrong_requests_are_rejected() {
    let (authority, _) = authority();
    let issue = |request: &str, usage: &str| {
        authority
            .issue(request.as_bytes(), [usage], SignedDuration::from_hours(1), Timestamp::now())
            .expect_err("rejected")
            .to_string()
    };
    let good = request(&node());
    assert_eq!(issue(&good, "x"), "unrecognized usage values: [\"x\"]");
    assert_eq!(issue("", "any"), "PEM block type must be CERTIFICATE REQUEST");
    let late = Timestamp::MAX - SignedDuration::from_hours(1);
    let expired = authority.issue(good.as_bytes(), ["any"], SignedDuration::from_hours(1), late);
    assert!(matches!(expired, Err(IssueError::Expired)));
}

#[test]
fn the_attributes_of_a_subject_have_the_order_of_go() {
    let mut params = node();
    params.distinguished_name.push(DnType::LocalityName, "l");
    params.distinguished_name.push(DnType::StateOrProvinceName, "s");
    let hour = SignedDuration::from_hours(1);
    let pem =
        authority().0.issue(request(&params).as_bytes(), ["client auth"], hour, Timestamp::now()).expect("issued");
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
    let certificate = pem.parse_x509().expect("a certificate");
    assert_eq!(certificate.subject().to_string(), "ST=s, L=l, O=system:nodes, CN=system:node:a");
}

#[test]
fn padding_after_the_key_of_a_request_hides_no_extensions() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let public = rcgen::PublicKeyData::subject_public_key_info(&key);
    // The header of a P-256 key has two bytes.
    let padded = sequence(&[public[2..].to_vec(), vec![0; 16]]);
    let name = sequence(&[der::attribute(&[0x55, 0x04, COMMON_NAME], "a")]);
    let info = sequence(&[integer(&[0]), name, padded, explicit(0, Vec::new())]);
    let signature = der::bit_string(&key.sign(&info).expect("signs"), 0);
    let signed = sequence(&[info, der::algorithm(key.algorithm()).expect("known"), signature]);
    let request = encode_certificate(&signed).replace(" CERTIFICATE", " CERTIFICATE REQUEST");
    let hour = SignedDuration::from_hours(1);
    let issued = authority().0.issue(request.as_bytes(), ["client auth"], hour, Timestamp::now()).expect("issued");
    let (_, block) = x509_parser::pem::parse_x509_pem(issued.as_bytes()).expect("PEM");
    let certificate = block.parse_x509().expect("a certificate");
    assert_eq!(certificate.public_key().raw, public.as_slice());
    assert!(certificate.extended_key_usage().expect("readable").expect("usages").value.client_auth);
}

#[test]
fn names_that_approvers_do_not_see_are_not_signed() {
    const SET: u8 = 0x31;
    const EXTENSION_REQUEST: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 14];
    let (authority, key) = (authority().0, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
    let is_issued = |subject: &[Vec<u8>], attributes: Vec<u8>| {
        let public = rcgen::PublicKeyData::subject_public_key_info(&key);
        let info = sequence(&[integer(&[0]), sequence(subject), public, attributes]);
        let signature = der::bit_string(&key.sign(&info).expect("signs"), 0);
        let signed = sequence(&[info, der::algorithm(key.algorithm()).expect("known"), signature]);
        let request = encode_certificate(&signed).replace(" CERTIFICATE", " CERTIFICATE REQUEST");
        authority.issue(request.as_bytes(), ["client auth"], SignedDuration::from_hours(1), Timestamp::now()).is_ok()
    };
    let user = |name: &str| der::attribute(&[0x55, 0x04, COMMON_NAME], name);
    let group = |tag: u8| tlv(SET, &sequence(&[tlv(der::OBJECT_ID, &[0x55, 0x04, 10]), tlv(tag, b"admins")]));
    let names =
        |tag: u8| sequence(&[der::extension(oid::SUBJECT_ALT_NAME, false, sequence(&[tlv(tag, b"kubernetes")]))]);
    let attribute = |id_tag: u8, values: Vec<u8>| sequence(&[tlv(id_tag, EXTENSION_REQUEST), values]);
    let with_values = |values: Vec<u8>| explicit(0, attribute(der::OBJECT_ID, values));
    let (dns, none) = (names(0x82), || explicit(0, Vec::new()));

    assert!(is_issued(&[user("a"), group(0x0c)], with_values(tlv(SET, &dns))));
    assert!(!is_issued(&[user("a"), group(0x8c)], none()), "a string of another class");
    assert!(!is_issued(&[user("a"), group(0x2c)], none()), "a constructed string");
    assert!(!is_issued(&[user("admin"), tlv(SET, &[]), user("a")], none()), "the last name is after an empty set");
    for (attributes, why) in [
        (with_values(tlv(SET, &names(0xa2))), "a constructed name"),
        (with_values([tlv(SET, &[]), dns.clone()].concat()), "names after the values"),
        (with_values(tlv(SET, &[dns.clone(), vec![0]].concat())), "a malformed second value"),
        (with_values([vec![SET, 0x81, dns.len() as u8], dns.clone()].concat()), "a length that is not minimal"),
        (explicit(0, attribute(0x04, tlv(SET, &dns))), "an identifier of another type"),
        ([none(), attribute(der::OBJECT_ID, tlv(SET, &dns))].concat(), "names after the attributes"),
    ] {
        assert!(!is_issued(&[user("a")], attributes), "{why}");
    }
}

#[test]
fn subjects_with_t61_and_bmp_strings_are_signed() {
    let mut params = node();
    params
        .distinguished_name
        .push(DnType::OrganizationName, rcgen::DnValue::TeletexString("dev_ops".try_into().unwrap()));
    params.distinguished_name.push(DnType::CommonName, rcgen::DnValue::BmpString("Łucja".try_into().unwrap()));
    let hour = SignedDuration::from_hours(1);
    let pem =
        authority().0.issue(request(&params).as_bytes(), ["client auth"], hour, Timestamp::now()).expect("issued");
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
    let certificate = pem.parse_x509().expect("a certificate");
    assert_eq!(certificate.subject().to_string(), "O=dev_ops, CN=Łucja");
}

#[test]
fn t61_and_bmp_strings_are_decoded_for_approvers() {
    let mut params = node();
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, rcgen::DnValue::TeletexString("system:nodes".try_into().unwrap()));
    name.push(DnType::CommonName, rcgen::DnValue::BmpString("system:node:a".try_into().unwrap()));
    let read = api_machinery::certificates::Request::from_pem(request(&params).as_bytes()).expect("a request");
    assert_eq!(read.organizations, ["system:nodes"]);
    assert_eq!(read.common_name, "system:node:a");
}
