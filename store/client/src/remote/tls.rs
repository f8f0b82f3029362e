//! TLS of the connections to servers of the store, with the limit for their certificate chains.

use super::RemoteTls;
use daemon::certificates::Roots;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

/// Limit for the TLS handshake, which blocks all requests of a channel. The connect timeout of tonic covers only TCP, and pings
/// begin after the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl RemoteTls {
    /// Makes an endpoint use these certificates.
    ///
    /// # Errors
    /// There is no valid CA, or the client certificate or its key is invalid.
    pub fn secure(&self, endpoint: Endpoint) -> Result<Endpoint, Box<dyn std::error::Error + Send + Sync>> {
        let mut config = ClientTlsConfig::new().timeout(HANDSHAKE_TIMEOUT);
        if let Some((certificate, key)) = &self.identity_pem {
            config = config.identity(Identity::from_pem(certificate, key));
        }
        Ok(endpoint.tls_config_with_verifier(config, self.verifier()?)?)
    }

    /// The verifier of servers.
    ///
    /// # Errors
    /// There is no valid CA.
    pub fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, Box<dyn std::error::Error + Send + Sync>> {
        let authorities = daemon::certificates::from_pem(&self.trusted_ca_pem)?;
        let roots = Roots::parsable(authorities);
        let provider = Arc::new(aws_lc_rs::default_provider());
        let signatures = WebPkiServerVerifier::builder_with_provider(roots.all(), provider).build()?;
        Ok(Arc::new(Verifier { roots, signatures }))
    }
}

#[derive(Debug)]
struct Verifier {
    roots: Roots,
    /// Verifies only the signatures of handshakes.
    signatures: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.roots.verify_server(leaf, intermediates, name, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
