//! Values at run time. Those from JSON refer to it, and their parts are converted when an expression selects them.

use super::collections::{List, Map};
use super::cost::{Budget, Meter};
use super::library::{Opaque, time};
use super::types::{DYN, ESCAPED, Type};
use super::{EvalError, Outcome, failed, no_overload};
use crate::formats::GO_BASE64;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;
use std::rc::Rc;

/// Cost of creating a JSON object, which allocates far more memory than other values.
const JSON_OBJECT_COST: usize = 20;

/// A value. Clones share the content.
#[derive(Clone, Debug)]
pub enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Str(&'a str),
    String(Rc<str>),
    Bytes(Rc<[u8]>),
    /// Nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Rc<Val<'a>>>),
    Type(&'static str),
    Opaque(Rc<Opaque>),
    /// An object whose fields the [`Host`](super::Host) computes.
    Variables,
    /// A string that cannot be parsed as the type of its format. It equals no value, and an expression that reads it fails.
    Unparsable(&'a String, &'a Type),
}

impl<'a> Val<'a> {
    /// JSON without a schema.
    pub fn json(value: &'a Value) -> Self {
        Self::typed(value, &DYN)
    }

    /// JSON whose keys can also be selected by escaped names, such as `a__dot__b`. kube-apiserver reads claims in this way.
    pub fn escaped(value: &'a Value) -> Self {
        Self::typed(value, &ESCAPED)
    }

    /// JSON with the type of its schema. If the JSON has another type than the schema, its own type is used.
    pub fn typed(value: &'a Value, of: &'a Type) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(flag) => Self::Bool(*flag),
            Value::Number(number) => match (of, number.as_i64(), number.as_f64().unwrap_or(f64::NAN)) {
                (Type::Double, _, number) => Self::Double(number),
                (_, Some(number), _) => Self::Int(number),
                (Type::Int, _, number) if number as i64 as f64 == number => Self::Int(number as i64),
                (_, _, number) => Self::Double(number),
            },
            Value::String(text) => match of {
                Type::Bytes => GO_BASE64
                    .decode(text)
                    .or_else(|_| GO_BASE64.decode(text.replace('-', "+").replace('_', "/").replace(['\r', '\n'], "")))
                    .ok()
                    .map(|bytes| Self::Bytes(bytes.into())),
                Type::Duration => crate::duration::parse_field(text).map(Self::Duration),
                Type::Timestamp => crate::time::parse_field(text).map(Self::Timestamp),
                _ => Some(Self::Str(text)),
            }
            .unwrap_or(Self::Unparsable(text, of)),
            Value::Array(items) => Self::List(List::Json(items, of)),
            Value::Object(fields) => Self::Map(Map::Json(fields, of)),
        }
    }

    /// As [`Self::typed`], and charges the parsing of a string with a format.
    pub(super) fn read(value: &'a Value, of: &'a Type, meter: &Meter) -> Outcome<Self> {
        if let (Value::String(text), Type::Bytes | Type::Duration | Type::Timestamp) = (value, of) {
            meter.bytes(text.len())?;
        }
        Ok(Self::typed(value, of))
    }

    /// Fails for [`Self::Unparsable`]. Charges the message, because a loop can ignore this error many times.
    pub(super) fn check_parsed(&self, meter: &Meter) -> Outcome<()> {
        let Self::Unparsable(text, of) = self else { return Ok(()) };
        meter.bytes(text.len())?;
        Err(failed(match of {
            Type::Duration => format!("Invalid duration {text}"),
            Type::Bytes => format!("Invalid byte formatted string {text}"),
            _ => format!("Invalid date-time formatted string {text}"),
        }))
    }

    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Rc::new))
    }

    pub fn string(text: impl AsRef<str>) -> Self {
        Self::String(text.as_ref().into())
    }

    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(flag) = self { Some(*flag) } else { None }
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::Str(text) => Some(text),
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// The value of an optional.
    pub(super) fn content(&self) -> Outcome<Option<Self>> {
        if let Self::Optional(value) = self { Ok(value.as_deref().cloned()) } else { Err(no_overload()) }
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Str(_) | Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => Type::Duration.name(),
            Self::Timestamp(_) => Type::Timestamp.name(),
            Self::List(_) => "list",
            Self::Map(_) | Self::Variables => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Unparsable(..) => "error",
            Self::Opaque(value) => value.type_name(),
        }
    }

    /// Levels of nesting that expressions have created.
    pub(super) fn depth(&self) -> usize {
        match self {
            Self::List(List::Built(_, depth) | List::Extended(_, depth))
            | Self::Map(Map::Built(_, depth) | Map::WithDefault(_, depth)) => *depth,
            Self::Optional(Some(value)) => 1 + value.depth(),
            _ => 0,
        }
    }

    /// Number of optionals that are nested directly in this one; 0 for other types.
    pub(super) fn inner_optionals(&self) -> usize {
        match self {
            Self::Optional(Some(inner)) if matches!(**inner, Self::Optional(_)) => 1 + inner.inner_optionals(),
            _ => 0,
        }
    }

    /// Converts the value to JSON. This has a cost, because a small value can refer to a large one many times.
    pub fn to_json(&self, budget: &Budget) -> Result<Value, EvalError> {
        budget.run(0, |meter| self.encode(meter))
    }

    pub(super) fn encode(&self, meter: &Meter) -> Outcome<Value> {
        meter.units(1)?;
        meter.bytes(self.as_str().map_or(0, str::len))?;
        Ok(match self {
            Self::Null | Self::Optional(None) => Value::Null,
            Self::Bool(flag) => (*flag).into(),
            Self::Int(number) => (*number).into(),
            Self::Uint(number) => (*number).into(),
            Self::Double(number) => (*number).into(),
            Self::Str(_) | Self::String(_) => self.as_str().into(),
            Self::Unparsable(text, _) => meter.bytes(text.len()).map(|()| text.as_str())?.into(),
            Self::Bytes(bytes) => meter.bytes(bytes.len()).map(|()| STANDARD.encode(bytes))?.into(),
            Self::Duration(nanos) => time::format_duration(*nanos).into(),
            Self::Timestamp(time) => time.to_string().into(),
            Self::Optional(Some(value)) => value.encode(meter)?,
            Self::List(list) => list.iter(meter).map(|item| item?.encode(meter)).collect::<Outcome<_>>()?,
            Self::Map(map) => {
                meter.units(JSON_OBJECT_COST)?;
                let mut fields = serde_json::Map::new();
                for entry in map.iter(meter) {
                    let (key, value) = entry?;
                    let Value::String(key) = key.encode(meter)? else { return Err(failed("map keys must be strings")) };
                    fields.insert(key, value.encode(meter)?);
                }
                fields.into()
            }
            Self::Type(_) | Self::Opaque(_) | Self::Variables => {
                return Err(failed(format!("type conversion error from '{}' to JSON", self.type_name())));
            }
        })
    }
}

impl From<bool> for Val<'_> {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl From<usize> for Val<'_> {
    fn from(count: usize) -> Self {
        Self::Int(count as i64)
    }
}

impl From<Opaque> for Val<'_> {
    fn from(value: Opaque) -> Self {
        Self::Opaque(Rc::new(value))
    }
}
