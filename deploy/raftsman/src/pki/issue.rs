//! Creates certificate authorities, leaf certificates and signing keys.

use super::Pair;
use super::read::Facts;
use anyhow::{Context, Result, ensure};
use api::auth::authority::Authority;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, date_time_ymd,
};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// An authority outlives every leaf; replacing one is an operator's decision.
pub(crate) const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * DAY.as_secs());
/// As kube-controller-manager's signers.
pub(super) const LEAF_LIFETIME: Duration = Duration::from_secs(365 * DAY.as_secs());
/// Clocks of one cluster may differ by this much.
pub(super) const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// The start of 2020, since the epoch. A clock with an earlier time has not been set.
const CLOCK_MIN: Duration = Duration::from_secs(1_577_836_800);

/// Purpose of a leaf certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Client authentication.
    Client,
    /// Server authentication.
    Server,
    /// Server and client authentication, for the members of the store.
    Both,
}

/// Content of a leaf certificate.
#[derive(Clone, Debug)]
pub(super) struct Leaf {
    pub(super) common_name: String,
    pub(super) organisation: Option<String>,
    pub(super) names: Vec<String>,
    pub(super) usage: Use,
}

impl Leaf {
    pub(super) fn client(common_name: &str, organisation: Option<&str>) -> Self {
        let organisation = organisation.map(str::to_owned);
        Self { common_name: common_name.to_owned(), organisation, names: Vec::new(), usage: Use::Client }
    }

    pub(super) fn server(common_name: &str, usage: Use) -> Self {
        Self { common_name: common_name.to_owned(), organisation: None, names: Vec::new(), usage }
    }

    /// The content of an existing certificate; `None` for an authority.
    pub(super) fn of(facts: &Facts) -> Option<Self> {
        let Facts { common_name, organisation, names, usage, .. } = facts.clone();
        Some(Self { common_name, organisation, names, usage: usage? })
    }
}

/// A new self-signed authority.
pub(super) fn authority(common_name: &str, lifetime: Duration) -> Result<Pair> {
    let key = signing_key()?;
    Ok(Pair { certificate: self_signed(common_name, lifetime, &key)?, key })
}

/// A new self-signed certificate for the key of an authority.
pub(super) fn self_signed(common_name: &str, lifetime: Duration, key: &str) -> Result<String> {
    self_signed_at(common_name, lifetime, key, SystemTime::now())
}

fn self_signed_at(common_name: &str, lifetime: Duration, key: &str, now: SystemTime) -> Result<String> {
    // The authority could expire as soon as the clock is set, and servers do not replace it.
    ensure!(now >= SystemTime::UNIX_EPOCH + CLOCK_MIN, "cannot create a CA: the clock of this machine is not set");
    Ok(authority_params(common_name, lifetime, now).self_signed(&KeyPair::from_pem(key)?)?.pem())
}

/// A certificate for an authority, signed by the one that it replaces. With it, clients that only know the old one also accept
/// certificates of the new one.
pub(super) fn cross_signed(common_name: &str, lifetime: Duration, key: &str, signer: &Pair) -> Result<String> {
    let mut params = authority_params(common_name, lifetime, SystemTime::now());
    params.use_authority_key_identifier_extension = true;
    signed(&params, &KeyPair::from_pem(key)?, signer)
}

fn authority_params(common_name: &str, lifetime: Duration, now: SystemTime) -> CertificateParams {
    let mut params = base(common_name, None, lifetime, now);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params
}

/// A new leaf, signed by `signer`.
pub(super) fn leaf(signer: &Pair, leaf: &Leaf, lifetime: Duration) -> Result<Pair> {
    let mut params = base(&leaf.common_name, leaf.organisation.as_deref(), lifetime, SystemTime::now());
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match leaf.usage {
        Use::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        Use::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
        Use::Both => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
    };
    for name in &leaf.names {
        params.subject_alt_names.push(match name.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(name.as_str().try_into().with_context(|| format!("{name:?} is no DNS name"))?),
        });
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    Ok(Pair { certificate: signed(&params, &key, signer)?, key: key.serialize_pem() })
}

/// A new ECDSA P-256 key, PEM.
pub(super) fn signing_key() -> Result<String> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

/// The public part of a key, DER.
pub(super) fn public_key(key: &str) -> Result<Vec<u8>> {
    Ok(KeyPair::from_pem(key)?.subject_public_key_info())
}

/// The certificate for `key`, PEM.
fn signed(params: &CertificateParams, key: &KeyPair, signer: &Pair) -> Result<String> {
    let certificate = params.signed_by(key, &issuer(signer)?)?;
    if Facts::of(&certificate.pem())?.issuer == Facts::of(&signer.certificate)?.subject {
        return Ok(certificate.pem());
    }
    // rcgen keeps only one attribute of each type, but an imported CA can have a name such as `DC=com, DC=example`.
    Ok(Authority::from_pem(&signer.certificate, &signer.key)?.sign_again(certificate.der())?)
}

fn issuer(signer: &Pair) -> Result<Issuer<'static, KeyPair>> {
    Ok(Issuer::from_ca_cert_pem(&signer.certificate, KeyPair::from_pem(&signer.key)?)?)
}

fn base(common_name: &str, organisation: Option<&str>, lifetime: Duration, now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    if let Some(organisation) = organisation {
        subject.push(DnType::OrganizationName, organisation);
    }
    params.distinguished_name = subject;
    let epoch = date_time_ymd(1970, 1, 1);
    let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    params.not_before = epoch + since_epoch(now - CLOCK_SKEW);
    params.not_after = epoch + since_epoch(now + lifetime);
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_authority_is_created_before_the_clock_is_set() {
        let key = signing_key().unwrap();
        let error = self_signed_at("ca", AUTHORITY_LIFETIME, &key, SystemTime::UNIX_EPOCH + DAY).unwrap_err();
        assert!(error.to_string().contains("clock"), "{error}");
    }

    #[test]
    fn a_certificate_from_the_future_is_renewed_if_its_authority_is_valid() {
        let folder = tempfile::tempdir().unwrap();
        let pki = crate::pki::Pki::create(folder.path()).unwrap();
        let (ca, next_year) = (pki.signer("ca").unwrap(), SystemTime::now() + LEAF_LIFETIME);
        let key = KeyPair::from_pem(&pki.pair("admin").unwrap().key).unwrap();
        let params = base("admin", None, LEAF_LIFETIME, next_year);
        let future = params.signed_by(&key, &issuer(&ca).unwrap()).unwrap().pem();
        std::fs::write(pki.certificate_file("admin"), &future).unwrap();
        let future_ca = self_signed_at("raftsman-ca", AUTHORITY_LIFETIME, &ca.key, next_year).unwrap();
        for (authority, is_kept) in [(future_ca, true), (ca.certificate, false)] {
            std::fs::write(pki.certificate_file("ca"), authority).unwrap();
            pki.renew_due().unwrap();
            assert_eq!(pki.pair("admin").unwrap().certificate == future, is_kept);
        }
        assert!(pki.accepts("ca", "admin"));
    }

    #[test]
    fn a_full_disk_prevents_the_start_only_if_a_certificate_has_expired() {
        let folder = tempfile::tempdir().unwrap();
        let start = || crate::pki::Pki::create(folder.path());
        let pki = start().unwrap();
        let (ca, key) = (pki.signer("ca").unwrap(), KeyPair::from_pem(&pki.pair("admin").unwrap().key).unwrap());
        // As on a full disk, the new key cannot be written.
        let obstacle = folder.path().join("admin.key.part");
        std::fs::create_dir(&obstacle).unwrap();
        for (age_days, starts) in [(400, false), (300, true)] {
            let params = base("admin", None, LEAF_LIFETIME, SystemTime::now() - DAY * age_days);
            let old = params.signed_by(&key, &issuer(&ca).unwrap()).unwrap().pem();
            std::fs::write(pki.certificate_file("admin"), &old).unwrap();
            assert_eq!(start().is_ok(), starts, "{age_days}");
            assert_eq!(pki.pair("admin").unwrap().certificate, old);
        }
        std::fs::remove_dir(obstacle).unwrap();
        start().unwrap();
        assert!(!Facts::of(&pki.pair("admin").unwrap().certificate).unwrap().is_due());
    }
}
