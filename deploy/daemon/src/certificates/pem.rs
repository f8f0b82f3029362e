//! Reads private keys without quoting them in errors.

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

#[derive(Debug, thiserror::Error)]
#[error("no private key in PEM format")]
pub struct NoPrivateKey;

/// The first private key in `pem`. The parser's own error is dropped, because it quotes a key that has lost its line breaks.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, NoPrivateKey> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| NoPrivateKey)
}
