//! Validation of CertificateSigningRequests. Problems that the stored object already has are tolerated.

use super::DECISIONS;
use crate::resources::certificates::{bytes, signatures};
use crate::resources::check;
use crate::resources::value::{int, list, text, texts};
use api_machinery::certificates::{parse_request, pem, request_der};
use api_machinery::field::{Error, ErrorList, Path};
use daemon::certificates::parse_certificate;
use serde_json::Value;
use std::collections::BTreeSet;

const EXPIRATION_SECONDS_MIN: i64 = 600;
/// The signer of the version v1beta1 without a name.
const LEGACY: &str = "kubernetes.io/legacy-unknown";
/// Conditions that never become false and cannot be removed.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// The part of the object that an update may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdatedPart {
    Metadata,
    /// The decision, with the subresource `approval`.
    Approval,
    /// The certificate and other conditions.
    Status,
}

pub(super) fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    if let Some(problem) = request_problem(&bytes(spec, "request")) {
        errors.push(Error::invalid(&path.child("request"), spec["request"].clone(), problem));
    }
    validate_usages(spec, old.map(|old| &old["spec"]), &path.child("usages"), &mut errors);
    let (signer, signer_path) = (text(spec, "signerName"), path.child("signerName"));
    if signer == LEGACY && old.is_none_or(|old| text(&old["spec"], "signerName") != LEGACY) {
        let text = "the legacy signerName is not allowed via this API version";
        errors.push(Error::invalid(&signer_path, signer, text));
    } else {
        check::signer_name(signer, &signer_path, &mut errors);
    }
    if let Some(seconds) = int(spec, "expirationSeconds").filter(|seconds| *seconds < EXPIRATION_SECONDS_MIN) {
        let text = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.push(Error::invalid(&path.child("expirationSeconds"), seconds, text));
    }
    validate_conditions(object, old, &mut errors);
    let certificate = |object: &Value| bytes(&object["status"], "certificate");
    let is_old = |old| certificate(old) == certificate(object) || certificate_problem(&certificate(old)).is_some();
    if !old.is_some_and(is_old)
        && let Some(problem) = certificate_problem(&certificate(object))
    {
        let path = Path::of(&["status", "certificate"]);
        errors.push(Error::invalid(&path, "<certificate data>", problem));
    }
    errors
}

fn request_problem(request: &[u8]) -> Option<String> {
    let der = match request_der(request) {
        Ok(der) => der,
        Err(problem) => return Some(problem),
    };
    match parse_request(&der) {
        Ok(request) if signatures::is_signed(&request) => None,
        Ok(_) => Some("x509: signature verification failed".to_owned()),
        Err(problem) => Some(problem),
    }
}

/// A certificate consists of PEM blocks without headers.
fn certificate_problem(certificate: &[u8]) -> Option<String> {
    if certificate.is_empty() {
        return None;
    }
    let mut count = 0;
    for block in pem::blocks(certificate) {
        if block.label != "CERTIFICATE" {
            let label = api_machinery::gotext::quote(&block.label);
            return Some(format!("only CERTIFICATE PEM blocks are allowed, found {label}"));
        }
        if block.has_headers {
            return Some("no PEM block headers are permitted".to_owned());
        }
        if let Err(error) = parse_certificate(&block.der) {
            return Some(format!("x509: malformed certificate: {error}"));
        }
        count += 1;
    }
    (count == 0).then(|| "must contain at least one CERTIFICATE PEM block".to_owned())
}

fn validate_usages(spec: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    if list(spec, "usages").is_empty() {
        errors.push(Error::required(path, ""));
    }
    let is_known = |usage: &str| USAGES.contains(&usage);
    if old.is_none_or(|old| texts(old, "usages").all(is_known)) {
        for (index, usage) in texts(spec, "usages").enumerate() {
            check::one_of(usage, USAGES, &path.index(index), errors);
        }
    }
    if old.is_none_or(|old| !has_duplicates(texts(old, "usages"))) {
        let mut seen = BTreeSet::new();
        for (index, usage) in texts(spec, "usages").enumerate().filter(|(_, usage)| !seen.insert(*usage)) {
            errors.push(Error::duplicate(&path.index(index), usage));
        }
    }
}

fn has_duplicates<'a>(mut values: impl Iterator<Item = &'a str>) -> bool {
    let mut seen = BTreeSet::new();
    !values.all(|value| seen.insert(value))
}

fn kinds(object: &Value) -> impl Iterator<Item = &str> {
    list(&object["status"], "conditions").iter().map(|condition| text(condition, "type"))
}

fn validate_conditions(object: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let path = Path::of(&["status", "conditions"]);
    let may_be_empty = old.is_some_and(|old| kinds(old).any(str::is_empty));
    let may_repeat = old.is_some_and(|old| has_duplicates(kinds(old)));
    let mut seen = BTreeSet::new();
    for (index, condition) in list(&object["status"], "conditions").iter().enumerate() {
        let path = path.index(index);
        let kind = text(condition, "type");
        if !may_be_empty {
            check::required(kind, &path.child("type"), errors);
        }
        let statuses: &[&str] = if FINAL.contains(&kind) { &["True"] } else { &["False", "True", "Unknown"] };
        check::required_one_of(text(condition, "status"), statuses, &path.child("status"), errors);
        if !seen.insert(kind) && !may_repeat {
            errors.push(Error::duplicate(&path.child("type"), kind));
        }
    }
    let both = |object: &Value| DECISIONS.iter().all(|kind| kinds(object).any(|one| one == *kind));
    if both(object) && !old.is_some_and(both) {
        let members = DECISIONS.map(|kind| format!("conditions[{{\"type\": \"{kind}\"}}]")).join(", ");
        errors.push(Error::invalid(&path, format!("{{{members}}}"), ONE_DECISION));
    }
}

/// kube-apiserver's message for two fields that exclude each other.
const ONE_DECISION: &str =
    "must specify at most one of: `conditions[{\"type\": \"Approved\"}]`, `conditions[{\"type\": \"Denied\"}]`";

pub(super) fn validate_update(new: &Value, old: &Value, change: UpdatedPart) -> ErrorList {
    let mut errors = validate(new, Some(old));
    let path = Path::of(&["status", "conditions"]);
    let count = |object, kind: &str| kinds(object).filter(|one| *one == kind).count();
    for kind in FINAL.into_iter().filter(|kind| count(new, kind) < count(old, kind)) {
        errors.push(Error::forbidden(&path, format!("updates may not remove a condition of type \"{kind}\"")));
    }
    if change != UpdatedPart::Approval {
        for kind in DECISIONS.into_iter().filter(|kind| count(new, kind) > count(old, kind)) {
            errors.push(Error::forbidden(&path, format!("updates may not add a condition of type \"{kind}\"")));
        }
    }
    let certificate = |object: &Value| bytes(&object["status"], "certificate");
    if certificate(new) != certificate(old) {
        let path = Path::of(&["status", "certificate"]);
        if change != UpdatedPart::Status {
            errors.push(Error::forbidden(&path, "updates may not set certificate content"));
        } else if !certificate(old).is_empty() {
            errors.push(Error::forbidden(&path, "updates may not modify existing certificate content"));
        }
    }
    errors
}
