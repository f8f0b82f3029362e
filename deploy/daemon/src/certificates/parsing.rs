//! Parses certificates from API objects, with a limit for the memory.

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
