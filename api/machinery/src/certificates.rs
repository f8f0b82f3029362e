//! Certificate signing requests (PKCS #10): their content, and the rules for requests of kubelets. Also reads the users of client
//! certificates.

mod client;
pub mod pem;
mod strict;

pub use client::ClientSubject;

use std::collections::BTreeSet;
use std::net::IpAddr;
use x509_parser::asn1_rs::Tag;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

/// The group of all nodes.
const NODES: &str = "system:nodes";
/// Prefix of the user names of kubelets.
const NODE_PREFIX: &str = "system:node:";
/// Longest request in DER. x509-parser builds a tree of some extensions, which can take 220 times their size.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The subject and alternative names of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub common_name: String,
    pub organizations: Vec<String>,
    pub dns_names: Vec<String>,
    pub ip_addresses: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<String>,
}

/// Decodes the PEM block of a request. Returns its DER bytes.
///
/// # Errors
/// The message of kube-apiserver.
pub fn request_der(text: &[u8]) -> Result<Vec<u8>, String> {
    match pem::first_block(text) {
        Some(block) if block.label == "CERTIFICATE REQUEST" => Ok(block.der),
        _ => Err("PEM block type must be CERTIFICATE REQUEST".to_owned()),
    }
}

/// Parses a request from DER.
///
/// # Errors
/// The input is too long or not a request, there is trailing data, or the names are not strict DER.
pub fn parse_request(der: &[u8]) -> Result<X509CertificationRequest<'_>, String> {
    if der.len() > REQUEST_BYTES_MAX {
        return Err(format!("the request is longer than {REQUEST_BYTES_MAX} bytes"));
    }
    let malformed = || "asn1: structure error: malformed subject or attributes".to_owned();
    strict::check_extensions(der).ok_or_else(malformed)?;
    match X509CertificationRequest::from_der(der) {
        Ok(([], request)) if strict::check(&request.certification_request_info).is_some() => Ok(request),
        Ok(([], _)) => Err(malformed()),
        Ok(_) => Err("asn1: syntax error: trailing data".to_owned()),
        Err(error) => Err(format!("asn1: structure error: {error}")),
    }
}

impl Request {
    /// Reads a request in PEM.
    ///
    /// # Errors
    /// The text is no request.
    pub fn from_pem(text: &[u8]) -> Result<Self, String> {
        let der = request_der(text)?;
        Ok(Self::of(&parse_request(&der)?))
    }

    /// Reads the names of a parsed request.
    pub fn of(request: &X509CertificationRequest<'_>) -> Self {
        let subject = &request.certification_request_info.subject;
        let text = |attribute: &AttributeTypeAndValue<'_>| attribute_text(attribute).unwrap_or_default();
        let mut found = Self {
            // As in Go, the last common name counts.
            common_name: subject.iter_common_name().last().map(text).unwrap_or_default(),
            organizations: subject.iter_organization().map(text).collect(),
            ..Self::default()
        };
        for extension in request.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(names) = extension else { continue };
            for name in &names.general_names {
                match name {
                    GeneralName::DNSName(name) => found.dns_names.push((*name).to_owned()),
                    GeneralName::RFC822Name(name) => found.emails.push((*name).to_owned()),
                    GeneralName::URI(name) => found.uris.push((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => found.ip_addresses.extend(address(bytes)),
                    _ => {}
                }
            }
        }
        found
    }

    /// Returns the reason why this is no request of a kubelet for a client certificate.
    pub fn kubelet_client_problem(&self, usages: &BTreeSet<&str>) -> Option<String> {
        let names = [
            (self.dns_names.is_empty(), "DNS"),
            (self.emails.is_empty(), "Email"),
            (self.ip_addresses.is_empty(), "IP"),
            (self.uris.is_empty(), "URI"),
        ];
        if self.organizations != [NODES] {
            return Some("subject organization is not system:nodes".to_owned());
        }
        if let Some((_, kind)) = names.iter().find(|(is_empty, _)| !is_empty) {
            return Some(format!("{kind} subjectAltNames are not allowed"));
        }
        if !self.common_name.starts_with(NODE_PREFIX) {
            return Some("subject common name does not begin with system:node:".to_owned());
        }
        usages_problem(usages, "client auth")
    }

    /// Returns the reason why this is no request of a kubelet for the certificate of its server.
    pub fn kubelet_serving_problem(&self, usages: &BTreeSet<&str>) -> Option<String> {
        if self.organizations != [NODES] {
            return Some("subject organization is not system:nodes".to_owned());
        }
        if self.dns_names.is_empty() && self.ip_addresses.is_empty() {
            return Some("DNS or IP subjectAltName is required".to_owned());
        }
        for (is_empty, kind) in [(self.emails.is_empty(), "Email"), (self.uris.is_empty(), "URI")] {
            if !is_empty {
                return Some(format!("{kind} subjectAltNames are not allowed"));
            }
        }
        let problem = usages_problem(usages, "server auth");
        let named = self.common_name.starts_with(NODE_PREFIX);
        problem.or_else(|| (!named).then(|| "subject common name does not begin with system:node:".to_owned()))
    }
}

/// Decodes an attribute of a subject as Go does. Returns `None` if it is not a valid string.
pub fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        // Read as Latin-1.
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        // UCS-2, optionally with a terminating zero.
        Tag::BmpString => {
            let units = bytes.strip_suffix(b"\0\0").unwrap_or(bytes).chunks(2);
            units.map(bmp_character).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Returns `None` for an incomplete code unit, a surrogate or a noncharacter.
fn bmp_character(unit: &[u8]) -> Option<char> {
    match u16::from_be_bytes(unit.try_into().ok()?) {
        0xfdd0..=0xfdef | 0xfffe..=0xffff => None,
        code => char::from_u32(u32::from(code)),
    }
}

/// The usages must be those of a TLS client or server. Only RSA keys need `key encipherment`.
fn usages_problem(usages: &BTreeSet<&str>, purpose: &str) -> Option<String> {
    let mut rest = usages.clone();
    rest.remove("key encipherment");
    if rest == BTreeSet::from(["digital signature", purpose]) {
        return None;
    }
    let mut wanted = ["digital signature", "key encipherment", purpose];
    wanted.sort_unstable();
    Some(format!("usages did not match [{}]", wanted.join(" ")))
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from).ok();
    v4.or_else(|| <[u8; 16]>::try_from(bytes).map(IpAddr::from).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(dns: &[&str]) -> Request {
        Request {
            common_name: "system:node:a".to_owned(),
            organizations: vec![NODES.to_owned()],
            dns_names: dns.iter().map(|name| (*name).to_owned()).collect(),
            ..Request::default()
        }
    }

    #[test]
    fn requests_of_kubelets_are_recognized() {
        let client = BTreeSet::from(["digital signature", "client auth"]);
        let server = BTreeSet::from(["digital signature", "key encipherment", "server auth"]);
        assert_eq!(node(&[]).kubelet_client_problem(&client), None);
        assert_eq!(node(&["a"]).kubelet_serving_problem(&server), None);
        let cases = [
            (node(&["a"]).kubelet_client_problem(&client), "DNS subjectAltNames are not allowed"),
            (
                node(&[]).kubelet_client_problem(&server),
                "usages did not match [client auth digital signature key encipherment]",
            ),
            (node(&[]).kubelet_serving_problem(&server), "DNS or IP subjectAltName is required"),
            (
                Request { organizations: Vec::new(), ..node(&[]) }.kubelet_client_problem(&client),
                "subject organization is not system:nodes",
            ),
            (
                Request { common_name: "a".to_owned(), ..node(&["a"]) }.kubelet_serving_problem(&server),
                "subject common name does not begin with system:node:",
            ),
        ];
        for (problem, wanted) in cases {
            assert_eq!(problem.as_deref(), Some(wanted));
        }
    }

    #[test]
    fn a_request_is_never_another_pem_block_than_in_go() {
        let block = |after_begin: &str, content: &str, after_end: &str| {
            format!(
                "-----BEGIN CERTIFICATE REQUEST-----{after_begin}\n{content}\n-----END CERTIFICATE REQUEST-----{after_end}"
            )
        };
        let read = |first: &str| request_der(format!("{first}{}", block("", "AQ==", "\n")).as_bytes()).ok();
        assert_eq!(read("comment\n"), Some(vec![1]));
        assert_eq!(read(&block(" \r", "A A\t==\r", " \r\n")), Some(vec![0]));
        for first in [
            // Go skips these.
            block("", "AA==", "x\n"),
            block("", "AA==", ""),
            block("\r\r", "AA==", "\n"),
            block("", "AA\u{a0}==", "\n"),
            block("", "\nK: v\nAA==", "\n"),
            block("", "K: -----BEGIN x\nAA==", "\n"),
            // Go reads this one, although its last bits are not zero.
            block("", "AB==", "\n"),
        ] {
            assert_eq!(read(&first), None, "{first:?}");
        }
    }

    #[test]
    fn malformed_requests_are_rejected() {
        let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(
            Request::from_pem(certificate.as_bytes()),
            Err("PEM block type must be CERTIFICATE REQUEST".to_owned())
        );
        let request = certificate.replace("CERTIFICATE", "CERTIFICATE REQUEST");
        assert!(Request::from_pem(request.as_bytes()).is_err_and(|error| error.starts_with("asn1: ")));
    }
}
