//! The verifier of client certificates that all servers share.

use super::parsing::{has_unambiguous_subject, parse_certificate};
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
        if !parse_certificate(leaf).is_ok_and(|(_, certificate)| has_unambiguous_subject(&certificate)) {
            return Err(CertificateError::BadEncoding.into());
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SigningKey};

    /// `OU=x` in DER.
    const UNIT: [u8; 12] = [0x31, 10, 0x30, 8, 0x06, 3, 0x55, 0x04, 0x0b, 0x0c, 1, b'x'];

    /// Verifies a certificate whose subject has these bytes between its user and its group.
    fn is_accepted(middle: &[u8]) -> bool {
        // Signatures of Ed25519 have a fixed length, so one can replace another.
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let (mut ca, mut client) = (CertificateParams::default(), CertificateParams::default());
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        client.distinguished_name.push(DnType::CommonName, "jane");
        client.distinguished_name.push(DnType::OrganizationalUnitName, "x");
        client.distinguished_name.push(DnType::OrganizationName, "contractors");
        let issued = client
            .signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &Issuer::from_params(&ca, &key))
            .unwrap();

        let mut der = issued.der().to_vec();
        let start = der.windows(UNIT.len()).position(|bytes| bytes == UNIT).unwrap();
        der[start..start + UNIT.len()].copy_from_slice(middle);
        let signature =
            key.sign(x509_parser::parse_x509_certificate(&der).unwrap().1.tbs_certificate.as_ref()).unwrap();
        der.splice(der.len() - signature.len().., signature);

        let verifier = ClientVerifier::new(&[ca.self_signed(&key).unwrap().into()]).unwrap();
        verifier.verify_client_cert(&der.into(), &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn a_subject_that_other_parsers_read_differently_is_rejected() {
        assert!(is_accepted(&UNIT));
        for (middle, defect) in [
            ([0x31, 0].repeat(6), "empty sets"),
            ([&UNIT[..9], &[0x8c, 1, b'x']].concat(), "a string of another class"),
            (vec![0x31, 10, 0x30, 6, 0x06, 1, 0x55, 0x0c, 1, b'x', 0x30, 0], "an empty attribute"),
        ] {
            assert!(!is_accepted(&middle), "{defect}");
        }
    }
}
