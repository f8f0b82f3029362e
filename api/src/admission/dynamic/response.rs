//! Checks the response of an admission webhook.

use super::request::Request;
use crate::outbound;
use api_machinery::codec::{self, DecodeError, Format};
use api_machinery::names::is_qualified_name;
use api_machinery::status::Status;
use api_machinery::value::{i64_at, items_at, map_at, str_or_empty};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::Value;

/// Warnings, and audit annotations, of one response. Further ones are dropped.
const NOTES_MAX: usize = 256;

/// A valid AdmissionResponse.
#[derive(Debug)]
pub(super) struct Response {
    fields: Value,
    patch: Option<Value>,
}

/// The reason why a call has no valid response.
#[derive(Debug)]
pub(super) struct Failure {
    pub message: String,
    /// True if the failure policy `Ignore` does not apply: the store has failed, or the response exceeds a limit that kube-apiserver does
    /// not have. Such a response may be a denial that a client has made large or deep on purpose.
    pub is_fatal: bool,
}

impl Failure {
    fn invalid(cause: impl std::fmt::Display) -> Self {
        Self { message: format!("received invalid webhook response: {cause}"), is_fatal: false }
    }
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        let is_fatal = matches!(error, DecodeError::TooLarge | DecodeError::UnsupportedJson(_));
        Self { is_fatal, ..Self::invalid(&error) }
    }
}

impl From<outbound::Error> for Failure {
    fn from(error: outbound::Error) -> Self {
        Self {
            message: format!("failed to call webhook: {error}"),
            is_fatal: error.is_too_large() || error.is_of_the_store(),
        }
    }
}

impl Response {
    /// Reads an AdmissionReview. As in kube-apiserver, one of version v1beta1 needs no uid, kind and patch type.
    pub(super) fn read(bytes: &[u8], version: &str, uid: &str, may_patch: bool) -> Result<Self, Failure> {
        let decode = |bytes: &[u8]| codec::decode(Format::Json, bytes).map(|decoded| decoded.value);
        let mut review = decode(bytes)?;
        let fields = review
            .get_mut("response")
            .map(Value::take)
            .filter(Value::is_object)
            .ok_or_else(|| Failure::invalid("webhook response was absent"))?;
        let [own_uid, patch, patch_type] = ["uid", "patch", "patchType"].map(|name| str_or_empty(&fields, &[name]));
        if version.ends_with("/v1") {
            let [own_version, kind] = ["apiVersion", "kind"].map(|name| str_or_empty(&review, &[name]));
            if own_uid != uid {
                return Err(Failure::invalid(format!("expected response.uid={uid:?}, got {own_uid:?}")));
            }
            if (own_version, kind) != (version, "AdmissionReview") {
                return Err(Failure::invalid(format!(
                    "expected webhook response of {version}, Kind=AdmissionReview, got {own_version}, Kind={kind}"
                )));
            }
            check_patch(patch, patch_type, may_patch).map_err(Failure::invalid)?;
        }
        // A denial counts even if its patch is invalid.
        if patch.is_empty() || !may_patch || fields["allowed"] != true {
            return Ok(Self { fields, patch: None });
        }
        let patch = match decode(&STANDARD.decode(patch).map_err(Failure::invalid)?)? {
            Value::Array(operations) => (!operations.is_empty()).then(|| operations.into()),
            Value::Null => None,
            _ => return Err(Failure::invalid("response.patch is not a list of operations")),
        };
        Ok(Self { fields, patch })
    }

    /// Passes on warnings and audit annotations, and returns the patch or the denial.
    pub(super) fn apply(self, request: &Request<'_>, webhook: &str) -> Result<Option<Value>, Status> {
        for warning in items_at(&self.fields, &["warnings"]).iter().filter_map(Value::as_str).take(NOTES_MAX) {
            request.http.warn(warning);
        }
        if let Some(audit) = &request.http.audit {
            let prefix = format!("{webhook}/");
            for (key, value) in map_at(&self.fields, &["auditAnnotations"]).into_iter().flatten().take(NOTES_MAX) {
                let key = format!("{prefix}{key}");
                if is_qualified_name(&key).is_empty() {
                    audit.annotate_for_webhook(&prefix, key, value.as_str().unwrap_or_default().to_owned());
                }
            }
        }
        if self.fields["allowed"] == true { Ok(self.patch) } else { Err(denial(webhook, &self.fields["status"])) }
    }
}

fn check_patch(patch: &str, patch_type: &str, may_patch: bool) -> Result<(), &'static str> {
    match (patch, patch_type, may_patch) {
        ("", "", _) => Ok(()),
        ("", _, false) => Err("validating webhook may not return response.patchType"),
        (_, _, false) => Err("validating webhook may not return response.patch"),
        ("", _, true) => Err("webhook returned response.patchType but not response.patch"),
        (_, "", true) => Err("webhook returned response.patch but not response.patchType"),
        (_, "JSONPatch", true) => Ok(()),
        _ => Err("webhook returned invalid response.patchType"),
    }
}

fn denial(webhook: &str, status: &Value) -> Status {
    let [message, reason] = ["message", "reason"].map(|name| str_or_empty(status, &[name]));
    let explanation = match (message, reason) {
        ("", "") => " without explanation".to_owned(),
        ("", text) | (text, _) => format!(": {text}"),
    };
    let code = i64_at(status, &["code"]).filter(|code| (400..600).contains(code)).unwrap_or(400);
    let denied =
        Status::failure(code as u16, reason, format!("admission webhook {webhook:?} denied the request{explanation}"));
    Status { details: Deserialize::deserialize(&status["details"]).unwrap_or_default(), ..denied }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_response_must_belong_to_its_request() {
        const V1: &str = "admission.k8s.io/v1";
        let read = |version, response: Value, may_patch| {
            let review = json!({"apiVersion": V1, "kind": "AdmissionReview", "response": response});
            let failure = Response::read(review.to_string().as_bytes(), version, "u", may_patch).err();
            failure.map(|one| one.message.replace("received invalid webhook response: ", "")).unwrap_or_default()
        };
        assert_eq!(read(V1, json!(null), true), "webhook response was absent");
        assert_eq!(read(V1, json!({"uid": "x"}), true), r#"expected response.uid="u", got "x""#);
        assert_eq!(read("admission.k8s.io/v1beta1", json!({}), true), "");
        assert!(read(V1, json!({"uid": "u", "patch": "W10="}), true).ends_with("but not response.patchType"));
        assert!(read(V1, json!({"uid": "u", "patch": "W10="}), false).starts_with("validating webhook may not"));
    }

    #[test]
    fn a_denial_is_never_a_success() {
        let status = denial("a", &json!({"code": 200, "status": "Success"}));
        assert_eq!((status.code, &*status.status), (400, "Failure"));
        assert_eq!(status.message, r#"admission webhook "a" denied the request without explanation"#);
    }
}
