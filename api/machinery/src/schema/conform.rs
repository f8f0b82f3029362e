//! Converts a decoded value to the result of Go's typed decoder.
//!
//! Wrong types are reported with the messages of Go's `encoding/json`, or of the converter that makes typed objects
//! from patched maps ([`Reader`]). Unknown fields are removed and reported with their paths. Values are normalized to
//! the form that kube-apiserver stores: no nulls, no optional fields that are empty or zero (unless the Go field is a
//! pointer), canonical quantities, times in UTC. So equal objects are stored as equal bytes.

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};
use serde_json::{Map, Value};

use super::facts::Embedded;
use super::{Definition, Field, SCHEMA_OF_FIELDS, Scalar, Schema, Shape};
use crate::codec::{PROBLEMS_MAX, append_name};
use crate::formats::GO_BASE64;
use crate::quantity::Quantity;
use crate::time::{self, Layout};
use crate::value::type_of;

/// The Go decoder whose behaviour is reproduced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// `encoding/json`: for bodies and the results of JSON patches and merge patches.
    Json,
    /// `FromUnstructured`: for the results of strategic merge patches and applies. Its errors name no field. It accepts whole
    /// numbers written as fractions and truncates numbers that are too large.
    Converter,
}

impl Definition {
    /// Checks, prunes and normalizes an object of this type. Returns messages about unknown fields, such as
    /// `unknown field "spec.foo"`, or the error of the first wrong type. `schema` is the one of this definition.
    pub fn conform(&self, schema: &Schema, value: &mut Value) -> Result<Vec<String>, String> {
        self.conform_as(schema, value, Reader::Json)
    }

    /// [`Self::conform`] with the behaviour of another decoder.
    pub fn conform_as(&self, schema: &Schema, value: &mut Value, reader: Reader) -> Result<Vec<String>, String> {
        if let Some(structure) = schema.structure().filter(|_| value.is_object()) {
            return structure.prune_as(value, reader);
        }
        let mut walk = Walk { schema, unknown: Vec::new(), reader };
        let Some(fields) = value.as_object_mut() else {
            return Err(format!("json: cannot unmarshal {} into Go value of type {}", type_of(value), go_name(self)));
        };
        walk.fields(self, fields, None)?;
        Ok(walk.unknown)
    }
}

/// Path to the current value, linked through the stack frames of the recursion.
struct At<'a> {
    parent: Option<&'a At<'a>>,
    step: Step<'a>,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    /// A field of a struct, the struct, and the embedded structs that declare the field.
    Field(&'a str, &'a Definition, &'a [Embedded]),
    Key(&'a str),
    Index(usize),
}

impl At<'_> {
    /// The path as in strict decoding errors: `spec.containers[0].image`.
    fn path(&self) -> String {
        let mut path = self.parent.map(At::path).unwrap_or_default();
        match self.step {
            Step::Field(name, ..) | Step::Key(name) => append_name(&mut path, name),
            Step::Index(index) => path.push_str(&format!("[{index}]")),
        }
        path
    }

    /// The path as in Go's type errors: fields of structs only, after the name of the innermost struct. A field of an
    /// embedded struct follows the name of that struct.
    fn go_field(&self) -> String {
        let mut names = Vec::new();
        let mut innermost = None;
        let mut at = Some(self);
        while let Some(here) = at {
            if let Step::Field(name, owner, within) = here.step {
                innermost.get_or_insert(owner);
                names.push(name);
                names.extend(within.iter().rev().map(|embedded| &*embedded.name));
            }
            at = here.parent;
        }
        names.reverse();
        format!("{}.{}", innermost.map_or("", Definition::short_name), names.join("."))
    }
}

struct Walk<'s> {
    schema: &'s Schema,
    unknown: Vec<String>,
    reader: Reader,
}

impl Walk<'_> {
    fn fields(
        &mut self,
        definition: &Definition,
        fields: &mut Map<String, Value>,
        parent: Option<&At<'_>>,
    ) -> Result<(), String> {
        let mut removed = Vec::new();
        for (name, value) in fields.iter_mut() {
            let field = definition.field(name);
            let within = field.map_or(&[][..], |field| &field.within);
            let at = At { parent, step: Step::Field(name, definition, within) };
            let Some(field) = field else {
                if self.unknown.len() < PROBLEMS_MAX {
                    self.unknown.push(format!("unknown field \"{}\"", at.path()));
                }
                removed.push(name.clone());
                continue;
            };
            if value.is_null() {
                removed.push(name.clone());
                continue;
            }
            self.value(field, value, &at)?;
            if is_omitted(value, field) && !keeps_empty(definition, name) {
                removed.push(name.clone());
            }
        }
        for name in removed {
            fields.remove(&name);
        }
        Ok(())
    }

    fn value(&mut self, field: &Field, value: &mut Value, at: &At<'_>) -> Result<(), String> {
        if self.reader == Reader::Converter {
            convert_number(&field.shape, value);
        }
        match (&field.shape, &mut *value) {
            (Shape::String, Value::String(_))
            | (Shape::Boolean, Value::Bool(_))
            | (Shape::Double, Value::Number(_)) => Ok(()),
            (Shape::Any, Value::Object(_)) => Ok(()),
            (Shape::Int32, Value::Number(number)) => match number.as_i64().map(i32::try_from) {
                Some(Ok(_)) => Ok(()),
                _ => Err(self.wrong_type(field, value, at)),
            },
            (Shape::Int64, Value::Number(number)) if number.is_i64() => Ok(()),
            (Shape::Bytes, Value::String(text)) => bytes(text).map_err(|error| match self.reader {
                Reader::Json => error,
                Reader::Converter => format!("error decoding from json: {error}"),
            }),
            (Shape::List(item), Value::Array(items)) => {
                for (index, one) in items.iter_mut().enumerate() {
                    self.item(item, one, &At { parent: Some(at), step: Step::Index(index) })?;
                }
                Ok(())
            }
            (Shape::Map(item), Value::Object(entries)) => {
                for (key, one) in entries.iter_mut() {
                    self.item(item, one, &At { parent: Some(at), step: Step::Key(key) })?;
                }
                Ok(())
            }
            (Shape::Ref(index), _) => {
                let definition = self.schema.at(*index);
                match (definition.scalar, &mut *value) {
                    (Some(Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings), value) => {
                        self.schemas_within(value, at)
                    }
                    (Some(scalar), _) => {
                        conform_scalar(scalar, value).map_err(|text| match text.split_once("Go value") {
                            Some((head, tail)) if self.reader == Reader::Json => {
                                format!("{head}Go struct field {}{tail}", at.go_field())
                            }
                            _ => text,
                        })
                    }
                    (None, Value::Object(fields)) => self.fields(definition, fields, Some(at)),
                    _ => Err(self.wrong_type(field, value, at)),
                }
            }
            _ => Err(self.wrong_type(field, value, at)),
        }
    }

    /// Conforms the schema of fields, or the list of them, that a value may be.
    fn schemas_within(&mut self, value: &mut Value, at: &At<'_>) -> Result<(), String> {
        let Some(definition) = self.schema.named(SCHEMA_OF_FIELDS) else { return Ok(()) };
        match value {
            Value::Object(fields) => self.fields(definition, fields, Some(at)),
            Value::Array(items) => items.iter_mut().enumerate().try_for_each(|(index, item)| match item {
                Value::Object(fields) => {
                    self.fields(definition, fields, Some(&At { parent: Some(at), step: Step::Index(index) }))
                }
                _ => Ok(()),
            }),
            _ => Ok(()),
        }
    }

    /// Conforms a list item or map value; null becomes the zero value of its type.
    fn item(&mut self, field: &Field, value: &mut Value, at: &At<'_>) -> Result<(), String> {
        if value.is_null() {
            *value = self.zero(field);
            return Ok(());
        }
        self.value(field, value, at)
    }

    fn zero(&self, field: &Field) -> Value {
        match &field.shape {
            Shape::String | Shape::Bytes => "".into(),
            Shape::Boolean => false.into(),
            Shape::Int32 | Shape::Int64 | Shape::Double => 0.into(),
            Shape::List(_) => Value::Array(Vec::new()),
            Shape::Map(_) | Shape::Any => Value::Object(Map::new()),
            Shape::Ref(index) => match self.schema.at(*index).scalar {
                Some(Scalar::Quantity) => "0".into(),
                Some(Scalar::IntOrString) => 0.into(),
                Some(_) => Value::Null,
                None => Value::Object(Map::new()),
            },
        }
    }

    fn wrong_type(&self, field: &Field, value: &Value, at: &At<'_>) -> String {
        if self.reader == Reader::Converter {
            return self.not_convertible(field, value);
        }
        let found = match (&field.shape, value) {
            (Shape::Int32 | Shape::Int64, Value::Number(number)) => format!("number {number}"),
            _ => type_of(value).to_string(),
        };
        let (place, expected) = (at.go_field(), self.go_type(field));
        format!("json: cannot unmarshal {found} into Go struct field {place} of type {expected}")
    }

    /// The converter's message for a value of the wrong type.
    fn not_convertible(&self, field: &Field, value: &Value) -> String {
        let found = match value {
            Value::Null => "invalid",
            Value::Bool(_) => "bool",
            Value::Number(number) if number.is_i64() || number.is_u64() => "int64",
            Value::Number(_) => "float64",
            Value::String(_) => "string",
            Value::Array(_) => "slice",
            Value::Object(_) => "map",
        };
        match &field.shape {
            Shape::List(_) | Shape::Bytes => format!("cannot restore slice from {found}"),
            Shape::Map(_) | Shape::Any => format!("cannot restore map from {found}"),
            Shape::Ref(_) => format!("cannot restore struct from: {found}"),
            Shape::String if found == "int64" => "cannot convert int64 to string".into(),
            Shape::Int32 | Shape::Int64 if found == "float64" => {
                format!("cannot convert float64 to {}", self.go_type(field))
            }
            _ => format!("unrecognized type: {}", self.go_type(field)),
        }
    }

    fn go_type(&self, field: &Field) -> String {
        if let Some(name) = &field.go_type {
            return name.to_string();
        }
        match &field.shape {
            Shape::String => "string".into(),
            Shape::Bytes => "[]uint8".into(),
            Shape::Boolean => "bool".into(),
            Shape::Int32 => "int32".into(),
            Shape::Int64 => "int64".into(),
            Shape::Double => "float64".into(),
            Shape::Any => "map[string]interface {}".into(),
            Shape::Ref(index) => go_name(self.schema.at(*index)),
            Shape::List(item) => format!("[]{}", self.go_type(item)),
            Shape::Map(item) => format!("map[string]{}", self.go_type(item)),
        }
    }
}

/// Converts a number to the integer type of the field as Go does, truncating numbers that are too large.
fn convert_number(shape: &Shape, value: &mut Value) {
    if !matches!(shape, Shape::Int32 | Shape::Int64) {
        return;
    }
    let Value::Number(number) = &*value else { return };
    // Doubles represent all integers up to this one exactly.
    const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;
    let whole = number.as_f64().filter(|number| number.fract() == 0.0 && number.abs() <= WHOLE_MAX);
    let Some(mut whole) = number.as_i64().or_else(|| whole.and_then(|whole| format!("{whole:.0}").parse().ok())) else {
        return;
    };
    if matches!(shape, Shape::Int32) {
        let [a, b, c, d, ..] = whole.to_le_bytes();
        whole = i32::from_le_bytes([a, b, c, d]).into();
    }
    *value = whole.into();
}

fn go_name(definition: &Definition) -> String {
    let mut parts = definition.name.rsplit('.');
    let (name, package) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    format!("{package}.{name}")
}

/// True if Go omits the value from JSON: an empty list or map, or a zero that is not behind a pointer.
pub(super) fn is_omitted(value: &Value, field: &Field) -> bool {
    match (&field.shape, value) {
        (Shape::List(_), Value::Array(items)) => items.is_empty() && !field.required,
        (Shape::Map(_), Value::Object(entries)) => entries.is_empty() && !field.required,
        _ if field.pointer || field.written => false,
        (Shape::String | Shape::Bytes, Value::String(text)) => text.is_empty(),
        (Shape::Boolean, Value::Bool(value)) => !value,
        (Shape::Int32 | Shape::Int64, Value::Number(number)) => number.as_i64() == Some(0),
        _ => false,
    }
}

/// True if an empty list differs from an absent one. Empty `managedFields` delete the stored ones. Empty scaling policies get no
/// default and fail validation.
fn keeps_empty(definition: &Definition, name: &str) -> bool {
    name == "managedFields" || (name == "policies" && definition.short_name() == "HPAScalingRules")
}

fn conform_scalar(scalar: Scalar, value: &mut Value) -> Result<(), String> {
    match scalar {
        Scalar::Any | Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings => Ok(()),
        Scalar::Quantity if value.as_str().is_some_and(Quantity::is_plain) => Ok(()),
        Scalar::Quantity => {
            let canonical = Quantity::from_value(value).map_err(|error| error.to_string())?.to_string();
            if value.as_str() != Some(&canonical) {
                *value = canonical.into();
            }
            Ok(())
        }
        Scalar::IntOrString => match value {
            Value::String(_) => Ok(()),
            Value::Number(number) if number.as_i64().is_some_and(|number| i32::try_from(number).is_ok()) => Ok(()),
            Value::Number(number) => Err(format!("json: cannot unmarshal number {number} into Go value of type int32")),
            other => Err(format!("json: cannot unmarshal {} into Go value of type int32", type_of(other))),
        },
        Scalar::Time | Scalar::MicroTime => conform_time(scalar, value),
    }
}

fn conform_time(scalar: Scalar, value: &mut Value) -> Result<(), String> {
    let Value::String(text) = value else {
        return Err(format!("json: cannot unmarshal {} into Go value of type string", type_of(value)));
    };
    let layout = if scalar == Scalar::Time { Layout::Seconds } else { Layout::Micros };
    let moment = time::parse_as(text, layout).ok_or_else(|| time::parse_error(text, layout))?;
    let canonical = match layout {
        Layout::Seconds => time::format_seconds(moment),
        Layout::Micros => time::format_micros(moment),
    };
    // An offset can lead to a year before 0, which no client can read.
    if canonical.starts_with('-') {
        return Err(format!("parsing time {text:?}: year out of range"));
    }
    if *text != canonical {
        *text = canonical;
    }
    Ok(())
}

fn bytes(text: &mut String) -> Result<(), String> {
    if text.contains(['\n', '\r']) {
        text.retain(|c| c != '\n' && c != '\r');
    }
    let decoded = match STANDARD.decode(&*text) {
        // The last character has unused bits that are not zero.
        Err(DecodeError::InvalidLastSymbol { .. }) => {
            GO_BASE64.decode(&*text).map(|bytes| *text = STANDARD.encode(bytes))
        }
        decoded => decoded.map(drop),
    };
    decoded.map_err(|error| {
        let at = match error {
            DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol { offset: at, .. } => at,
            DecodeError::InvalidLength(_) | DecodeError::InvalidPadding => text.len() / 4 * 4,
        };
        format!("illegal base64 data at input byte {at}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_time_can_be_read_again() {
        let mut first = Value::from("0000-01-01T01:00:00+01:00");
        conform_time(Scalar::Time, &mut first).unwrap();
        assert_eq!(first, "0000-01-01T00:00:00Z");
        assert!(time::parse(first.as_str().unwrap()).is_some());
        let error = conform_time(Scalar::Time, &mut Value::from("0000-01-01T00:00:00+01:00")).unwrap_err();
        assert_eq!(error, "parsing time \"0000-01-01T00:00:00+01:00\": year out of range");
    }
}
