//! `metav1.Status`: the response for every API error and for some successes.
//!
//! There is one constructor for each error of apimachinery's `apierrors`, with its code, reason, message and details. A
//! handler that fails returns a [`Status`], which alone determines the HTTP code.

mod constructors;
mod text;

use bytes::Bytes;
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use crate::field::ERRORS_BYTES_MAX;
use crate::message::{PART_BYTES_MAX, cut};

pub use constructors::{Attributes, Expired};
pub use text::OPTIMISTIC_LOCK_ERROR;

/// Value of `status` for errors.
pub const FAILURE: &str = "Failure";
/// Value of `status` for successes.
pub const SUCCESS: &str = "Success";
/// Reason of the [`Cause`] in a 403 of a server above `--max-stored-bytes`. Kubernetes does not have it.
pub const STORED_BYTES_EXCEEDED: &str = "StoredBytesExceeded";

/// Maximum length of the message of a status. A longer one is cut. The longest list of validation errors fits.
const MESSAGE_BYTES_MAX: usize = 2 * ERRORS_BYTES_MAX;

/// Values of `reason`, each with its HTTP code.
pub mod reason {
    /// 401.
    pub const UNAUTHORIZED: &str = "Unauthorized";
    /// 403.
    pub const FORBIDDEN: &str = "Forbidden";
    /// 404.
    pub const NOT_FOUND: &str = "NotFound";
    /// 409: the object exists already.
    pub const ALREADY_EXISTS: &str = "AlreadyExists";
    /// 409: the object was changed by another client.
    pub const CONFLICT: &str = "Conflict";
    /// 410: the resource is no longer available.
    pub const GONE: &str = "Gone";
    /// 422.
    pub const INVALID: &str = "Invalid";
    /// 500: the client should retry.
    pub const SERVER_TIMEOUT: &str = "ServerTimeout";
    /// 504.
    pub const TIMEOUT: &str = "Timeout";
    /// 429.
    pub const TOO_MANY_REQUESTS: &str = "TooManyRequests";
    /// 400.
    pub const BAD_REQUEST: &str = "BadRequest";
    /// 405.
    pub const METHOD_NOT_ALLOWED: &str = "MethodNotAllowed";
    /// 406.
    pub const NOT_ACCEPTABLE: &str = "NotAcceptable";
    /// 413.
    pub const REQUEST_ENTITY_TOO_LARGE: &str = "RequestEntityTooLarge";
    /// 415.
    pub const UNSUPPORTED_MEDIA_TYPE: &str = "UnsupportedMediaType";
    /// 500.
    pub const INTERNAL_ERROR: &str = "InternalError";
    /// 410: the requested revision is compacted.
    pub const EXPIRED: &str = "Expired";
    /// 503.
    pub const SERVICE_UNAVAILABLE: &str = "ServiceUnavailable";
    /// No specific reason.
    pub const UNKNOWN: &str = "";
}

/// List metadata of a status; only `continue` is ever set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMeta {
    /// Token that continues an expired list inconsistently.
    #[serde(rename = "continue", default, skip_serializing_if = "String::is_empty")]
    pub continue_token: String,
}

/// One cause of an error, usually an invalid field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// Machine-readable reason, such as `FieldValueInvalid`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Human-readable message.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Path of the field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
}

impl Cause {
    fn cut(&mut self) {
        cut(&mut self.message, ERRORS_BYTES_MAX);
        cut(&mut self.field, PART_BYTES_MAX);
    }
}

/// Object and causes that a status refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Kind, or for some errors the plural resource name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// Seconds after which the client should retry; also sent as the Retry-After header.
    #[serde(rename = "retryAfterSeconds", default, skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
}

/// `metav1.Status`. Serializes with `kind` and `apiVersion` in the field order of the Go type.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    #[serde(default)]
    pub metadata: ListMeta,
    /// [`SUCCESS`] or [`FAILURE`].
    #[serde(default)]
    pub status: String,
    /// Human-readable message.
    #[serde(default)]
    pub message: String,
    /// One of [`reason`].
    #[serde(default)]
    pub reason: String,
    /// Boxed to keep a `Result` with a status small.
    #[serde(default)]
    pub details: Option<Box<Details>>,
    /// HTTP code; 0 (absent) in most successes.
    #[serde(default)]
    pub code: u16,
}

impl Serialize for Status {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("kind", "Status")?;
        map.serialize_entry("apiVersion", "v1")?;
        map.serialize_entry("metadata", &self.metadata)?;
        for (name, text) in [("status", &self.status), ("message", &self.message), ("reason", &self.reason)] {
            if !text.is_empty() {
                map.serialize_entry(name, text)?;
            }
        }
        if let Some(details) = &self.details {
            map.serialize_entry("details", details)?;
        }
        if self.code != 0 {
            map.serialize_entry("code", &self.code)?;
        }
        map.end()
    }
}

impl Status {
    /// An error without details.
    pub fn failure(code: u16, reason: &str, message: impl Into<String>) -> Status {
        let mut message: String = message.into();
        cut(&mut message, MESSAGE_BYTES_MAX);
        Status {
            metadata: ListMeta::default(),
            status: FAILURE.into(),
            message,
            reason: reason.into(),
            details: None,
            code,
        }
    }

    /// A success with details of one object, as in responses to deletes.
    pub fn success(details: Details) -> Status {
        Status { status: SUCCESS.into(), details: Some(Box::new(details)), ..Status::failure(0, "", "") }
    }

    pub fn with_details(mut self, mut details: Details) -> Status {
        cut(&mut details.name, PART_BYTES_MAX);
        details.causes.iter_mut().for_each(Cause::cut);
        self.details = Some(Box::new(details));
        self
    }

    /// Sets the seconds after which the client should retry.
    pub fn with_retry_after(mut self, seconds: u32) -> Status {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }

    /// Adds a cause.
    pub fn with_cause(mut self, mut cause: Cause) -> Status {
        cause.cut();
        self.details.get_or_insert_default().causes.push(cause);
        self
    }

    /// Value of the Retry-After header, if any.
    pub fn retry_after_seconds(&self) -> Option<u32> {
        self.details.as_ref().map(|details| details.retry_after_seconds).filter(|seconds| *seconds > 0)
    }

    /// The HTTP code of the response.
    pub fn http_code(&self) -> u16 {
        match self.code {
            0 if self.status == FAILURE => 500,
            0 => 200,
            code => code,
        }
    }

    /// The JSON body, without the newline that kube-apiserver appends.
    pub fn to_json(&self) -> Bytes {
        Bytes::from(serde_json::to_vec(self).expect("a status holds nothing that JSON cannot express"))
    }
}

fn is_zero(seconds: &u32) -> bool {
    *seconds == 0
}

#[cfg(test)]
mod tests;
