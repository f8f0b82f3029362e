//! The TLS configuration of a listener: TLS 1.2 or newer, HTTP/2 or HTTP/1.1, optional client certificates.
//!
//! An untrusted client certificate must get 401, as from kube-apiserver, but rustls would end the handshake. So the
//! handshake accepts any certificate whose private key the client holds, and the authentication filter verifies the chain.

use daemon::certificates::check_lengths;
use parking_lot::RwLock;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

/// The serving certificate and its key, as PEM.
#[derive(Clone)]
pub struct TlsMaterial {
    /// The certificate, followed by the intermediate certificates.
    pub cert_chain_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
}

impl std::fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsMaterial")
    }
}

/// Certificates or a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An input is not PEM or does not contain the expected item.
    #[error("failed to read {what} from PEM: {reason}")]
    Pem { what: &'static str, reason: String },
    /// The key does not belong to the certificate, or TLS does not support its type.
    #[error("failed to use the serving certificate: {0}")]
    Material(#[from] Error),
}

/// Reads the certificates of a PEM file. `what` names it in errors.
///
/// # Errors
/// The file contains no certificate, or an invalid one.
pub fn certificates(pem: &[u8], what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain =
        daemon::certificates::from_pem(pem).map_err(|error| TlsError::Pem { what, reason: error.to_string() })?;
    if chain.is_empty() {
        return Err(TlsError::Pem { what, reason: "no certificate found".to_owned() });
    }
    Ok(chain)
}

/// The TLS configuration of a listener. The subjects of `client_ca` are sent to clients, as a hint which certificate to use.
///
/// # Errors
/// See [`TlsError`].
pub fn server_config(
    material: &TlsMaterial,
    client_ca: &[CertificateDer<'static>],
) -> Result<Arc<ServerConfig>, TlsError> {
    let chain = certificates(&material.cert_chain_pem, "the serving certificate")?;
    let key = daemon::certificates::private_key(&material.key_pem)
        .map_err(|error| TlsError::Pem { what: "the serving key", reason: error.to_string() })?;
    let provider = Arc::new(super::ciphers::provider());
    let verifier = AnyClient { hints: subjects(client_ca), provider: Arc::clone(&provider) };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(chain, key)?;
    // No session resumption: Go's clients do not use it by default, and it would make every handshake more expensive.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// The TLS configuration for new connections of all listeners. It can be replaced at any time.
#[derive(Debug)]
pub struct ServerTls(RwLock<Arc<ServerConfig>>);

impl ServerTls {
    pub fn new(config: Arc<ServerConfig>) -> Self {
        Self(RwLock::new(config))
    }

    pub fn replace(&self, config: Arc<ServerConfig>) {
        *self.0.write() = config;
    }

    /// Performs handshakes with the present configuration.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.0.read()))
    }
}

fn subjects(certificates: &[CertificateDer<'static>]) -> Vec<DistinguishedName> {
    certificates
        .iter()
        .filter_map(|certificate| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
            Some(DistinguishedName::from(parsed.subject().as_raw().to_vec()))
        })
        .collect()
}

/// Accepts clients without a certificate, and any certificate whose private key the client holds.
#[derive(Debug)]
struct AnyClient {
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_lengths(intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_of_empty_certificates_ends_the_handshake() {
        let verifier = AnyClient { hints: Vec::new(), provider: Arc::new(crate::http::ciphers::provider()) };
        let leaf = CertificateDer::from(vec![0_u8; 300]);
        assert!(verifier.verify_client_cert(&leaf, &vec![leaf.clone(); 200], UnixTime::now()).is_ok());
        let empty = vec![CertificateDer::from(Vec::<u8>::new()); 20_000];
        assert!(verifier.verify_client_cert(&leaf, &empty, UnixTime::now()).is_err());
    }

    #[test]
    fn the_error_for_a_certificate_file_does_not_quote_a_key_in_it() {
        let error = |key| {
            let file = format!("-----BEGIN PRIVATE KEY----- {key} -----END PRIVATE KEY-----\n");
            certificates(file.as_bytes(), "the file").unwrap_err().to_string()
        };
        assert_eq!(error("one"), error("another"));
    }
}
