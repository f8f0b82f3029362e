//! PodCertificateRequest: a kubelet asks a signer for the certificate of a pod.

pub(crate) mod bare_key;
mod issued;

use super::{bytes, is_kubernetes_signer, signatures};
use crate::admission::certificates::may_act_for;
use crate::auth::authz::Authorizer;
use crate::registry::strategy::{Column, Cx, KindInfo, SelectableFields, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::keep_metadata;
use crate::resources::value::{child, default_absent, int, keep, list, name, pairs, same, set, size, text};
use crate::resources::{cells, check};
use api_machinery::certificates::parse_request;
use api_machinery::field::{Error, ErrorKind, ErrorList, Path};
use api_machinery::gotext::quote;
use api_machinery::{meta, names};
use jiff::Timestamp;
use serde_json::{Value, json};

const UID_BYTES_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 10 * 1024;
/// Bounds on the lifetime of a certificate. The upper one is lower for the signers of Kubernetes.
pub(crate) const EXPIRATION_SECONDS_MIN: i64 = 3600;
const EXPIRATION_SECONDS_MAX: i64 = 91 * 24 * 3600;
const KUBERNETES_EXPIRATION_SECONDS_MAX: i64 = 24 * 3600;
/// Conditions that end a request. It has at most one of them.
const FINAL: [&str; 3] = ["Issued", "Denied", "Failed"];

pub(crate) static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced(
        "certificates.k8s.io",
        "PodCertificateRequest",
        "podcertificaterequests",
        "podcertificaterequest",
    )
};

#[derive(Debug)]
pub struct PodCertificateRequest;

impl Strategy for PodCertificateRequest {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        if let Some(spec) = child(object, "spec") {
            default_absent(spec, "maxExpirationSeconds", KUBERNETES_EXPIRATION_SECONDS_MAX);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        check::immutable(&new["spec"], &old["spec"], &Path::root("spec"), &mut errors);
        bare_key::validate_update(new, old, &mut errors);
        errors
    }

    fn validate_subresource_update(&self, cx: &Cx<'_>, new: &Value, old: &Value) -> ErrorList {
        validate_status(new, old, cx.now)
    }

    fn authorize_subresource_update<'a>(
        &self,
        cx: &'a Cx<'a>,
        authorizer: &'a Authorizer,
        new: &'a Value,
        old: &'a Value,
    ) -> futures::future::BoxFuture<'a, ErrorList> {
        Box::pin(authorize_signer(cx, authorizer, new, old))
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["spec.nodeName", "spec.podName", "spec.signerName"]
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        let value = |key| text(&object["spec"], key).to_owned();
        SelectableFields::from([
            ("spec.nodeName", value("nodeName")),
            ("spec.podName", value("podName")),
            ("spec.signerName", value("signerName")),
        ])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("PodName", "string"),
            Column::new("ServiceAccountName", "string"),
            Column::new("NodeName", "string"),
            Column::new("SignerName", "string"),
            Column::new("State", "string"),
            Column::new("UnverifiedUserAnnotations", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let mut conditions = list(&object["status"], "conditions").iter().map(|condition| text(condition, "type"));
        let state = conditions.rfind(|kind| FINAL.contains(kind)).unwrap_or("Pending");
        let mut row = vec![name(object).into()];
        row.extend(["podName", "serviceAccountName", "nodeName", "signerName"].map(|key| text(spec, key).into()));
        row.extend([state.into(), cells::labels(spec, "unverifiedUserAnnotations").into()]);
        row
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

/// Checks that a user who changes the status may sign for the signer of the request.
async fn authorize_signer(cx: &Cx<'_>, authorizer: &Authorizer, new: &Value, old: &Value) -> ErrorList {
    let signer = text(&old["spec"], "signerName");
    if same(&new["status"], &old["status"]) || may_act_for(authorizer, cx.user, "sign", signer).await {
        return ErrorList::new();
    }
    let why = format!("User {} is not permitted to \"sign\" for signer {}", quote(&cx.user.name), quote(signer));
    Error::forbidden(&Path::of(&["spec", "signerName"]), why).into()
}

/// An error that shows no value.
fn problem(path: &Path, detail: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, path, None, detail)
}

fn validate(object: &Value) -> ErrorList {
    let spec = &object["spec"];
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    check::signer_name(text(spec, "signerName"), &path.child("signerName"), &mut errors);
    validate_user_annotations(spec, "unverifiedUserAnnotations", &path, &mut errors);
    for (name, uid) in [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")] {
        check::add_invalid(
            names::is_dns1123_subdomain(text(spec, name)),
            text(spec, name),
            &path.child(name),
            &mut errors,
        );
        match text(spec, uid).len() {
            0 => errors.push(Error::invalid(&path.child(uid), "", "must not be empty")),
            1..=UID_BYTES_MAX => {}
            _ => errors.push(Error::too_long(&path.child(uid), UID_BYTES_MAX)),
        }
    }
    let seconds = int(spec, "maxExpirationSeconds").unwrap_or(0);
    let seconds_max = expiration_seconds_max(text(spec, "signerName"));
    if !(EXPIRATION_SECONDS_MIN..=seconds_max).contains(&seconds) {
        let text = format!("must be in the range [{EXPIRATION_SECONDS_MIN}, {seconds_max}]");
        errors.push(Error::invalid(&path.child("maxExpirationSeconds"), seconds, text));
    }
    let request = bytes(spec, "stubPKCS10Request");
    match bare_key::count_fields(object) {
        0 if !request.is_empty() => validate_request(&request, &path, &mut errors),
        2 if request.is_empty() => errors.extend(bare_key::error(object)),
        _ => {
            let text = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
            errors.push(problem(&path, text));
        }
    }
    errors
}

/// Longest lifetime of a certificate of this signer.
pub(crate) fn expiration_seconds_max(signer: &str) -> i64 {
    if is_kubernetes_signer(signer) { KUBERNETES_EXPIRATION_SECONDS_MAX } else { EXPIRATION_SECONDS_MAX }
}

/// Validates the annotations at `field` that a pod passes to its signer.
pub(crate) fn validate_user_annotations(owner: &Value, field: &'static str, path: &Path, errors: &mut ErrorList) {
    let path = path.child(field);
    for (key, _) in pairs(owner, field) {
        if key.contains('/') {
            check::qualified_name(&key.to_lowercase(), &path, errors);
        } else {
            errors.push(Error::invalid(&path, key, "must be a domain-prefixed key (such as \"acme.io/foo\")"));
        }
    }
    if size(owner, field) > 0 {
        let sizes = meta::validate_annotations(owner[field].as_object(), &path);
        errors.extend(sizes.iter().filter(|error| error.kind == ErrorKind::TooLong).cloned());
    }
}

fn validate_request(request: &[u8], path: &Path, errors: &mut ErrorList) {
    let path = path.child("stubPKCS10Request");
    if request.len() > REQUEST_BYTES_MAX {
        errors.push(Error::too_long(&path, REQUEST_BYTES_MAX));
        return;
    }
    let Ok(request) = parse_request(request) else {
        errors.push(problem(&path, "must be a valid PKCS#10 CSR"));
        return;
    };
    match signatures::pod_key_problem(&request.certification_request_info.subject_pki) {
        Some((shown, detail)) if shown.is_empty() => errors.push(problem(&path, detail)),
        Some((shown, detail)) => errors.push(Error::invalid(&path, shown, detail)),
        None if !signatures::is_signed(&request) => errors.push(problem(&path, "invalid signature")),
        None => {}
    }
}

/// True if the request has ended with one of these conditions.
fn has_ended(object: &Value, kinds: &[&str]) -> bool {
    let conditions = list(&object["status"], "conditions");
    conditions.iter().any(|condition| kinds.contains(&text(condition, "type")) && text(condition, "status") == "True")
}

/// Validates a change of the status. It can only be changed once, together with the condition that ends the request.
fn validate_status(new: &Value, old: &Value, now: Timestamp) -> ErrorList {
    let mut errors = ErrorList::new();
    let (status, path) = (&new["status"], Path::root("status"));
    let mut known = 0;
    for (index, condition) in list(status, "conditions").iter().enumerate() {
        let path = path.child("conditions").child(format!("[{index}]"));
        let kind = text(condition, "type");
        if !FINAL.contains(&kind) {
            errors.push(Error::not_supported(&path.child("type"), kind, &FINAL));
            continue;
        }
        known += 1;
        if known > 1 {
            let text = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            errors.push(Error::invalid(&path.child("type"), kind, text));
        }
        check::one_of(text(condition, "status"), &["True"], &path.child("status"), &mut errors);
    }
    check::conditions(status, &path.child("conditions"), &mut errors);
    if !errors.is_empty() {
        return errors;
    }
    let is_same = same(status, &old["status"]);
    if has_ended(old, &FINAL) {
        if !is_same {
            errors.push(problem(&path, "immutable after PodCertificateRequest is issued, denied, or failed"));
        }
    } else if has_ended(new, &["Denied", "Failed"]) {
        if !same(status, &json!({"conditions": status["conditions"]})) {
            let text = "non-condition status fields must be empty when denying or failing the PodCertificateRequest";
            errors.push(problem(&path, text));
        }
    } else if has_ended(new, &["Issued"]) {
        issued::validate(status, old, now, &mut errors);
    } else if !is_same {
        let text = "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\"";
        errors.push(problem(&path, text));
    }
    errors
}

#[cfg(test)]
mod tests;
