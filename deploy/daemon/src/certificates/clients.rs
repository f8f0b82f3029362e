//! The verifier of client certificates that all servers share.

use super::roots::{Role, Roots, end_seconds};
use super::{check_lengths, usable_intermediates};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Client certificates cannot be verified with this CA.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCa {
    #[error(transparent)]
    Malformed(#[from] rustls::Error),
    #[error(transparent)]
    Empty(#[from] VerifierBuilderError),
}

/// Verifies a client with its [`usable_intermediates`] and the roots whose restrictions allow it.
#[derive(Debug)]
pub struct ClientVerifier {
    roots: Roots,
    with_all_roots: Arc<dyn ClientCertVerifier>,
}

impl ClientVerifier {
    /// # Errors
    /// A certificate is malformed, or there is none.
    pub fn new(client_ca: &[CertificateDer<'_>]) -> Result<Self, InvalidCa> {
        let roots = Roots::new(client_ca)?;
        let with_all_roots = webpki(roots.all())?;
        Ok(Self { roots, with_all_roots })
    }

    /// The time after which an accepted chain must be verified again: the next expiry in it or among the roots, in seconds since the
    /// epoch.
    pub fn next_expiry_seconds(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> u64 {
        let ends = usable_intermediates(intermediates).iter().map(end_seconds).chain(self.roots.ends());
        ends.filter(|end| *end >= now.as_secs()).fold(end_seconds(leaf), u64::min)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.with_all_roots.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        check_lengths(intermediates)?;
        self.roots.verify(leaf, intermediates, Role::Client, now, |roots, issuers| {
            let verifier = webpki(Arc::new(roots)).map_err(|_| CertificateError::UnknownIssuer)?;
            verifier.verify_client_cert(leaf, issuers, now).map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.with_all_roots.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.with_all_roots.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.with_all_roots.supported_verify_schemes()
    }
}

/// Fails if there is no root.
fn webpki(roots: Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(roots, Arc::new(rustls::crypto::aws_lc_rs::default_provider())).build()
}
