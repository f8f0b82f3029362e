//! The types of YAML scalars, as go-yaml 2 resolves them for kube-apiserver. Its rules differ from both YAML 1.1 and 1.2.

use std::borrow::Cow;

use base64::Engine;
use granit_parser::Tag;
use serde_json::{Number, Value};

use super::{invalid, shortened};
use crate::codec::DecodeError;
use crate::formats::GO_BASE64;

/// The prefix that `!!` stands for in a tag.
const STANDARD_TAG_PREFIX: &str = "tag:yaml.org,2002:";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Scalar<'a> {
    Null,
    Bool(bool),
    Integer(Number),
    Float(f64),
    Text(Cow<'a, str>),
    /// `<<`. As a key, it inserts the fields of other maps. As a value, it is a text.
    Merge,
}

impl<'a> Scalar<'a> {
    /// Resolves a scalar without quotes and without a tag.
    pub(super) fn plain(text: Cow<'a, str>) -> Self {
        match &*text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Self::Bool(true),
            "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Self::Bool(false),
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            "<<" => Self::Merge,
            other => number(other).unwrap_or(Self::Text(text)),
        }
    }

    /// Resolves a scalar with a tag such as `!!int`. With an unknown tag, it is a text.
    pub(super) fn tagged(text: Cow<'a, str>, tag: &Tag) -> Result<Self, DecodeError> {
        match tag.suffix_in_namespace(STANDARD_TAG_PREFIX).as_deref() {
            Some("binary") => {
                let bytes = GO_BASE64.decode(text.replace(['\r', '\n'], ""));
                let bytes = bytes.map_err(|_| invalid("!!binary value contains invalid base64 data"))?;
                Ok(Self::Text(String::from_utf8_lossy(&bytes).into_owned().into()))
            }
            Some("merge") if text == "<<" => Ok(Self::Merge),
            Some(wanted @ ("null" | "bool" | "int" | "float")) => match Self::plain(text.clone()) {
                Self::Integer(number) if wanted == "float" => Ok(Self::Float(number.as_f64().expect("an integer"))),
                found if found.tag() == wanted => Ok(found),
                found => {
                    Err(invalid(format!("cannot decode !!{} `{}` as a !!{wanted}", found.tag(), shortened(&text))))
                }
            },
            _ => Ok(Self::Text(text)),
        }
    }

    /// Converts the scalar to JSON. A whole float becomes an integer, because kube-apiserver converts YAML to JSON text first.
    pub(super) fn into_value(self) -> Result<Value, DecodeError> {
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => flag.into(),
            Self::Integer(number) => number.into(),
            Self::Float(float) if !float.is_finite() => return Err(invalid(format!("unsupported value: {float}"))),
            Self::Float(float) if float.fract() != 0.0 || float.abs() > i64::MAX as f64 => float.into(),
            Self::Float(float) => float.to_string().parse::<i64>().map_or_else(|_| float.into(), Value::from),
            Self::Text(text) => compact(text).into(),
            Self::Merge => "<<".into(),
        })
    }

    /// Converts a key to the name of a field in JSON.
    pub(super) fn into_name(self) -> Result<String, DecodeError> {
        Ok(match self {
            Self::Null => return Err(invalid("invalid map key: null")),
            Self::Bool(flag) => flag.to_string(),
            Self::Integer(number) => number.to_string(),
            Self::Float(float) => float_name(float as f32),
            Self::Text(text) => compact(text),
            Self::Merge => "<<".into(),
        })
    }

    fn tag(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "bool",
            Self::Integer(_) => "int",
            Self::Float(_) => "float",
            Self::Text(_) | Self::Merge => "str",
        }
    }
}

/// Removes the spare capacity of a text, because limits count only its length. The parser reserves 262 bytes for a short text that spans
/// two lines.
fn compact(text: Cow<'_, str>) -> String {
    let mut text = text.into_owned();
    text.shrink_to_fit();
    text
}

/// Parses a number. After a leading point, `_` is allowed only between digits. In other numbers it is ignored everywhere.
fn number(text: &str) -> Option<Scalar<'static>> {
    let is_between_digits = |(at, _): (usize, &str)| {
        [at - 1, at + 1].iter().all(|at| text.as_bytes().get(*at).is_some_and(u8::is_ascii_digit))
    };
    match text.as_bytes().first()? {
        b'0'..=b'9' | b'+' | b'-' => {}
        b'.' if text.match_indices('_').all(is_between_digits) => {}
        _ => return None,
    }
    let text = text.replace('_', "");
    // The filter rejects an overflow as in the commit hash `12e34567`, and words such as `-inf`.
    let float = || text.parse().ok().filter(|float: &f64| float.is_finite());
    integer(&text).map(Scalar::Integer).or_else(|| float().map(Scalar::Float))
}

/// Parses an integer of up to 64 bits in Go's syntax, in which a leading zero means octal.
fn integer(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    if digits.starts_with(['+', '-']) {
        // go-yaml accepts a sign after this one prefix.
        return i64::from_str_radix(text.strip_prefix("0b")?, 2).ok().map(Number::from);
    }
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    match text.as_bytes()[0] {
        b'-' => 0_i64.checked_sub_unsigned(magnitude).map(Number::from),
        b'+' => i64::try_from(magnitude).ok().map(Number::from),
        _ => Some(magnitude.into()),
    }
}

/// Formats a key like Go's `strconv.FormatFloat(float, 'g', -1, 32)`, but with YAML's names for infinity and NaN.
fn float_name(float: f32) -> String {
    let scientific = format!("{float:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.replace("inf", ".inf").replace("NaN", ".nan");
    };
    match exponent.parse::<i32>().expect("Rust has formatted it") {
        -4..6 => float.to_string(),
        exponent => format!("{digits}e{exponent:+03}"),
    }
}
