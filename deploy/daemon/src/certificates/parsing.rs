//! Parses untrusted certificates, with limits for memory and time.

use x509_parser::asn1_rs::{Any, Class, FromDer};
use x509_parser::certificate::{X509Certificate, X509CertificateParser};
use x509_parser::error::X509Error;
use x509_parser::nom::Parser;
use x509_parser::oid_registry::OID_X509_EXT_BASIC_CONSTRAINTS;

/// Longest certificate in DER. x509-parser builds a tree of some extensions, which can take 220 times their size.
/// rustls has the same limit for the whole chain of a peer.
const CERTIFICATE_BYTES_MAX: usize = 64 << 10;
/// Longest content of the extension `basicConstraints`; a valid one has at most 12 bytes.
/// x509-parser reads nested values in it again at each of up to 50 levels.
const BASIC_CONSTRAINTS_BYTES_MAX: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum InvalidCertificate {
    #[error("longer than {CERTIFICATE_BYTES_MAX} bytes")]
    TooLong,
    #[error(transparent)]
    Malformed(X509Error),
}

/// Parses a certificate from DER. Returns the trailing data and the certificate.
///
/// # Errors
/// The input is too long or not a certificate.
pub fn parse_certificate(der: &[u8]) -> Result<(&[u8], X509Certificate<'_>), InvalidCertificate> {
    if der.len() > CERTIFICATE_BYTES_MAX {
        return Err(InvalidCertificate::TooLong);
    }
    let parse = |with_extensions| {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(with_extensions);
        parser.parse(der).map_err(|error| InvalidCertificate::Malformed(error.into()))
    };
    let (_, outline) = parse(false)?;
    let mut constraints = outline.iter_extensions().filter(|extension| extension.oid == OID_X509_EXT_BASIC_CONSTRAINTS);
    if constraints.any(|extension| extension.value.len() > BASIC_CONSTRAINTS_BYTES_MAX) {
        return Err(InvalidCertificate::Malformed(X509Error::InvalidExtensions));
    }
    parse(true)
}

/// True if other programs read the same attributes in the subject as x509-parser does.
///
/// x509-parser ends a subject without an error at the first part that it cannot read, and ignores the classes of tags. The CA could
/// thus have seen another user, or further groups.
pub(super) fn has_unambiguous_subject(certificate: &X509Certificate<'_>) -> bool {
    let subject = certificate.subject();
    // The raw subject ends where parsing has ended, but its header has the full length.
    let sets = Any::from_der(subject.as_raw()).ok().and_then(|(_, sequence)| values(sequence.data));
    let encoded: Option<usize> = sets.and_then(|sets| sets.iter().map(|set| Some(values(set.data)?.len())).sum());
    encoded == Some(subject.iter_attributes().count())
        && subject.iter_attributes().all(|attribute| attribute.attr_value().class() == Class::Universal)
}

/// The values in the contents of a SEQUENCE or SET; `None` if one is malformed.
fn values(mut contents: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut values = Vec::new();
    while !contents.is_empty() {
        let (rest, value) = Any::from_der(contents).ok()?;
        values.push(value);
        contents = rest;
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, CustomExtension, KeyPair};

    #[test]
    fn long_basic_constraints_are_not_parsed() {
        let nested = [&[0x30, 80][..], &[0x30, 0x80].repeat(20), &[0; 40]].concat();
        let longest_valid = vec![0x30, 10, 1, 1, 0xff, 2, 5, 0, 0xff, 0xff, 0xff, 0xff];
        for (content, is_accepted) in [(longest_valid, true), (nested, false)] {
            let mut params = CertificateParams::default();
            params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 19], content));
            let certificate =
                params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap();
            assert_eq!(parse_certificate(certificate.der()).is_ok(), is_accepted);
        }
    }
}
