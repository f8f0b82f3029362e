//! Trusted certificates with their restrictions. Unlike Go, webpki ignores the expiry, the CA flag and the key usages of roots.

use super::usable_intermediates;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use std::sync::Arc;
use x509_parser::x509::X509Version;

/// Root certificates, each of which is trusted until it expires.
#[derive(Debug)]
pub struct Roots {
    all: Arc<RootCertStore>,
    /// In the order of `all`.
    restrictions: Vec<Restrictions>,
}

/// The side of the connection that a certificate authenticates.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Client,
    Server,
}

#[derive(Debug, Default)]
struct Restrictions {
    /// In seconds since the epoch.
    end_seconds: u64,
    /// Set to the root itself if it must not sign other certificates. A peer must then present exactly this one.
    only_leaf: Option<CertificateDer<'static>>,
    allows_clients: bool,
    allows_servers: bool,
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
        Ok(Self { all: Arc::new(all), restrictions: certificates.iter().map(Restrictions::of).collect() })
    }

    /// Like [`Self::new`], but skips malformed certificates.
    pub fn parsable<'a>(certificates: impl IntoIterator<Item = CertificateDer<'a>>) -> Self {
        let (mut all, mut restrictions) = (RootCertStore::empty(), Vec::new());
        for certificate in certificates {
            if all.add(certificate.clone()).is_ok() {
                restrictions.push(Restrictions::of(&certificate));
            }
        }
        Self { all: Arc::new(all), restrictions }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Includes the expired and the restricted roots.
    pub fn all(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.all)
    }

    /// Verifies a server with its [`usable_intermediates`] and the roots whose restrictions allow it.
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
        let (leaf, roots) = (ParsedCertificate::try_from(leaf)?, self.for_leaf(leaf, Role::Server, now)?);
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, usable_intermediates(intermediates), now, algorithms)?;
        verify_server_name(&leaf, name)
    }

    /// The end of each root, in seconds since the epoch.
    pub(super) fn ends(&self) -> impl Iterator<Item = u64> {
        self.restrictions.iter().map(|root| root.end_seconds)
    }

    pub(super) fn all_allow(&self, leaf: &[u8], role: Role, now: UnixTime) -> bool {
        self.restrictions.iter().all(|root| root.allow(leaf, role, now))
    }

    /// The roots that may verify this certificate. Fails if the restrictions exclude all of them.
    pub(super) fn for_leaf(
        &self,
        leaf: &[u8],
        role: Role,
        now: UnixTime,
    ) -> Result<Arc<RootCertStore>, CertificateError> {
        if self.all_allow(leaf, role, now) {
            return Ok(self.all());
        }
        if self.ends().all(|end| end < now.as_secs()) {
            return Err(CertificateError::Expired);
        }
        let usable = self.all.roots.iter().zip(&self.restrictions).filter(|(_, own)| own.allow(leaf, role, now));
        let roots: RootCertStore = usable.map(|(root, _)| root.clone()).collect();
        if roots.is_empty() { Err(CertificateError::UnknownIssuer) } else { Ok(Arc::new(roots)) }
    }
}

impl Restrictions {
    /// A root that cannot be parsed allows nothing.
    fn of(root: &CertificateDer<'_>) -> Self {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(root) else { return Self::default() };
        let (Ok(usage), Ok(extended)) = (parsed.key_usage(), parsed.extended_key_usage()) else {
            return Self::default();
        };
        // Certificates of version 1 have no extensions, and thus no CA flag.
        let is_ca = parsed.is_ca() || parsed.version == X509Version::V1;
        let may_sign = is_ca && usage.is_none_or(|usage| usage.value.key_cert_sign());
        let purposes = extended.map(|extended| extended.value).filter(|purposes| !purposes.any);
        Self {
            end_seconds: end_seconds(root),
            only_leaf: (!may_sign).then(|| root.clone().into_owned()),
            allows_clients: purposes.is_none_or(|purposes| purposes.client_auth),
            allows_servers: purposes.is_none_or(|purposes| purposes.server_auth),
        }
    }

    fn allow(&self, leaf: &[u8], role: Role, now: UnixTime) -> bool {
        let allows_role = match role {
            Role::Client => self.allows_clients,
            Role::Server => self.allows_servers,
        };
        allows_role && self.end_seconds >= now.as_secs() && self.only_leaf.as_deref().is_none_or(|only| only == leaf)
    }
}

/// The end of a certificate in seconds since the epoch; 0 if it cannot be parsed.
pub(super) fn end_seconds(certificate: &CertificateDer<'_>) -> u64 {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return 0 };
    u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default()
}
