//! TLS of connections to other members.

use parking_lot::Mutex;
use std::sync::Arc;
use store_client::RemoteTls;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::{Material, Restrictions, pem, provider, unusable};
use crate::config::Tls;
use crate::error::StartError;

/// The last valid identity and authority. They are loaded separately, so that an invalid file does not delay the other one.
pub(crate) struct ClientTls {
    files: Tls,
    identity: Mutex<Option<Arc<SingleCertAndKey>>>,
    verifier: Mutex<Option<Arc<dyn ServerCertVerifier>>>,
}

impl ClientTls {
    /// Loads the files, because they can become invalid before the first connection. [`Self::current`] reports errors.
    pub(crate) fn new(files: &Tls) -> Self {
        let (cert_file, key_file) =
            files.outgoing_identity.clone().unwrap_or_else(|| (files.cert_file.clone(), files.key_file.clone()));
        let files = Tls { cert_file, key_file, ..files.clone() };
        Self {
            identity: Mutex::new(load_identity(&files).ok()),
            verifier: Mutex::new(load_verifier(&files).ok()),
            files,
        }
    }

    /// Reads the files again. Fails if one has never been valid.
    pub(crate) fn current(&self) -> Result<Arc<ClientConfig>, StartError> {
        let identity = last_valid(&self.identity, || load_identity(&self.files))?;
        let verifier = last_valid(&self.verifier, || load_verifier(&self.files))?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable(&self.files.key_file, &error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(identity);
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }
}

fn last_valid<T: Clone>(
    last: &Mutex<Option<T>>,
    load: impl FnOnce() -> Result<T, StartError>,
) -> Result<T, StartError> {
    // Locked before the files are read, so that an earlier content cannot replace a later one.
    let mut last = last.lock();
    match load() {
        Ok(new) => Ok(last.insert(new).clone()),
        Err(error) => {
            let Some(old) = last.as_ref() else { return Err(error) };
            tracing::warn!(%error, "failed to load a replaced TLS file; using its old content");
            Ok(old.clone())
        }
    }
}

fn load_identity(files: &Tls) -> Result<Arc<SingleCertAndKey>, StartError> {
    let mut material = Material::default();
    material.read_identity(files)?;
    let (chain, key) = material.identity(files)?;
    let identity = CertifiedKey::from_der(chain, key, &provider())
        .map_err(|error| unusable(&files.key_file, &error.to_string()))?;
    Ok(Arc::new(SingleCertAndKey::from(identity)))
}

fn load_verifier(files: &Tls) -> Result<Arc<dyn ServerCertVerifier>, StartError> {
    let trust = RemoteTls { trusted_ca_pem: pem(&files.trusted_ca_file, "CERTIFICATE")?, identity_pem: None };
    let chain = trust.verifier().map_err(|error| unusable(&files.trusted_ca_file, &error.to_string()))?;
    // As in etcd, revocation lists apply only to incoming connections.
    Ok(Arc::new(Verifier { chain, restrictions: Restrictions::new(files, None)? }))
}

/// Verifies the chain of the called member, and then checks the allowed names.
#[derive(Debug)]
struct Verifier {
    chain: Arc<dyn ServerCertVerifier>,
    restrictions: Restrictions,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.chain.verify_server_cert(leaf, intermediates, name, ocsp_response, now)?;
        self.restrictions.check(leaf, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
