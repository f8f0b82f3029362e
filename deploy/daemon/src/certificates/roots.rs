//! Trusted CAs with their expiry. Unlike Go, webpki ignores the expiry of roots.

use super::usable_intermediates;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use std::sync::Arc;

/// Root certificates, each of which is trusted until it expires.
#[derive(Debug)]
pub struct Roots {
    all: Arc<RootCertStore>,
    /// The end of each root, in seconds since the epoch.
    pub(super) ends: Vec<u64>,
}

impl Roots {
    /// Expired roots are no error: a server must start, so that an operator can replace them.
    ///
    /// # Errors
    /// A certificate is malformed.
    pub fn new(certificates: &[CertificateDer<'_>]) -> Result<Self, rustls::Error> {
        let mut all = RootCertStore::empty();
        for certificate in certificates {
            all.add(certificate.clone())?;
        }
        Ok(Self { all: Arc::new(all), ends: certificates.iter().map(end_seconds).collect() })
    }

    /// Like [`Self::new`], but skips malformed certificates.
    pub fn parsable<'a>(certificates: impl IntoIterator<Item = CertificateDer<'a>>) -> Self {
        let (mut all, mut ends) = (RootCertStore::empty(), Vec::new());
        for certificate in certificates {
            if all.add(certificate.clone()).is_ok() {
                ends.push(end_seconds(&certificate));
            }
        }
        Self { all: Arc::new(all), ends }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Includes the expired roots.
    pub fn all(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.all)
    }

    /// Verifies a server with its [`usable_intermediates`] and the roots that have not expired.
    ///
    /// # Errors
    /// The certificate is not trusted, or is for another name.
    pub fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, roots) = (ParsedCertificate::try_from(leaf)?, self.unexpired(now)?);
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, usable_intermediates(intermediates), now, algorithms)?;
        verify_server_name(&leaf, name)
    }

    pub(super) fn has_expired_root(&self, now: UnixTime) -> bool {
        self.ends.iter().any(|end| *end < now.as_secs())
    }

    /// Fails if the last root has expired.
    pub(super) fn unexpired(&self, now: UnixTime) -> Result<Arc<RootCertStore>, CertificateError> {
        if !self.has_expired_root(now) {
            return Ok(self.all());
        }
        let unexpired = self.all.roots.iter().zip(&self.ends).filter(|(_, end)| **end >= now.as_secs());
        let roots: RootCertStore = unexpired.map(|(root, _)| root.clone()).collect();
        if roots.is_empty() { Err(CertificateError::Expired) } else { Ok(Arc::new(roots)) }
    }
}

/// The end of a certificate in seconds since the epoch; 0 if it cannot be parsed.
pub(super) fn end_seconds(certificate: &CertificateDer<'_>) -> u64 {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return 0 };
    u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default()
}
