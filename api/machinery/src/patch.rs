//! PATCH: JSON patch, JSON merge patch, strategic merge patch. Server-side apply is not here.
//!
//! A patch is parsed once and applied again after each write conflict. Errors are the statuses that kube-apiserver
//! returns. [`Patch::apply`] converts the result to a valid object of the kind, or returns an error.

mod cost;
mod json;
mod strategic;

use serde_json::{Map, Value};

use crate::codec::{self, DecodeError, Format};
use crate::gotext;
use crate::gvk::GroupVersionKind;
use crate::schema::{self, Body, FieldValidation, Reader, Schema};
use crate::status::Status;

pub use cost::PatchCost;
pub use json::{COPIED_BYTES_MAX, JsonPatchError, OPERATIONS_MAX, apply_json};
pub use strategic::{StrategicError, merge as strategic_merge};

/// Type of a patch, by its media type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7386.
    Merge,
    /// Kubernetes' own format, which merges lists by key.
    StrategicMerge,
}

impl PatchType {
    /// Media types of PATCH, as listed in a 415.
    pub const MEDIA_TYPES: [&'static str; 3] =
        ["application/json-patch+json", "application/merge-patch+json", "application/strategic-merge-patch+json"];

    /// The type of a body; parameters of the media type are ignored.
    pub fn from_media_type(media_type: &str) -> Option<PatchType> {
        match media_type.split(';').next().unwrap_or_default().trim() {
            "application/json-patch+json" => Some(PatchType::Json),
            "application/merge-patch+json" => Some(PatchType::Merge),
            "application/strategic-merge-patch+json" => Some(PatchType::StrategicMerge),
            _ => None,
        }
    }
}

/// A parsed patch.
#[derive(Clone, Debug)]
pub struct Patch {
    content: Content,
    duplicates: Vec<String>,
    memory_bytes: usize,
    cost: PatchCost,
}

#[derive(Clone, Debug)]
enum Content {
    Json(json::Operations),
    Merge(Value),
    StrategicMerge(Value),
}

/// Removes nulls from maps within lists. A merge patch replaces a list as a whole, so these nulls delete nothing and
/// must not be stored.
fn drop_nulls_in_lists(value: &mut Value, is_listed: bool) {
    match value {
        Value::Object(fields) => {
            if is_listed {
                fields.retain(|_, field| !field.is_null());
            }
            fields.values_mut().for_each(|field| drop_nulls_in_lists(field, is_listed));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| drop_nulls_in_lists(item, true)),
        _ => {}
    }
}

impl Patch {
    /// Parses a body. Returns 400 for an invalid patch and 413 for one that is too long.
    pub fn parse(kind: PatchType, body: &[u8]) -> Result<Patch, Status> {
        let decoded = codec::decode(Format::Json, body).map_err(|error| match error {
            DecodeError::TooLarge => Status::request_entity_too_large(error),
            _ => Status::bad_request("invalid JSON patch"),
        })?;
        let content = match (kind, decoded.value) {
            (PatchType::Json, value) => Content::Json(json::Operations::parse(value)?),
            (PatchType::Merge, mut patch @ Value::Object(_)) => {
                drop_nulls_in_lists(&mut patch, false);
                Content::Merge(patch)
            }
            (PatchType::Merge, Value::Null) => return Err(Status::bad_request("Invalid JSON Patch")),
            (PatchType::StrategicMerge, patch @ Value::Object(_)) => Content::StrategicMerge(patch),
            (PatchType::StrategicMerge, Value::Null) => Content::StrategicMerge(Value::Object(Map::new())),
            (kind, other) => {
                let found = match other {
                    Value::Array(_) => "array",
                    Value::String(_) => "string",
                    Value::Number(_) => "number",
                    Value::Bool(_) => "bool",
                    _ => "null",
                };
                let error = format!("json: cannot unmarshal {found} into Go value of type map[string]interface {{}}");
                return Err(Status::bad_request(kind.decoding(&error)));
            }
        };
        let duplicates = match &content {
            Content::Json(operations) => {
                let problems = codec::in_document_order(body, [&decoded.duplicates[..], &operations.unknown].concat());
                problems.iter().map(|text| format!("json patch {text}")).collect()
            }
            _ => decoded.duplicates,
        };
        let cost = PatchCost::of(&content, body.len());
        Ok(Patch { content, duplicates, memory_bytes: decoded.memory_bytes, cost })
    }

    pub fn cost(&self) -> PatchCost {
        self.cost
    }

    /// Applies the patch to the stored object of this kind and checks the result like a decoded body.
    pub fn apply(
        &self,
        schema: &Schema,
        original: &Value,
        expected: &GroupVersionKind,
        validation: FieldValidation,
    ) -> Result<Body, Status> {
        let mut object = self.apply_unchecked(schema, original, expected)?;
        // Rarely needed, so the patched object is computed again instead of kept.
        let shown = || match &self.content {
            Content::StrategicMerge(patch) => gotext::plain(patch),
            _ => self.apply_unchecked(schema, original, expected).map(|object| object.to_string()).unwrap_or_default(),
        };
        let reader = match &self.content {
            Content::StrategicMerge(_) => Reader::Converter,
            _ => Reader::Json,
        };
        let duplicates = self.duplicates.clone();
        let warnings = schema::check_patched(schema, &mut object, duplicates, expected, validation, reader, shown)?;
        Ok(Body { object, warnings, memory_bytes: self.memory_bytes })
    }

    /// Approximate memory that the patch occupies, including the values that it may copy.
    pub fn memory_bytes(&self) -> usize {
        match &self.content {
            Content::Json(operations) => self.memory_bytes + operations.copied_memory_bytes(),
            Content::Merge(_) | Content::StrategicMerge(_) => self.memory_bytes,
        }
    }

    /// Applies the patch; the result is not checked.
    pub fn apply_unchecked(
        &self,
        schema: &Schema,
        original: &Value,
        expected: &GroupVersionKind,
    ) -> Result<Value, Status> {
        match &self.content {
            Content::Json(operations) => operations.apply(original),
            Content::Merge(patch) => {
                let mut object = original.clone();
                json_patch::merge(&mut object, patch);
                Ok(object)
            }
            Content::StrategicMerge(patch) => {
                let definition = schema.kind(&expected.group, &expected.version, &expected.kind);
                let Some(definition) = definition else {
                    return Err(Status::unsupported_media_type(&PatchType::MEDIA_TYPES[..2]));
                };
                let mut patched =
                    strategic::merge(schema, original.clone(), patch.clone(), definition).map_err(Status::from)?;
                // kube-apiserver merges into a typed object, so a patch cannot change the kind.
                if let (Some(patched), Some(original)) = (patched.as_object_mut(), original.as_object()) {
                    for name in ["kind", "apiVersion"] {
                        match original.get(name) {
                            Some(value) => patched.insert(name.into(), value.clone()),
                            None => patched.remove(name),
                        };
                    }
                }
                Ok(patched)
            }
        }
    }

    /// The resourceVersion in the patch, if any. A conflict is then returned to the client instead of retried.
    pub fn resource_version(&self) -> Option<&str> {
        match &self.content {
            Content::Merge(patch) | Content::StrategicMerge(patch) => {
                Some(crate::meta::resource_version(patch)).filter(|text| !text.is_empty())
            }
            Content::Json(_) => None,
        }
    }
}

impl PatchType {
    fn decoding(self, error: &str) -> String {
        match self {
            PatchType::StrategicMerge => error.to_string(),
            _ => format!("error decoding patch: {error}"),
        }
    }
}

#[cfg(test)]
mod tests;
