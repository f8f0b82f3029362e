//! Decodes objects to the same value as that of their JSON, so that all later steps are the same for both. Zeros are dropped
//! unless the field is a pointer ([`Field::pointer`]) or always written.

use std::borrow::Cow;
use std::cell::OnceCell;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::{DEPTH_MAX, Entries, Error, MAGIC, Wire, utf8, varint};
use crate::codec::budget::Budget;
use crate::codec::{self, DecodeError, NESTING_DEPTH_MAX};
use crate::gvk::{GroupVersion, GroupVersionKind};
use crate::schema::conform::is_omitted;
use crate::schema::facts::Embedded;
use crate::schema::{Definition, Field, SCHEMA_OF_FIELDS, Scalar, Schema, Shape};
use crate::value::depth;

/// Decodes an object. Without a kind it is assumed to be of the expected one.
///
/// # Errors
/// See [`Error`].
pub fn decode(schema: &Schema, bytes: &[u8], expected: &GroupVersionKind) -> Result<Value, Error> {
    decode_within(schema, &Budget::of_request(), bytes, expected)
}

/// As [`decode`]. Also returns a message about the first field that the schema lacks. Empty ones are ignored, because old releases
/// wrote them for fields that were since removed.
///
/// # Errors
/// See [`Error`].
pub fn decode_with_warning(
    schema: &Schema,
    bytes: &[u8],
    expected: &GroupVersionKind,
) -> Result<(Value, Option<String>), Error> {
    let warning = OnceCell::new();
    let decoder = Decoder { schema, budget: &Budget::of_request(), warning: Some(&warning), depth: 0 };
    Ok((object(decoder, bytes, expected)?, warning.into_inner()))
}

/// [`decode`] with a memory limit.
pub(in crate::schema) fn decode_within(
    schema: &Schema,
    budget: &Budget,
    bytes: &[u8],
    expected: &GroupVersionKind,
) -> Result<Value, Error> {
    object(Decoder { schema, budget, warning: None, depth: 0 }, bytes, expected)
}

/// Decodes an object in its envelope.
fn object(decoder: Decoder<'_>, bytes: &[u8], expected: &GroupVersionKind) -> Result<Value, Error> {
    let bytes = bytes.strip_prefix(MAGIC).ok_or(Error::NoMagic)?;
    if bytes.is_empty() {
        return Err(Error::Empty);
    }
    let (mut api_version, mut kind, mut raw) = (Cow::Borrowed(""), Cow::Borrowed(""), &[][..]);
    for entry in Entries(bytes) {
        match entry? {
            (1, Wire::Bytes(meta)) => {
                for entry in Entries(meta) {
                    match entry? {
                        (1, Wire::Bytes(text)) => api_version = utf8(text)?.into(),
                        (2, Wire::Bytes(text)) => kind = utf8(text)?.into(),
                        _ => {}
                    }
                }
            }
            (2, Wire::Bytes(object)) => raw = object,
            _ => {}
        }
    }
    if kind.is_empty() {
        kind = Cow::Owned(expected.kind.clone());
        api_version = Cow::Owned(expected.api_version());
    }
    let unknown = || Error::Kind(kind.clone().into_owned());
    let version = GroupVersion::parse(&api_version).map_err(|_| unknown())?;
    // Options have the group of the objects that they apply to.
    let known = |group: &str, version: &str| decoder.schema.kind(group, version, &kind);
    let definition = known(&version.group, &version.version)
        .or_else(|| if *kind == *expected.kind { known(&expected.group, &expected.version) } else { None })
        .ok_or_else(unknown)?;
    let Value::Object(mut object) = decoder.message(definition, raw)? else { return Err(Error::Wire) };
    object.insert("kind".into(), kind.into());
    object.insert("apiVersion".into(), api_version.into());
    let object = Value::Object(object);
    // JSON within a message adds its own levels. A deeper object could be stored, but never be decoded again.
    if depth(&object) > NESTING_DEPTH_MAX { Err(Error::Depth) } else { Ok(object) }
}

/// Decodes one part of an object.
#[derive(Clone, Copy)]
struct Decoder<'a> {
    schema: &'a Schema,
    budget: &'a Budget,
    /// Receives the message of [`decode_with_warning`].
    warning: Option<&'a OnceCell<String>>,
    /// Number of enclosing messages.
    depth: usize,
}

impl Decoder<'_> {
    fn text(self, text: impl Into<String>) -> Result<Value, Error> {
        let text = text.into();
        self.budget.text(text.len())?;
        Ok(text.into())
    }

    /// Decodes a message of this definition.
    fn message(self, definition: &Definition, bytes: &[u8]) -> Result<Value, Error> {
        if self.depth > DEPTH_MAX {
            return Err(Error::Depth);
        }
        if let Some(kind) = definition.scalar {
            return self.scalar(kind, bytes);
        }
        let mut out = Map::new();
        self.fields(definition, &[], bytes, &mut out)?;
        out.retain(|name, value| definition.field(name).is_some_and(|field| !is_omitted(value, field)));
        Ok(Value::Object(out))
    }

    /// Decodes the fields of a message, which is that of an embedded struct if `within` is not empty.
    fn fields(
        self,
        definition: &Definition,
        within: &[Embedded],
        bytes: &[u8],
        out: &mut Map<String, Value>,
    ) -> Result<(), Error> {
        for entry in Entries(bytes) {
            let (number, wire) = entry?;
            let Some((name, field)) = definition.numbered(within, number) else {
                if let Some(warning) = self.warning.filter(|_| !matches!(wire, Wire::Bytes([]))) {
                    warning.get_or_init(|| format!("unknown field {number} of {}", definition.name));
                }
                continue;
            };
            if field.within.len() == within.len() {
                self.add(field, name, wire, out)?;
                continue;
            }
            let Wire::Bytes(bytes) = wire else { return Err(Error::Wire) };
            self.fields(definition, &field.within[..=within.len()], bytes, out)?;
        }
        Ok(())
    }

    fn add(self, field: &Field, name: &str, wire: Wire<'_>, out: &mut Map<String, Value>) -> Result<(), Error> {
        match &field.shape {
            Shape::List(item) if !field.message => {
                if !out.contains_key(name) {
                    self.budget.insert(out, name.into(), Value::Array(Vec::new()))?;
                }
                let Some(Value::Array(list)) = out.get_mut(name) else { return Err(Error::Wire) };
                match (&item.shape, wire) {
                    (Shape::Int32 | Shape::Int64, Wire::Bytes(packed)) => {
                        let mut rest = packed;
                        while !rest.is_empty() {
                            self.budget.push(list, Value::from(varint(&mut rest)? as i64))?;
                        }
                    }
                    (_, wire) => self.budget.push(list, self.single(item, wire)?)?,
                }
            }
            Shape::Map(value) => {
                if !out.contains_key(name) {
                    self.budget.insert(out, name.into(), Value::Object(Map::new()))?;
                }
                let (Some(Value::Object(map)), Wire::Bytes(entry)) = (out.get_mut(name), wire) else {
                    return Err(Error::Wire);
                };
                let (mut key, mut found) = ("", None);
                for part in Entries(entry) {
                    match part? {
                        (1, Wire::Bytes(text)) => key = utf8(text)?,
                        (2, wire) => found = Some(self.single(value, wire)?),
                        _ => {}
                    }
                }
                let found = match found {
                    Some(found) => found,
                    None => self.single(value, Wire::Bytes(&[]))?,
                };
                self.budget.insert(map, key.into(), found)?;
            }
            // Go clients copy raw output, such as that of a probe, to these fields. In other fields, a replacement would change data.
            Shape::String if matches!(name, "message" | "note") => {
                let Wire::Bytes(text) = wire else { return Err(Error::Wire) };
                self.budget.insert(out, name.into(), self.text(String::from_utf8_lossy(text))?)?;
            }
            _ => {
                let value = self.single(field, wire)?;
                if !value.is_null() {
                    self.budget.insert(out, name.into(), value)?;
                }
            }
        }
        Ok(())
    }

    fn single(self, field: &Field, wire: Wire<'_>) -> Result<Value, Error> {
        Ok(match (&field.shape, wire) {
            (Shape::String, Wire::Bytes(text)) => self.text(utf8(text)?)?,
            (Shape::Bytes, Wire::Bytes(bytes)) => self.text(STANDARD.encode(bytes))?,
            (Shape::Boolean, Wire::Varint(value)) => (value != 0).into(),
            (Shape::Int32, Wire::Varint(value)) => (value as i32).into(),
            (Shape::Int64, Wire::Varint(value)) => (value as i64).into(),
            (Shape::Double, Wire::Fixed64(bits)) => f64::from_bits(bits).into(),
            (Shape::Ref(index), Wire::Bytes(bytes)) => self.deeper().message(self.schema.at(*index), bytes)?,
            (Shape::Any, Wire::Bytes(bytes)) => self.scalar(Scalar::Any, bytes)?,
            // A list that is a message of its own, such as the values of `ExtraValue`.
            (Shape::List(item), Wire::Bytes(bytes)) => {
                let mut list = Vec::new();
                for entry in Entries(bytes) {
                    if let (1, wire) = entry? {
                        self.budget.push(&mut list, self.single(item, wire)?)?;
                    }
                }
                Value::Array(list)
            }
            _ => return Err(Error::Wire),
        })
    }

    fn deeper(self) -> Self {
        Decoder { depth: self.depth + 1, ..self }
    }

    /// Decodes types that are a message here and something else in JSON; null stands for Go's zero value.
    fn scalar(self, kind: Scalar, bytes: &[u8]) -> Result<Value, Error> {
        let (mut number, mut second, mut text) = (0, 0, None);
        for entry in Entries(bytes) {
            match entry? {
                (1, Wire::Varint(value)) => number = value as i64,
                (2, Wire::Varint(value)) => second = value as i64,
                (1 | 3, Wire::Bytes(bytes)) => text = Some(bytes),
                _ => {}
            }
        }
        match kind {
            Scalar::Quantity => self.text(utf8(text.unwrap_or(b"0"))?),
            Scalar::IntOrString if number == 1 => self.text(utf8(text.unwrap_or_default())?),
            Scalar::IntOrString => Ok((second as i32).into()),
            Scalar::Time | Scalar::MicroTime if bytes.is_empty() => Ok(Value::Null),
            Scalar::Time => {
                let time = jiff::Timestamp::from_second(number).map_err(|_| Error::Wire)?;
                self.text(crate::time::format_seconds(time))
            }
            Scalar::MicroTime => {
                let time = jiff::Timestamp::new(number, second as i32).map_err(|_| Error::Wire)?;
                self.text(crate::time::format_micros(time))
            }
            Scalar::Any => match text.map(|json| codec::json::decode(json, self.budget)) {
                None => Ok(Value::Null),
                Some(Ok(decoded)) => Ok(decoded.value),
                Some(Err(DecodeError::TooLarge)) => Err(Error::TooLarge),
                Some(Err(error)) => Err(Error::Json(error.to_string())),
            },
            Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings => {
                self.schema_or(kind, number != 0, bytes)
            }
        }
    }

    /// Decodes a type that is a schema of fields (one or many) or something else. The number of the single schema is 2 if the
    /// alternative is `true`, else 1.
    fn schema_or(self, kind: Scalar, allows: bool, bytes: &[u8]) -> Result<Value, Error> {
        let definition = self.schema.named(SCHEMA_OF_FIELDS).ok_or(Error::Wire)?;
        let mut list = Vec::new();
        for entry in Entries(bytes) {
            let value = match (kind, entry?) {
                (Scalar::SchemaOrArray | Scalar::SchemaOrStrings, (1, Wire::Bytes(bytes)))
                | (Scalar::SchemaOrBoolean, (2, Wire::Bytes(bytes))) => {
                    return self.deeper().message(definition, bytes);
                }
                (Scalar::SchemaOrArray, (2, Wire::Bytes(bytes))) => self.deeper().message(definition, bytes)?,
                (Scalar::SchemaOrStrings, (2, Wire::Bytes(text))) => self.text(utf8(text)?)?,
                _ => continue,
            };
            self.budget.push(&mut list, value)?;
        }
        Ok(if kind == Scalar::SchemaOrBoolean { allows.into() } else { Value::Array(list) })
    }
}
