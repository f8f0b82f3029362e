//! Decodes a request's body to an object of the expected kind, with the 400 responses of kube-apiserver.

use serde_json::{Map, Value};

use super::{Definition, Reader, Schema, protobuf};
use crate::codec::budget::Budget;
use crate::codec::{self, DecodeError, Format, PROBLEMS_MAX};
use crate::field::{Error, ErrorList, Path};
use crate::gotext::quote;
use crate::gvk::{GroupKind, GroupVersion, GroupVersionKind};
use crate::meta;
use crate::status::Status;
use crate::value::type_of;

const SCHEME: &str = "pkg/api/legacyscheme/scheme.go:30";

/// Handling of unknown and duplicate fields (`?fieldValidation=`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drop them.
    Ignore,
    /// Drop them and warn; the default.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

impl FieldValidation {
    /// Parses the query parameter; an empty one is the default. Invalid values get kube-apiserver's field error.
    pub fn parse(text: &str) -> Result<FieldValidation, Error> {
        match text {
            "Ignore" => Ok(FieldValidation::Ignore),
            "" | "Warn" => Ok(FieldValidation::Warn),
            "Strict" => Ok(FieldValidation::Strict),
            other => {
                Err(Error::not_supported(&Path::root("fieldValidation"), other, &["", "Ignore", "Strict", "Warn"]))
            }
        }
    }
}

/// A decoded body.
#[derive(Clone, Debug, PartialEq)]
pub struct Body {
    /// The object: types checked, pruned, canonical, `kind` and `apiVersion` set.
    pub object: Value,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Approximate memory that the decoded object occupied.
    pub memory_bytes: usize,
}

/// Decodes a body that must be an object of this kind. Only built-in kinds may omit `kind` and `apiVersion`.
pub fn decode_body(
    schema: &Schema,
    format: Format,
    body: &[u8],
    expected: &GroupVersionKind,
    validation: FieldValidation,
) -> Result<Body, Status> {
    decode_text(schema, format, body, expected, validation, false)
}

/// As [`decode_body`], for an update of the status. As in kube-apiserver, a custom object may name any kind there.
pub fn decode_status_body(
    schema: &Schema,
    format: Format,
    body: &[u8],
    expected: &GroupVersionKind,
    validation: FieldValidation,
) -> Result<Body, Status> {
    decode_text(schema, format, body, expected, validation, schema.structure().is_some())
}

fn decode_text(
    schema: &Schema,
    format: Format,
    body: &[u8],
    expected: &GroupVersionKind,
    validation: FieldValidation,
    ignores_kind: bool,
) -> Result<Body, Status> {
    let mut decoded = codec::decode(format, body).map_err(|error| undecodable(&error, expected, body))?;
    if !decoded.value.is_object() && !decoded.value.is_null() {
        return Err(undecodable(&DecodeError::not_an_object(&decoded.value), expected, body));
    }
    check_type_meta(&decoded.value).map_err(|error| undecodable(&error, expected, body))?;
    if schema.structure().is_some() && meta::kind(&decoded.value).is_empty() {
        return Err(undecodable(&DecodeError::Kind(missing_kind(&String::from_utf8_lossy(body))), expected, body));
    }
    if ignores_kind {
        decoded.value["kind"] = expected.kind.as_str().into();
    }
    let order = |problems: Vec<String>| match format {
        // kube-apiserver finds the unknown fields of a custom object only after decoding it.
        Format::Json if schema.structure().is_none() => codec::in_document_order(body, problems),
        Format::Json | Format::Yaml => problems,
    };
    let body = decode_ordered(schema, decoded.value, decoded.duplicates, expected, validation, order)?;
    Ok(Body { memory_bytes: decoded.memory_bytes, ..body })
}

/// Decodes an object in protobuf, which kube-apiserver reads without looking for unknown or duplicate fields.
pub fn decode_protobuf(
    schema: &Schema,
    body: &[u8],
    expected: &GroupVersionKind,
    validation: FieldValidation,
) -> Result<Body, Status> {
    let budget = Budget::of_request();
    let value = protobuf::decode_within(schema, &budget, body, expected);
    let value = value.map_err(|error| undecodable(&error.into(), expected, body))?;
    let body = decode_ordered(schema, value, Vec::new(), expected, validation, |problems| problems)?;
    Ok(Body { memory_bytes: budget.used(), ..body })
}

/// The error response to a body that cannot be decoded: 413 if its decoded form is too large, else 400.
pub fn undecodable(error: &DecodeError, expected: &GroupVersionKind, body: &[u8]) -> Status {
    match error {
        DecodeError::TooLarge => Status::request_entity_too_large(error),
        _ => Status::bad_request(codec::unrecognized(&expected.kind, error, body)),
    }
}

fn decode_ordered(
    schema: &Schema,
    value: Value,
    duplicates: Vec<String>,
    expected: &GroupVersionKind,
    validation: FieldValidation,
    order: impl FnOnce(Vec<String>) -> Vec<String>,
) -> Result<Body, Status> {
    let mut object = match value {
        Value::Null => Value::Object(Map::new()),
        other => other,
    };
    if !object.is_object() {
        return Err(undecodable(&DecodeError::not_an_object(&object), expected, object.to_string().as_bytes()));
    }
    if schema.structure().is_some() && !["", &expected.kind].contains(&meta::kind(&object)) {
        let kind = meta::kind(&object);
        let errors = Error::invalid(&Path::root("kind"), kind, format!("must be {}", expected.kind)).into();
        return Err(Status::invalid(GroupKind { group: &expected.group, kind }, meta::name(&object), &errors));
    }
    let definition = check_kind(schema, &mut object, expected).map_err(|mismatch| mismatch.status(expected))?;
    let reject = |why: String| {
        let GroupVersionKind { version, kind, .. } = expected;
        Status::bad_request(format!("{kind} in version {} cannot be handled as a {kind}: {why}", quote(version)))
    };
    let unknown = match definition {
        Some(definition) => definition.conform(schema, &mut object).map_err(reject)?,
        None => Vec::new(),
    };
    let problems = limited(order([duplicates, unknown].concat()));
    match validation {
        FieldValidation::Strict if !problems.is_empty() => Err(reject(strict_decoding_error(&problems))),
        FieldValidation::Warn => {
            let warnings = problems.iter().flat_map(|one| lines(one)).collect();
            Ok(Body { object, warnings, memory_bytes: 0 })
        }
        _ => Ok(Body { object, warnings: Vec::new(), memory_bytes: 0 }),
    }
}

/// Checks the result of a patch. `shown` returns the invalid value in kube-apiserver's message: the patched JSON, or
/// the patch.
pub fn check_patched(
    schema: &Schema,
    object: &mut Value,
    duplicates: Vec<String>,
    expected: &GroupVersionKind,
    validation: FieldValidation,
    reader: Reader,
    shown: impl FnOnce() -> String,
) -> Result<Vec<String>, Status> {
    let reject = |why: String| {
        let errors = ErrorList::from(Error::invalid(&Path::root("patch"), shown(), why));
        Status::invalid(GroupKind { group: "", kind: "" }, "", &errors)
    };
    let definition = match check_kind(schema, object, expected) {
        Ok(Some(definition)) => definition,
        Ok(None) => return Ok(duplicates),
        Err(mismatch) => return Err(reject(mismatch.why)),
    };
    let unknown = match definition.conform_as(schema, object, reader) {
        Ok(unknown) => unknown,
        Err(why) => return Err(reject(why)),
    };
    let problems = limited([duplicates, unknown].concat());
    match validation {
        FieldValidation::Strict if !problems.is_empty() => Err(reject(strict_decoding_error(&problems))),
        FieldValidation::Warn => Ok(problems),
        _ => Ok(Vec::new()),
    }
}

/// `strict decoding error: unknown field "a", duplicate field "b"`.
pub fn strict_decoding_error(problems: &[String]) -> String {
    format!("strict decoding error: {}", problems.join(", "))
}

/// A body whose kind is not that of the path.
struct Mismatch {
    /// Kind and version in the body, if the message begins with them.
    named: Option<(String, String)>,
    why: String,
}

impl Mismatch {
    fn status(self, expected: &GroupVersionKind) -> Status {
        let Self { named, why } = self;
        Status::bad_request(match named {
            Some((kind, version)) => {
                format!("{kind} in version {} cannot be handled as a {}: {why}", quote(&version), expected.kind)
            }
            None => why,
        })
    }
}

fn missing_kind(body: &str) -> String {
    format!("Object 'Kind' is missing in '{body}'")
}

/// Compares `kind` and `apiVersion`. For built-in kinds it fills in absent ones.
fn check_kind<'s>(
    schema: &'s Schema,
    object: &mut Value,
    expected: &GroupVersionKind,
) -> Result<Option<&'s Definition>, Mismatch> {
    let expected_version = expected.api_version();
    let kind = match meta::kind(object) {
        "" if schema.structure().is_some() => {
            return Err(Mismatch { named: None, why: missing_kind(&object.to_string()) });
        }
        "" => expected.kind.clone(),
        kind => kind.to_string(),
    };
    let api_version = match meta::api_version(object) {
        "" if schema.structure().is_none() => expected_version.clone(),
        // kube-apiserver accepts this version for evictions, although it no longer serves it. The fields are the same.
        "policy/v1beta1" if expected.group == "policy" && expected.kind == "Eviction" => expected_version.clone(),
        // Clients that join group and version send this for the core group, whose name is empty.
        "/v1" => "v1".to_owned(),
        api_version => api_version.to_string(),
    };
    if kind == expected.kind && api_version == expected_version {
        meta::set_gvk(object, &expected_version, &expected.kind);
        return Ok(schema.kind(&expected.group, &expected.version, &expected.kind));
    }
    let version = GroupVersion::parse(&api_version).map_err(|why| Mismatch { named: None, why })?;
    let named = Some((kind.clone(), version.version.clone()));
    // Also registered in kube-apiserver's scheme, but never decoded.
    let is_known = match kind.as_str() {
        _ if schema.structure().is_some() => true,
        "List" => api_version == "v1",
        "Scale" => matches!(api_version.as_str(), "extensions/v1beta1" | "apps/v1beta1" | "apps/v1beta2"),
        _ => false,
    };
    if !is_known && schema.kind(&version.group, &version.version, &kind).is_none() {
        let (kind, api_version) = (quote(&kind), quote(&api_version));
        let why = format!("no kind {kind} is registered for version {api_version} in scheme {}", quote(SCHEME));
        return Err(Mismatch { named, why });
    }
    if api_version != expected_version {
        let why = format!(
            "the API version in the data ({api_version}) does not match the expected API version ({expected_version})"
        );
        return Err(Mismatch { named: None, why });
    }
    if schema.structure().is_some() {
        return Err(Mismatch { named, why: format!("kind must be {}", expected.kind) });
    }
    let internal = match expected.group.split('.').next().unwrap_or_default() {
        "" => "core",
        group => group,
    };
    let why = format!("converting ({}.{kind}) to ({internal}.{}): unknown conversion", version.version, expected.kind);
    Err(Mismatch { named, why })
}

/// Splits an error of the YAML parser, which lists all duplicate keys, into one warning for each key.
fn lines(problem: &str) -> Vec<String> {
    match problem.strip_prefix("yaml: unmarshal errors:\n  ") {
        Some(lines) => lines.split("\n  ").map(str::to_owned).collect(),
        None => vec![problem.to_owned()],
    }
}

fn limited(mut problems: Vec<String>) -> Vec<String> {
    problems.truncate(PROBLEMS_MAX);
    problems
}

/// Checks that `kind` and `apiVersion` are strings, and that `apiVersion` is a valid group and version.
fn check_type_meta(value: &Value) -> Result<(), DecodeError> {
    for name in ["kind", "apiVersion"] {
        match value.get(name) {
            None | Some(Value::Null | Value::String(_)) => {}
            Some(other) => {
                let found = type_of(other);
                let text = format!("json: cannot unmarshal {found} into Go struct field .{name} of type string");
                return Err(DecodeError::Json(text));
            }
        }
    }
    GroupVersion::parse(meta::api_version(value)).map(drop).map_err(DecodeError::Kind)
}
