//! The deprecated alternative to `stubPKCS10Request` in v1beta1: a public key, and its signature of the pod's UID.
//!
//! v1 has no such fields, so they are stored as annotations. Clients of v1 can set these, too, and the same validation applies.

use super::{REQUEST_BYTES_MAX, bytes, problem, signatures};
use crate::resources::value::text;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::value;
use serde_json::Value;
use x509_parser::asn1_rs::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

const KEY: &str = "raftsman.io/pkix-public-key";
const PROOF: &str = "raftsman.io/proof-of-possession";
/// The fields of the spec, and their annotations.
const FIELDS: [(&str, &str); 2] = [("pkixPublicKey", KEY), ("proofOfPossession", PROOF)];

/// Converts from v1beta1.
pub(crate) fn store(request: &mut Value) {
    for (field, annotation) in FIELDS {
        // Go also writes the fields if they are empty.
        if let Some(content) = value::remove(request, &["spec", field]).filter(|one| one.is_string() && *one != "") {
            value::set(request, &["metadata", "annotations", annotation], content);
        }
    }
}

/// Converts to v1beta1.
pub(crate) fn show(request: &mut Value) {
    for (field, annotation) in FIELDS {
        if let Some(content) = value::remove(request, &["metadata", "annotations", annotation]) {
            value::set(request, &["spec", field], content);
        }
    }
    if annotations(request).as_object().is_some_and(serde_json::Map::is_empty) {
        value::remove(request, &["metadata", "annotations"]);
    }
}

/// Number of the two fields that are set.
pub(super) fn count_fields(request: &Value) -> usize {
    [KEY, PROOF].into_iter().filter_map(|annotation| annotations(request).get(annotation)).count()
}

/// The key in DER; empty if the request has none.
pub(super) fn der(request: &Value) -> Vec<u8> {
    bytes(annotations(request), KEY)
}

/// The first error of the two fields.
pub(super) fn error(request: &Value) -> Option<Error> {
    let [(der, key_path), (proof, proof_path)] =
        FIELDS.map(|(field, annotation)| (bytes(annotations(request), annotation), Path::of(&["spec", field])));
    for (content, path) in [(&der, &key_path), (&proof, &proof_path)] {
        if content.len() > REQUEST_BYTES_MAX {
            return Some(Error::too_long(path, REQUEST_BYTES_MAX));
        }
    }
    let encoded = text(annotations(request), KEY);
    let Ok(([], key)) = SubjectPublicKeyInfo::from_der(&der) else {
        return Some(Error::invalid(&key_path, encoded, "must be a valid PKIX-serialized public key"));
    };
    if let Some((shown, detail)) = signatures::pod_key_problem(&key) {
        return Some(Error::invalid(&key_path, if shown.is_empty() { encoded } else { shown.as_str() }, detail));
    }
    let is_proven = signatures::proves_possession(&key, text(&request["spec"], "podUID").as_bytes(), &proof);
    (!is_proven).then(|| problem(&proof_path, "could not verify proof-of-possession signature"))
}

pub(super) fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    for (field, annotation) in FIELDS {
        if annotations(new)[annotation] != annotations(old)[annotation] {
            errors.push(problem(&Path::of(&["spec", field]), "field is immutable"));
        }
    }
}

fn annotations(request: &Value) -> &Value {
    &request["metadata"]["annotations"]
}
