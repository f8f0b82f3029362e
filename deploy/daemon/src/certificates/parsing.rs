//! Parses untrusted certificates, with a limit for the memory.

use x509_parser::asn1_rs::{Any, Class, FromDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;

/// Longest certificate in DER. x509-parser builds a tree of some extensions, which can take 220 times their size.
/// rustls has the same limit for the whole chain of a peer.
const CERTIFICATE_BYTES_MAX: usize = 64 << 10;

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
    x509_parser::parse_x509_certificate(der).map_err(|error| InvalidCertificate::Malformed(error.into()))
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
