//! Reads certificates, and decides when they have to be renewed.

use super::issue::{CLOCK_SKEW, Use};
use anyhow::{Context, Result};
use daemon::certificates::parse_certificate;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Content of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) subject: String,
    pub(crate) issuer: String,
    pub(crate) common_name: String,
    pub(crate) organisation: Option<String>,
    /// DNS names and addresses.
    pub(crate) names: Vec<String>,
    /// `None` for an authority.
    pub(crate) usage: Option<Use>,
    /// False if its basic constraints forbid further authorities below it.
    pub(super) may_sign_authorities: bool,
    /// Seconds since the epoch.
    not_before: i64,
    /// Seconds since the epoch.
    pub(crate) not_after: i64,
    /// DER.
    pub(crate) public_key: Vec<u8>,
    /// The subject key identifier.
    key_id: Option<Vec<u8>>,
    /// The authority key identifier.
    issuer_key_id: Option<Vec<u8>>,
}

impl Facts {
    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// There is none, or it cannot be parsed.
    pub(crate) fn of(pem: &str) -> Result<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).context("not a PEM certificate")?;
        let (_, certificate) = parse_certificate(&pem.contents).context("not an X.509 certificate")?;
        let names = match certificate.subject_alternative_name()? {
            Some(extension) => extension.value.general_names.iter().filter_map(text).collect(),
            None => Vec::new(),
        };
        let (mut key_id, mut issuer_key_id) = (None, None);
        for extension in certificate.iter_extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => key_id = Some(id.0.to_vec()),
                ParsedExtension::AuthorityKeyIdentifier(issuer) => {
                    issuer_key_id = issuer.key_identifier.as_ref().map(|id| id.0.to_vec());
                }
                _ => {}
            }
        }
        let subject = certificate.subject();
        let first = |text: Option<&str>| text.map(str::to_owned);
        Ok(Self {
            subject: subject.to_string(),
            issuer: certificate.issuer().to_string(),
            common_name: first(subject.iter_common_name().find_map(|name| name.as_str().ok())).unwrap_or_default(),
            organisation: first(subject.iter_organization().find_map(|name| name.as_str().ok())),
            names,
            usage: if certificate.is_ca() { None } else { Some(usage(&certificate)?) },
            may_sign_authorities: certificate
                .basic_constraints()?
                .is_none_or(|extension| extension.value.ca && extension.value.path_len_constraint != Some(0)),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            public_key: certificate.public_key().raw.to_vec(),
            key_id,
            issuer_key_id,
        })
    }

    /// True if it names this authority as its issuer. The name alone is not enough: the first CAs of all clusters have the same.
    pub(super) fn is_issued_by(&self, authority: &Self) -> bool {
        let key_ids = self.issuer_key_id.as_ref().zip(authority.key_id.as_ref());
        self.issuer == authority.subject && key_ids.is_none_or(|(named, own)| named == own)
    }

    /// Time from its creation to its end.
    pub(super) fn lifetime(&self) -> Duration {
        let seconds = u64::try_from(self.not_after - self.not_before).unwrap_or_default();
        Duration::from_secs(seconds).saturating_sub(CLOCK_SKEW)
    }

    /// Time until its end; zero if it has expired.
    pub(crate) fn remaining(&self) -> Duration {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Duration::from_secs(u64::try_from(self.not_after).unwrap_or_default()).saturating_sub(now)
    }

    /// True if its validity has begun.
    pub(super) fn has_begun(&self) -> bool {
        self.not_before <= jiff::Timestamp::now().as_second()
    }

    /// True if a third of its lifetime is left: servers renew it then.
    pub(crate) fn is_due(&self) -> bool {
        self.remaining() <= self.lifetime() / 3
    }

    /// True if an operator has to act: a server should have renewed it before, or an authority, which no server replaces by itself,
    /// has only a tenth of its lifetime left.
    pub(crate) fn needs_attention(&self) -> bool {
        self.remaining() <= self.lifetime() / if self.usage.is_some() { 4 } else { 10 }
    }
}

/// The certificates of a PEM file, each as PEM.
pub(crate) fn split(pem: &str) -> Vec<String> {
    let part = |part: &str| part.find(BEGIN).map(|begin| format!("{}{END}\n", &part[begin..]));
    let mut parts: Vec<&str> = pem.split(END).collect();
    // The text after the last certificate.
    parts.pop();
    parts.into_iter().filter_map(part).collect()
}

/// A name as it is in [`Facts::names`].
pub(super) fn canonical(name: &str) -> String {
    name.parse::<IpAddr>().map_or_else(|_| name.to_owned(), |address| address.to_string())
}

fn usage(certificate: &X509Certificate<'_>) -> Result<Use> {
    let usage =
        certificate.extended_key_usage()?.map(|extension| (extension.value.server_auth, extension.value.client_auth));
    Ok(match usage {
        Some((true, false)) => Use::Server,
        Some((false, true)) => Use::Client,
        _ => Use::Both,
    })
}

fn text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|octets| IpAddr::from(octets).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|octets| IpAddr::from(octets).to_string()),
        },
        _ => None,
    }
}
