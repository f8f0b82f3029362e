//! Encodes objects from their JSON, without building a value. The order of fields is that of the JSON, and a field that is
//! absent there is absent here: both mean the same to a decoder.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BufMut;

use super::json::Json;
use super::message::{varint_bytes, write_prefix};
use super::{MAGIC, Message};
use crate::list::ListMeta;
use crate::schema::{Definition, Field, SCHEMA_OF_FIELDS, Scalar, Schema, Shape};
use crate::time;

/// The JSON does not fit the schema, or has no kind with a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the JSON cannot be encoded as protobuf from byte {0} on")]
pub struct EncodeError(pub(super) usize);

/// Encodes an object or a list, whose kind and API version are in the JSON.
///
/// # Errors
/// See [`EncodeError`].
pub fn encode(schema: &Schema, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let (mut kind, mut api_version) = (String::new(), String::new());
    Json::new(json)?.fields(|json, name| {
        match name {
            "kind" => kind = json.string()?.into_owned(),
            "apiVersion" => api_version = json.string()?.into_owned(),
            _ => drop(json.value()?),
        }
        Ok(())
    })?;
    if api_version.is_empty() {
        // Lists of resources have none.
        api_version.push_str("v1");
    }
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", &api_version));
    let definition = schema.kind(group, version, &kind).ok_or(EncodeError(0))?;
    Ok(envelope(&api_version, &kind, &message(schema, definition, json)?))
}

/// Encodes the message of an object, without the envelope.
///
/// # Errors
/// The JSON does not fit the definition.
pub fn message(schema: &Schema, definition: &Definition, json: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut encoder = Encoder { schema, out: Message::with_capacity(json.len() / 2) };
    encoder.fields(definition, &mut Json::new(json)?)?;
    Ok(encoder.out.into_bytes())
}

/// Number of the items in the message of every list.
const ITEMS: u32 = 2;
/// Longest names of a kind and its version, roughly; longer ones cost an allocation.
const HEAD_BYTES: usize = 96;

/// An object of this kind with an encoded message.
pub fn envelope(api_version: &str, kind: &str, message: &[u8]) -> Vec<u8> {
    let mut out = head(api_version, kind, message.len(), message.len());
    out.extend_from_slice(message);
    out
}

/// The part of an object before its message, with capacity for more bytes.
fn head(api_version: &str, kind: &str, message_bytes: usize, capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD_BYTES + capacity);
    out.extend_from_slice(MAGIC);
    let mut out = Message::of(out);
    out.message(1, |meta| {
        meta.string(1, api_version);
        meta.string(2, kind);
    });
    out.prefix(2, message_bytes);
    out.into_bytes()
}

/// The part of a list before its items, which [`write_item`] appends. `items_bytes` is the sum of their [`item_bytes`].
pub fn list_head(api_version: &str, kind: &str, meta: &ListMeta<'_>, items_bytes: usize) -> Vec<u8> {
    let mut metadata = Message::default();
    metadata.message(1, |out| {
        if meta.resource_version > 0 {
            out.string(2, itoa::Buffer::new().format(meta.resource_version));
        }
        out.string(3, meta.continue_token.unwrap_or_default());
        if let Some(count) = meta.remaining_item_count {
            out.varint(4, count as u64);
        }
    });
    let metadata = metadata.into_bytes();
    let bytes = metadata.len() + items_bytes;
    let mut out = head(api_version, kind, bytes, metadata.len());
    out.extend_from_slice(&metadata);
    out
}

/// Appends an item with this message to a list.
pub fn write_item(message: &[u8], out: &mut impl BufMut) {
    write_prefix(ITEMS, message.len(), out);
    out.put_slice(message);
}

/// Number of bytes that [`write_item`] appends.
pub fn item_bytes(message: &[u8]) -> usize {
    1 + varint_bytes(message.len() as u64) + message.len()
}

/// A watch event of this type with an encoded object, as one frame of a stream: four bytes of length before a `WatchEvent`.
pub fn event(kind: &str, object: &[u8]) -> Vec<u8> {
    let mut out = Message::of(vec![0; 4]);
    out.string(1, kind);
    out.message(2, |raw| raw.bytes(1, object));
    let mut out = out.into_bytes();
    let length = u32::try_from(out.len() - 4).expect("an object is shorter than 4 GiB");
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

/// Writes the message of one object.
struct Encoder<'a> {
    schema: &'a Schema,
    out: Message,
}

impl Encoder<'_> {
    fn fields(&mut self, definition: &Definition, json: &mut Json<'_>) -> Result<(), EncodeError> {
        json.fields(|json, name| match definition.field(name) {
            // The envelope has the kind.
            Some(field) if field.number > 0 && json.peek() != b'n' => self.field(field, json),
            _ => json.value().map(drop),
        })
    }

    /// Writes a field. For each field of an embedded struct, the message of the struct is written again; decoders merge them.
    fn field(&mut self, field: &Field, json: &mut Json<'_>) -> Result<(), EncodeError> {
        if field.within.is_empty() {
            return self.value(field, json);
        }
        let open: Vec<_> = field.within.iter().map(|embedded| self.out.open(embedded.number)).collect();
        self.value(field, json)?;
        open.into_iter().rev().for_each(|message| self.out.close(message));
        Ok(())
    }

    fn value(&mut self, field: &Field, json: &mut Json<'_>) -> Result<(), EncodeError> {
        match &field.shape {
            Shape::List(item) if !field.message => json.items(|json| self.single(item, field.number, json)),
            Shape::Map(value) => json.fields(|json, key| {
                let entry = self.out.open(field.number);
                self.out.string(1, key);
                self.single(value, 2, json)?;
                self.out.close(entry);
                Ok(())
            }),
            _ => self.single(field, field.number, json),
        }
    }

    fn single(&mut self, field: &Field, number: u32, json: &mut Json<'_>) -> Result<(), EncodeError> {
        match &field.shape {
            Shape::String => self.out.string(number, &json.string()?),
            Shape::Bytes => {
                let (error, text) = (json.error(), json.string()?);
                self.out.bytes(number, &STANDARD.decode(&*text).map_err(|_| error)?);
            }
            Shape::Boolean => self.out.varint(number, u64::from(json.parse::<bool>()?)),
            // Negative numbers have ten bytes.
            Shape::Int32 | Shape::Int64 => self.out.varint(number, json.parse::<i64>()? as u64),
            Shape::Double => self.out.double(number, json.parse()?),
            Shape::Ref(index) => {
                let message = self.out.open(number);
                self.message(self.schema.at(*index), json)?;
                self.out.close(message);
            }
            Shape::Any => {
                let value = json.value()?;
                self.out.message(number, |raw| raw.string(1, value));
            }
            Shape::List(item) => {
                let message = self.out.open(number);
                json.items(|json| self.single(item, 1, json))?;
                self.out.close(message);
            }
            // Go has no maps in lists or maps.
            Shape::Map(_) => return Err(json.error()),
        }
        Ok(())
    }

    fn message(&mut self, definition: &Definition, json: &mut Json<'_>) -> Result<(), EncodeError> {
        if json.peek() == b'n' && definition.scalar != Some(Scalar::Any) {
            // An item or a value of a map that is null is empty.
            return json.value().map(drop);
        }
        let Some(scalar) = definition.scalar else { return self.fields(definition, json) };
        match scalar {
            Scalar::Any => self.out.string(1, json.value()?),
            Scalar::Quantity if json.peek() == b'"' => self.out.string(1, &json.string()?),
            Scalar::Quantity => self.out.string(1, json.value()?),
            Scalar::IntOrString if json.peek() == b'"' => {
                self.out.varint(1, 1);
                self.out.string(3, &json.string()?);
            }
            Scalar::IntOrString => self.out.varint(2, json.parse::<i64>()? as u64),
            Scalar::Time | Scalar::MicroTime => {
                let error = json.error();
                let time = time::parse(&json.string()?).ok_or(error)?;
                self.out.varint(1, time.as_second() as u64);
                if scalar == Scalar::MicroTime && time.subsec_nanosecond() != 0 {
                    self.out.varint(2, time.subsec_nanosecond() as u64);
                }
            }
            Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings => {
                self.schema_or(scalar, json)?
            }
        }
        Ok(())
    }

    /// Writes a type that is a schema of fields or something else.
    fn schema_or(&mut self, scalar: Scalar, json: &mut Json<'_>) -> Result<(), EncodeError> {
        let schema = self.schema.named(SCHEMA_OF_FIELDS).ok_or(json.error())?;
        match json.peek() {
            b'{' => {
                let is_boolean = scalar == Scalar::SchemaOrBoolean;
                if is_boolean {
                    self.out.varint(1, 1);
                }
                let message = self.out.open(if is_boolean { 2 } else { 1 });
                self.fields(schema, json)?;
                self.out.close(message);
                Ok(())
            }
            b'[' => json.items(|json| {
                if scalar == Scalar::SchemaOrStrings {
                    self.out.string(2, &json.string()?);
                    return Ok(());
                }
                let message = self.out.open(2);
                self.fields(schema, json)?;
                self.out.close(message);
                Ok(())
            }),
            _ => {
                self.out.varint(1, u64::from(json.parse::<bool>()?));
                Ok(())
            }
        }
    }
}
