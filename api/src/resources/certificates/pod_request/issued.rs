//! Validation of the certificate that a signer has issued for a pod.

use super::{Error, bare_key, bytes, problem};
use crate::resources::value::{int, text};
use api_machinery::certificates::{parse_request, pem};
use api_machinery::field::{ErrorList, Path};
use daemon::certificates::parse_certificate;
use jiff::Timestamp;
use serde_json::Value;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

const CHAIN_BYTES_MAX: usize = 100 * 1024;
/// Greatest difference between the beginning of the certificate's validity and the time of the server.
const SKEW_SECONDS_MAX: i64 = 5 * 60;
const LIFETIME_SECONDS_MIN: i64 = 3600;
/// Time between the refresh and either end of the certificate's validity.
const REFRESH_MARGIN_SECONDS: i64 = 10 * 60;

/// Adds the first error, as kube-apiserver does.
pub(super) fn validate(status: &Value, request: &Value, now: Timestamp, errors: &mut ErrorList) {
    let path = Path::of(&["status", "certificateChain"]);
    let chain = text(status, "certificateChain");
    if chain.len() > CHAIN_BYTES_MAX {
        errors.push(Error::too_long(&path, CHAIN_BYTES_MAX));
        return;
    }
    let blocks: Vec<pem::Block> = pem::blocks(chain.as_bytes()).collect();
    let mut invalid = |detail: &str| errors.push(Error::invalid(&path, chain, detail));
    let Some(leaf) = blocks.first() else {
        return invalid("issued certificate chain must contain at least one certificate");
    };
    if blocks.iter().any(|block| block.label != "CERTIFICATE") {
        return invalid("issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let Ok((_, certificate)) = parse_certificate(&leaf.der) else {
        return invalid("leaf certificate does not parse as valid X.509");
    };
    let (spec, key) = (&request["spec"], certificate.public_key().raw);
    let stub = bytes(spec, "stubPKCS10Request");
    let has_key = match parse_request(&stub) {
        Ok(stub) => stub.certification_request_info.subject_pki.raw == key,
        Err(_) => bare_key::der(request) == key,
    };
    if !has_key {
        return invalid("leaf certificate was not issued to the requested public key");
    }
    if blocks.iter().skip(1).any(|block| parse_certificate(&block.der).is_err()) {
        return invalid("intermediate certificate does not parse as valid X.509");
    }
    validate_names(&certificate, &path, errors);
    validate_times(status, spec, &certificate, now, &path, errors);
}

fn validate_names(certificate: &X509Certificate<'_>, path: &Path, errors: &mut ErrorList) {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return };
    for name in &names.value.general_names {
        let (name, detail) = match name {
            GeneralName::DNSName(name) if name.is_empty() => (name, "should not contain empty DNSName"),
            GeneralName::DNSName(name) if name.contains("..") => (name, "DNSName should not contain '..'"),
            GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => {
                (name, "DNSName should not start or end with '.'")
            }
            GeneralName::RFC822Name(name) if !name.contains('@') => (name, "should not contain invalid EmailAddress"),
            _ => continue,
        };
        let owner = if detail.starts_with("DNSName") { "leaf certificate's" } else { "leaf certificate" };
        errors.push(Error::invalid(path, *name, format!("{owner} {detail}")));
    }
}

fn validate_times(
    status: &Value,
    spec: &Value,
    certificate: &X509Certificate<'_>,
    now: Timestamp,
    chain: &Path,
    errors: &mut ErrorList,
) {
    let path = Path::root("status");
    let consistent = "must be present and consistent with the issued certificate";
    let fields = [
        ("notBefore", consistent),
        ("notAfter", consistent),
        ("beginRefreshAt", "must be present and in the range [notbefore+10min, notafter-10min]"),
    ];
    let times = fields.map(|(key, _)| text(status, key).parse::<Timestamp>().ok().map(Timestamp::as_second));
    for ((key, detail), _) in fields.iter().zip(times).filter(|(_, time)| time.is_none()) {
        errors.push(Error::required(&path.child(*key), *detail));
    }
    let [Some(begin), Some(end), Some(refresh)] = times else { return };
    let validity = certificate.validity();
    let (not_before, not_after) = (validity.not_before.timestamp(), validity.not_after.timestamp());
    let lifetime = not_after - not_before;
    let lifetime_max = int(spec, "maxExpirationSeconds").unwrap_or(0);
    let mut invalid = |key: &'static str, detail: &str| {
        errors.push(Error::invalid(&path.child(key), text(status, key), detail));
    };
    if begin != not_before {
        invalid("notBefore", "must be set to the NotBefore time encoded in the leaf certificate");
    } else if (begin - now.as_second()).abs() >= SKEW_SECONDS_MAX {
        invalid("notBefore", "must be set to within 5 minutes of kube-apiserver's current time");
    } else if end != not_after {
        invalid("notAfter", "must be set to the NotAfter time encoded in the leaf certificate");
    } else if lifetime < LIFETIME_SECONDS_MIN {
        errors.push(problem(chain, "leaf certificate lifetime must be >= 1 hour"));
    } else if lifetime > lifetime_max {
        let detail = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({lifetime_max})");
        errors.push(problem(chain, detail));
    } else if refresh < begin + REFRESH_MARGIN_SECONDS {
        invalid("beginRefreshAt", "must be at least 10 minutes after status.notBefore");
    } else if refresh > end - REFRESH_MARGIN_SECONDS {
        invalid("beginRefreshAt", "must be at least 10 minutes before status.notAfter");
    }
}
