//! Trusted certificates with their restrictions.
//!
//! Unlike Go, webpki ignores the validity, CA flag, path length and key usages of roots, and the key usage of intermediates.

use super::{parse_certificate, usable_intermediates};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use std::sync::Arc;
use std::time::Duration;
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

/// Intermediates with the same subject that are used, such as a CA and its cross-signed copy. With four that have the name of a root,
/// webpki would check 65 signatures of a forged chain.
const ISSUERS_PER_NAME_MAX: usize = 2;

/// Root certificates, each of which is trusted while it is valid.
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
    start_seconds: u64,
    end_seconds: u64,
    /// Maximum number of intermediates between the root and a leaf.
    path_length: usize,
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
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
        self.verify(leaf, intermediates, Role::Server, now, |roots, issuers| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, issuers, now, algorithms)
        })?;
        verify_server_name(&parsed, name)
    }

    /// The end of each root, in seconds since the epoch.
    pub(super) fn ends(&self) -> impl Iterator<Item = u64> {
        self.restrictions.iter().map(|root| root.end_seconds)
    }

    /// Calls `webpki` with the roots and the [`usable_intermediates`] whose restrictions allow this certificate.
    pub(super) fn verify(
        &self,
        leaf: &[u8],
        intermediates: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
        webpki: impl Fn(RootCertStore, &[CertificateDer<'_>]) -> Result<(), rustls::Error>,
    ) -> Result<(), rustls::Error> {
        if self.ends().max().is_some_and(|end| end < now.as_secs()) {
            return Err(CertificateError::Expired.into());
        }
        let issuers = possible_issuers(intermediates, now);
        let usable = self.all.roots.iter().zip(&self.restrictions).filter(|(_, own)| own.allow(leaf, role, now));
        let (valid, future): (Vec<_>, Vec<_>) = usable.partition(|(_, own)| own.start_seconds <= now.as_secs());
        let Err(error) = find_path(&valid, &issuers, &webpki) else { return Ok(()) };
        // A caller that caches the rejection needs the time at which it ends.
        if let Some(start) = future.iter().map(|(_, own)| own.start_seconds).min()
            && find_path(&future, &issuers, &webpki).is_ok()
        {
            let not_before = UnixTime::since_unix_epoch(Duration::from_secs(start));
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }
        Err(error)
    }
}

/// The [`usable_intermediates`] that may sign certificates, up to [`ISSUERS_PER_NAME_MAX`] per subject.
fn possible_issuers<'a>(intermediates: &[CertificateDer<'a>], now: UnixTime) -> Vec<CertificateDer<'a>> {
    let mut usable: Vec<_> = usable_intermediates(intermediates).iter().collect();
    // Expired ones come last, because a bundle can still have those that a CA has renewed.
    usable.sort_by_cached_key(|issuer| end_seconds(issuer) < now.as_secs());
    let (mut issuers, mut names) = (Vec::new(), Vec::new());
    for issuer in usable {
        let Ok((_, parsed)) = parse_certificate(issuer) else { continue };
        let name = parsed.subject().as_raw();
        if may_sign(&parsed) && names.iter().filter(|other| *other == name).count() < ISSUERS_PER_NAME_MAX {
            names.push(name.to_vec());
            issuers.push(issuer.clone());
        }
    }
    issuers
}

/// Tries each root with every selection of as many issuers as its path length allows, because rustls does not return the path that
/// it has found. Without such limits, this is one call of `webpki`.
///
/// Further calls search shorter paths, so a limited root takes no more steps than an unlimited one: with four issuers, the path
/// lengths 0 to 3 allow 1, 8, 30 and 64 steps instead of 65. A bundle with all these limits and an unlimited root causes 16 calls.
fn find_path(
    roots: &[(&TrustAnchor<'static>, &Restrictions)],
    issuers: &[CertificateDer<'_>],
    webpki: &impl Fn(RootCertStore, &[CertificateDer<'_>]) -> Result<(), rustls::Error>,
) -> Result<(), rustls::Error> {
    let mut first_error = None;
    for mask in (0..(1_usize << issuers.len())).rev() {
        let indexes = (0..issuers.len()).filter(|&index| mask & (1_usize << index) != 0);
        let selected: Vec<CertificateDer<'_>> =
            indexes.map(|index| CertificateDer::from(&issuers[index][..])).collect();
        let fitting = roots.iter().filter(|(_, own)| own.path_length.min(issuers.len()) == selected.len());
        let fitting: RootCertStore = fitting.map(|&(root, _)| root.clone()).collect();
        if fitting.is_empty() {
            continue;
        }
        match webpki(fitting, &selected) {
            Ok(()) => return Ok(()),
            Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {}
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| CertificateError::UnknownIssuer.into()))
}

fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    // Certificates of version 1 have no extensions, and thus no CA flag.
    let is_ca = certificate.is_ca() || certificate.version == X509Version::V1;
    is_ca && certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

impl Restrictions {
    /// A root that cannot be parsed allows nothing.
    fn of(root: &CertificateDer<'_>) -> Self {
        let Ok((_, parsed)) = parse_certificate(root) else { return Self::default() };
        let (Ok(basic), Ok(extended)) = (parsed.basic_constraints(), parsed.extended_key_usage()) else {
            return Self::default();
        };
        let path_length = basic.and_then(|basic| basic.value.path_len_constraint);
        let purposes = extended.map(|extended| extended.value).filter(|purposes| !purposes.any);
        Self {
            start_seconds: u64::try_from(parsed.validity().not_before.timestamp()).unwrap_or_default(),
            end_seconds: end_seconds(root),
            path_length: path_length.map_or(usize::MAX, |length| length as usize),
            only_leaf: (!may_sign(&parsed)).then(|| root.clone().into_owned()),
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
    let Ok((_, parsed)) = parse_certificate(certificate) else { return 0 };
    u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

    fn authority(name: &str, last_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().into()
    }

    #[test]
    fn only_two_intermediates_with_the_same_name_are_tried() {
        let roots = Roots::new(&[authority("a", 2100)]).unwrap();
        let sent = [authority("a", 2020), authority("a", 2100), authority("a", 2100), authority("b", 2100)];
        let webpki = |_, issuers: &[CertificateDer<'_>]| {
            assert!(issuers == &sent[1..], "{} issuers", issuers.len());
            Ok(())
        };
        roots.verify(&authority("leaf", 2100), &sent, Role::Client, UnixTime::now(), webpki).unwrap();
    }
}
