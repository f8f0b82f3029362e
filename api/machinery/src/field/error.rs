//! Validation error of one field.

use std::fmt;

use serde_json::Value;

use super::Path;
use crate::message::{PART_BYTES_MAX, quote, shortened};
use crate::value::encoded_bytes;

/// Type of a validation error; reported as the `reason` of a status cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A referenced value does not exist.
    NotFound,
    /// A required value is missing.
    Required,
    /// A value that must be unique occurs twice.
    Duplicate,
    /// A value is malformed or out of range.
    Invalid,
    /// The value is not one of the allowed values.
    NotSupported,
    /// The value is well formed but not permitted here.
    Forbidden,
    /// The value is longer than allowed.
    TooLong,
    /// The list has more items than allowed.
    TooMany,
    /// The value is shorter than required.
    TooShort,
    /// The list has fewer items than required.
    TooFew,
    /// An error of the server.
    Internal,
    /// The value has the wrong JSON type.
    TypeInvalid,
}

impl ErrorKind {
    /// The machine-readable reason in a status cause.
    pub fn reason(self) -> &'static str {
        match self {
            ErrorKind::NotFound => "FieldValueNotFound",
            ErrorKind::Required => "FieldValueRequired",
            ErrorKind::Duplicate => "FieldValueDuplicate",
            ErrorKind::Invalid => "FieldValueInvalid",
            ErrorKind::NotSupported => "FieldValueNotSupported",
            ErrorKind::Forbidden => "FieldValueForbidden",
            ErrorKind::TooLong => "FieldValueTooLong",
            ErrorKind::TooMany => "FieldValueTooMany",
            ErrorKind::TooShort => "FieldValueTooShort",
            ErrorKind::TooFew => "FieldValueTooFew",
            ErrorKind::Internal => "InternalError",
            ErrorKind::TypeInvalid => "FieldValueTypeInvalid",
        }
    }

    fn text(self) -> &'static str {
        match self {
            ErrorKind::NotFound => "Not found",
            ErrorKind::Required => "Required value",
            ErrorKind::Duplicate => "Duplicate value",
            ErrorKind::Invalid | ErrorKind::TypeInvalid => "Invalid value",
            ErrorKind::NotSupported => "Unsupported value",
            ErrorKind::Forbidden => "Forbidden",
            ErrorKind::TooLong => "Too long",
            ErrorKind::TooMany => "Too many",
            ErrorKind::TooShort => "Too short",
            ErrorKind::TooFew => "Too few",
            ErrorKind::Internal => "Internal error",
        }
    }

    fn shows_value(self) -> bool {
        !matches!(
            self,
            ErrorKind::Required | ErrorKind::Forbidden | ErrorKind::TooLong | ErrorKind::TooShort | ErrorKind::Internal
        )
    }
}

/// A validation error of one field. Displays as `spec.replicas: Invalid value: -1: must be greater than or equal to 0`.
#[derive(Clone, Debug, PartialEq)]
pub struct Error {
    pub kind: ErrorKind,
    /// The formatted path of the field.
    pub path: String,
    /// The invalid value. Only some kinds of errors show it; with `None` it is never shown.
    pub bad_value: Option<Value>,
    /// Explanation; may be empty.
    pub detail: String,
    /// Text to show instead of the value, for structs that kube-apiserver prints with Go's field names and order.
    pub shown: Option<String>,
    /// True if the object is valid despite this error; see [`super::ErrorList::append_as_warnings`].
    pub(super) is_warning: bool,
}

impl std::error::Error for Error {}

impl Error {
    pub fn new(kind: ErrorKind, path: &Path, value: Option<Value>, detail: impl Into<String>) -> Error {
        Error { kind, path: path.to_string(), bad_value: value, detail: detail.into(), shown: None, is_warning: false }
    }

    /// Shows the value as a Go struct, with these names and order of fields.
    pub fn shown_as(mut self, fields: &[(&str, Value)]) -> Error {
        let fields: Vec<String> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        self.shown = Some(format!("{{{}}}", fields.join(",")));
        self
    }

    /// Shows this text instead of the value.
    pub fn shown(mut self, text: String) -> Error {
        self.shown = Some(text);
        self
    }

    pub fn invalid(path: &Path, value: impl Into<Value>, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::Invalid, path, Some(value.into()), detail)
    }

    /// An invalid value that the message does not show.
    pub fn invalid_hidden(path: &Path, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::Invalid, path, None, detail)
    }

    pub fn type_invalid(path: &Path, value: impl Into<Value>, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::TypeInvalid, path, Some(value.into()), detail)
    }

    pub fn required(path: &Path, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::Required, path, None, detail)
    }

    pub fn duplicate(path: &Path, value: impl Into<Value>) -> Error {
        Error::new(ErrorKind::Duplicate, path, Some(value.into()), "")
    }

    /// A value that is not one of `supported`, which the message lists in this order.
    pub fn not_supported(path: &Path, value: impl Into<Value>, supported: &[&str]) -> Error {
        let detail = match supported {
            [] => String::new(),
            _ => {
                let quoted: Vec<String> = supported.iter().map(|value| quote(value)).collect();
                format!("supported values: {}", quoted.join(", "))
            }
        };
        Error::new(ErrorKind::NotSupported, path, Some(value.into()), detail)
    }

    pub fn forbidden(path: &Path, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::Forbidden, path, None, detail)
    }

    /// A reference to an object or value that does not exist.
    pub fn not_found(path: &Path, value: impl Into<Value>) -> Error {
        Error::new(ErrorKind::NotFound, path, Some(value.into()), "")
    }

    pub fn too_long(path: &Path, bytes_max: usize) -> Error {
        let unit = if bytes_max == 1 { "byte" } else { "bytes" };
        Error::new(ErrorKind::TooLong, path, None, format!("may not be more than {bytes_max} {unit}"))
    }

    pub fn too_many(path: &Path, actual: usize, items_max: usize) -> Error {
        let unit = if items_max == 1 { "item" } else { "items" };
        let detail = format!("must have at most {items_max} {unit}");
        Error::new(ErrorKind::TooMany, path, Some(Value::from(actual)), detail)
    }

    /// An error of the server.
    pub fn internal(path: &Path, detail: impl Into<String>) -> Error {
        Error::new(ErrorKind::Internal, path, None, detail)
    }

    /// Approximate length of the message.
    pub(crate) fn bytes(&self) -> usize {
        let value = match (&self.shown, &self.bad_value) {
            (Some(shown), _) => shown.len(),
            (None, value) => value.as_ref().map_or(0, encoded_bytes),
        };
        self.path.len() + self.detail.len() + value
    }

    /// The path as in a status cause. A very long one is cut.
    pub(super) fn field(&self) -> String {
        shortened(&self.path, PART_BYTES_MAX)
    }

    /// The message without the path, as in a status cause. A very long value or explanation is cut.
    pub fn body(&self) -> String {
        let mut body = String::from(self.kind.text());
        if let Some(value) = &self.bad_value
            && self.kind.shows_value()
        {
            body.push_str(": ");
            match (&self.shown, value) {
                (Some(shown), _) => body.push_str(&shortened(shown, PART_BYTES_MAX)),
                (None, Value::String(text)) => body.push_str(&quote(text)),
                (None, other) => body.push_str(&shortened(other, PART_BYTES_MAX)),
            }
        }
        if !self.detail.is_empty() {
            body.push_str(": ");
            body.push_str(&shortened(&self.detail, PART_BYTES_MAX));
        }
        body
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field(), self.body())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_kind_of_error_has_the_message_of_apimachinery() {
        let path = Path::of(&["spec", "x"]);
        let cases = [
            (
                Error::invalid(&path, -1, "must be greater than or equal to 0"),
                "spec.x: Invalid value: -1: must be greater than or equal to 0",
            ),
            (Error::invalid(&path, "a\"b", "bad"), "spec.x: Invalid value: \"a\\\"b\": bad"),
            (
                Error::invalid(&path, json!({"a": ["b"]}), "field is immutable"),
                "spec.x: Invalid value: {\"a\":[\"b\"]}: field is immutable",
            ),
            (Error::invalid_hidden(&path, "odd"), "spec.x: Invalid value: odd"),
            (Error::invalid(&path, Value::Null, "nope"), "spec.x: Invalid value: null: nope"),
            (
                Error::not_supported(&path, "x", &["A", "B"]),
                "spec.x: Unsupported value: \"x\": supported values: \"A\", \"B\"",
            ),
            (Error::not_supported(&path, "x", &[]), "spec.x: Unsupported value: \"x\""),
            (Error::required(&path, ""), "spec.x: Required value"),
            (
                Error::required(&path, "name or generateName is required"),
                "spec.x: Required value: name or generateName is required",
            ),
            (Error::duplicate(&path, "x"), "spec.x: Duplicate value: \"x\""),
            (Error::forbidden(&path, "no"), "spec.x: Forbidden: no"),
            (Error::not_found(&path, "v"), "spec.x: Not found: \"v\""),
            (Error::too_long(&path, 63), "spec.x: Too long: may not be more than 63 bytes"),
            (Error::too_long(&path, 1), "spec.x: Too long: may not be more than 1 byte"),
            (Error::too_many(&path, 5, 3), "spec.x: Too many: 5: must have at most 3 items"),
            (Error::internal(&path, "oops"), "spec.x: Internal error: oops"),
            (Error::type_invalid(&path, true, "must be a string"), "spec.x: Invalid value: true: must be a string"),
        ];
        for (error, want) in cases {
            assert_eq!(error.to_string(), want);
        }
    }

    #[test]
    fn each_long_part_of_an_error_is_cut() {
        let (path, long) = (Path::root("a"), "\u{1}".repeat(PART_BYTES_MAX));
        for error in [
            Error::invalid(&path.key(long.as_str()), 1, "bad"),
            Error::invalid(&path, long.as_str(), "bad"),
            Error::invalid(&path, json!([long]), "bad"),
            Error::invalid(&path, 1, "bad").shown(long.clone()),
            Error::invalid(&path, "bad", long.as_str()),
        ] {
            let message = error.to_string();
            assert!(Value::from(message.as_str()).to_string().len() < PART_BYTES_MAX + 100);
            assert!(message.contains("...TRUNCATED") && message.contains("bad"));
        }
    }
}
