//! Validation of projected volumes.

use crate::resources::certificates::pod_request::{
    EXPIRATION_SECONDS_MIN, expiration_seconds_max, validate_user_annotations,
};
use crate::resources::certificates::trust_bundle::reference_problems;
use crate::resources::check;
use crate::resources::pod_spec::volume_files::{validate_downward_file, validate_key_file, validate_mode};
use crate::resources::value::{has, int, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;
use std::collections::BTreeSet;

/// Shortest lifetime of a projected token.
const TOKEN_SECONDS_MIN: i64 = 600;
/// Longest lifetime of a projected token.
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// Types of keys for the certificate of a pod, in the order of kube-apiserver's message.
const KEY_TYPES: &[&str] = &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
/// Fields with the files of a pod's certificate.
const CERTIFICATE_FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

const SAME_PATH: &str = "conflicting duplicate paths";

/// Validates the sources of a projected volume. Their file paths must be distinct.
pub(crate) fn validate_projected(source: &Value, path: &Path, errors: &mut ErrorList) {
    validate_mode(source, "defaultMode", path, errors);
    let mut files = BTreeSet::new();
    for (index, source) in list(source, "sources").iter().enumerate() {
        let source_path = path.child("sources").index(index);
        let mut count = 0;
        for key in ["secret", "configMap"] {
            if has(source, key) {
                count += 1;
                validate_keys(&source[key], &mut files, &source_path.child(key), path, errors);
            }
        }
        if has(source, "downwardAPI") {
            count += 1;
            for file in list(&source["downwardAPI"], "items") {
                validate_downward_file(file, &source_path.child("downwardAPI"), errors);
                let target = text(file, "path");
                if !target.is_empty() && !files.insert(target) {
                    errors.push(Error::invalid(path, target, SAME_PATH));
                }
            }
        }
        if has(source, "serviceAccountToken") {
            count += 1;
            let token = &source["serviceAccountToken"];
            validate_token(token, &source_path.child("serviceAccountToken"), path, errors);
        }
        if has(source, "clusterTrustBundle") {
            count += 1;
            let bundle = &source["clusterTrustBundle"];
            let bundle_path = source_path.child("clusterTrustBundle");
            validate_trust_bundle(bundle, &bundle_path, errors);
            let target = text(bundle, "path");
            if !files.insert(target) {
                errors.push(Error::invalid(path, target, SAME_PATH));
            }
        }
        if has(source, "podCertificate") {
            count += 1;
            let (certificate, certificate_path) = (&source["podCertificate"], source_path.child("podCertificate"));
            validate_certificate(certificate, &certificate_path, errors);
            validate_certificate_files(certificate, &mut files, &certificate_path, path, errors);
        }
        if count > 1 {
            let text = "may not specify more than 1 volume type per source";
            errors.push(Error::forbidden(&source_path, text));
        }
    }
}

fn validate_keys<'a>(
    source: &'a Value,
    files: &mut BTreeSet<&'a str>,
    path: &Path,
    volume_path: &Path,
    errors: &mut ErrorList,
) {
    let name = text(source, "name");
    if name.is_empty() {
        errors.push(Error::required(&path.child("name"), ""));
    }
    for (index, item) in list(source, "items").iter().enumerate() {
        validate_key_file(item, &path.child("items").index(index), errors);
        let target = text(item, "path");
        // Each of these errors repeats the name, which can be long.
        if !target.is_empty() && !files.insert(target) && !errors.is_full() {
            errors.push(Error::invalid(volume_path, name, SAME_PATH));
        }
    }
}

fn validate_token(token: &Value, path: &Path, volume_path: &Path, errors: &mut ErrorList) {
    let seconds = int(token, "expirationSeconds").unwrap_or(0);
    let seconds_path = path.child("expirationSeconds");
    if seconds < TOKEN_SECONDS_MIN {
        errors.push(Error::invalid(&seconds_path, seconds, "may not specify a duration less than 10 minutes"));
    }
    if seconds > TOKEN_SECONDS_MAX {
        errors.push(Error::invalid(&seconds_path, seconds, "may not specify a duration larger than 2^32 seconds"));
    }
    let target = text(token, "path");
    if target.is_empty() {
        errors.push(Error::required(&volume_path.child("path"), ""));
    } else {
        check::local_path(target, &volume_path.child("path"), errors);
    }
}

fn validate_trust_bundle(bundle: &Value, path: &Path, errors: &mut ErrorList) {
    match (has(bundle, "name"), has(bundle, "signerName")) {
        (true, true) => {
            errors.push(Error::invalid(path, bundle.clone(), "only one of name and signerName may be used"));
        }
        (true, false) => {
            validate_bundle_name(text(bundle, "name"), &path.child("name"), errors);
            if has(bundle, "labelSelector") {
                let text = "labelSelector must be unset if name is specified";
                let selector = bundle["labelSelector"].clone();
                errors.push(Error::invalid(&path.child("labelSelector"), selector, text));
            }
        }
        (false, true) => {
            let (signer, signer_path) = (text(bundle, "signerName"), path.child("signerName"));
            if signer.is_empty() {
                errors.push(Error::required(&signer_path, "must be a valid signer name"));
            }
            check::signer_name(signer, &signer_path, errors);
            check::label_selector(&bundle["labelSelector"], &path.child("labelSelector"), errors);
        }
        (false, false) => errors.push(Error::required(path, "either name or signerName must be specified")),
    }
    if text(bundle, "path").is_empty() {
        errors.push(Error::required(&path.child("path"), ""));
    }
    check::local_path(text(bundle, "path"), &path.child("path"), errors);
}

fn validate_bundle_name(name: &str, path: &Path, errors: &mut ErrorList) {
    if name.is_empty() {
        errors.push(Error::required(path, "must be a valid object name"));
    }
    for problem in reference_problems(name) {
        errors.push(Error::invalid(path, name, format!("not a valid clustertrustbundlename: {problem}")));
    }
}

fn validate_certificate(certificate: &Value, path: &Path, errors: &mut ErrorList) {
    let signer = text(certificate, "signerName");
    check::signer_name(signer, &path.child("signerName"), errors);
    validate_user_annotations(certificate, "userAnnotations", path, errors);
    check::one_of(text(certificate, "keyType"), KEY_TYPES, &path.child("keyType"), errors);
    let Some(seconds) = int(certificate, "maxExpirationSeconds") else { return };
    let (seconds_max, path) = (expiration_seconds_max(signer), path.child("maxExpirationSeconds"));
    if seconds < EXPIRATION_SECONDS_MIN {
        let text = format!("if provided, maxExpirationSeconds must be >= {EXPIRATION_SECONDS_MIN}");
        errors.push(Error::invalid(&path, seconds, text));
    }
    if seconds > seconds_max {
        let text = format!("if provided, maxExpirationSeconds must be <= {seconds_max}");
        errors.push(Error::invalid(&path, seconds, text));
    }
}

fn validate_certificate_files<'a>(
    certificate: &'a Value,
    files: &mut BTreeSet<&'a str>,
    path: &Path,
    volume_path: &Path,
    errors: &mut ErrorList,
) {
    for key in CERTIFICATE_FILES {
        let target = text(certificate, key);
        check::local_path(target, &path.child(key), errors);
        if !target.is_empty() && !files.insert(target) {
            errors.push(Error::invalid(volume_path, target, SAME_PATH));
        }
    }
    if CERTIFICATE_FILES.iter().all(|key| text(certificate, key).is_empty()) {
        let text = "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
        errors.push(Error::required(path, text));
    }
}
