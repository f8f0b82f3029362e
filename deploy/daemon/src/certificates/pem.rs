//! Reads certificates and private keys without quoting a key in an error.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

#[derive(Debug, thiserror::Error)]
#[error("no private key in PEM format")]
pub struct NoPrivateKey;

/// The first private key in `pem`. The parser's own error is dropped, because it quotes a key that has lost its line breaks.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, NoPrivateKey> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| NoPrivateKey)
}

#[derive(Debug, thiserror::Error)]
#[error("a PEM section is incomplete, lacks its line breaks or has invalid base64")]
pub struct InvalidPem;

/// All certificates in `pem`. The parser's own error is dropped here too, because the same file can contain a key.
pub fn from_pem(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, InvalidPem> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|_| InvalidPem)
}
