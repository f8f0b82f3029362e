//! The keywords of OpenAPI that restrict values.

use super::normalize::WHOLE_MAX;
use super::pattern::{Pattern, Patterns};
use super::{At, Node, format, texts};
use crate::field::{Error, ErrorKind};
use crate::formats::Cost;
use crate::gotext::quote;
use crate::value::{items_at, str_or_empty};
use serde_json::{Number, Value};
use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Relative error up to which a quotient of doubles counts as whole.
const MULTIPLE_TOLERANCE: f64 = 1e-9;
/// Limit of the format `float`. Numbers up to half a step above the greatest `f32` are rounded to it.
/// kube-apiserver 1.36 checks the ranges of numeric formats; 1.34 does not.
const FLOAT_MAX: f64 = f32::MAX as f64 + (1_u128 << 103) as f64;

#[derive(Debug)]
pub(super) enum Constraint {
    AllOf(Vec<Node>),
    AnyOf(Vec<Node>),
    OneOf(Vec<Node>),
    Not(Box<Node>),
    MaxLength(usize),
    MinLength(usize),
    /// With the allowed lengths. Other strings are not searched: a long one could take minutes.
    Pattern(Arc<Pattern>, RangeInclusive<u64>),
    Format(String, format::Check, Cost),
    Int32,
    Float,
    MultipleOf(f64),
    Minimum {
        limit: f64,
        is_exclusive: bool,
    },
    Maximum {
        limit: f64,
        is_exclusive: bool,
    },
    MinItems(usize),
    MaxItems(usize),
    Enum(Vec<Value>),
    MinProperties(usize),
    MaxProperties(usize),
    /// kube-apiserver accepts negative limits in a schema. No value of the type satisfies them.
    NegativeMaxLength,
    NegativeMaxItems,
    NegativeMaxProperties,
    /// `additionalProperties: false`
    NoProperties,
    Required(Box<str>),
}

impl Constraint {
    /// The constraints of a node.
    pub(super) fn all(schema: &Value, patterns: &mut Patterns) -> Vec<Self> {
        let mut all = Vec::new();
        let nodes = |list: &Value, patterns: &mut Patterns| {
            items_at(list, &[]).iter().map(|one| Node::compile(one, false, patterns)).collect()
        };
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            let count = value.as_u64().and_then(|count| usize::try_from(count).ok());
            let (number, text) = (value.as_f64(), str_or_empty(value, &[]));
            let is_negative = number.is_some_and(|number| number < 0.0);
            all.extend(match keyword.as_str() {
                "allOf" => Some(Self::AllOf(nodes(value, patterns))),
                "anyOf" => Some(Self::AnyOf(nodes(value, patterns))),
                "oneOf" => Some(Self::OneOf(nodes(value, patterns))),
                "not" => Some(Self::Not(Box::new(Node::compile(value, false, patterns)))),
                "maxLength" if is_negative => Some(Self::NegativeMaxLength),
                "maxItems" if is_negative => Some(Self::NegativeMaxItems),
                "maxProperties" if is_negative => Some(Self::NegativeMaxProperties),
                "maxLength" => count.map(Self::MaxLength),
                "minLength" => count.map(Self::MinLength),
                "pattern" => {
                    let [min, max] = ["minLength", "maxLength"].map(|limit| schema[limit].as_u64());
                    Some(Self::Pattern(patterns.get(text), min.unwrap_or(0)..=max.unwrap_or(u64::MAX)))
                }
                "format" if text == "int32" && schema["type"] == "integer" => Some(Self::Int32),
                "format" if text == "float" && schema["type"] == "number" => Some(Self::Float),
                "format" => format::check_of(text).map(|(check, cost)| Self::Format(text.to_owned(), check, cost)),
                "multipleOf" => number.map(Self::MultipleOf),
                "minimum" => {
                    number.map(|limit| Self::Minimum { limit, is_exclusive: schema["exclusiveMinimum"] == true })
                }
                "maximum" => {
                    number.map(|limit| Self::Maximum { limit, is_exclusive: schema["exclusiveMaximum"] == true })
                }
                "minItems" => count.map(Self::MinItems),
                "maxItems" => count.map(Self::MaxItems),
                "enum" => value.as_array().cloned().map(Self::Enum),
                "minProperties" => count.map(Self::MinProperties),
                "maxProperties" => count.map(Self::MaxProperties),
                "additionalProperties" => (*value == false).then_some(Self::NoProperties),
                _ => None,
            });
        }
        all.extend(texts(schema, "required").map(|name| Self::Required(name.into())));
        all
    }

    /// The error of a value that violates a constraint without nested schemas. Most constraints apply to one type only.
    pub(super) fn check(&self, at: &At<'_>, value: &Value) -> Option<Error> {
        let path = || at.dotted_path();
        let invalid =
            |shown: Value, text: String| Error::invalid(&path(), shown, format!("{} in body {text}", at.dotted()));
        let too_many = |count: usize| Error::new(ErrorKind::TooMany, &path(), Some(count.into()), "has too many items");
        Some(match (self, value) {
            (Self::NegativeMaxLength, Value::String(_)) => {
                Error::new(ErrorKind::TooLong, &path(), None, "value is too long")
            }
            (Self::NegativeMaxItems, Value::Array(items)) => too_many(items.len()),
            (Self::NegativeMaxProperties, Value::Object(fields)) => too_many(fields.len()),
            (Self::MaxLength(max), Value::String(text)) if text.chars().count() > *max => {
                Error::too_long(&path(), *max)
            }
            (Self::MinLength(min), Value::String(text)) if text.chars().count() < *min => {
                invalid(value.clone(), format!("should be at least {min} chars long"))
            }
            (Self::Pattern(pattern, lengths), Value::String(text))
                if lengths.contains(&(text.chars().count() as u64))
                    && !pattern.regex().is_ok_and(|compiled| compiled.regex.is_match(text)) =>
            {
                invalid(value.clone(), format!("should match '{}'", pattern.text))
            }
            (Self::Format(name, check, _), Value::String(text)) if !check(text) => wrong_type(at, name, text),
            (Self::MinItems(min), Value::Array(items)) if items.len() < *min => {
                invalid(items.len().into(), format!("should have at least {min} items"))
            }
            (Self::MaxItems(max), Value::Array(items)) if items.len() > *max => {
                Error::too_many(&path(), items.len(), *max)
            }
            (Self::MinProperties(min), Value::Object(fields)) if fields.len() < *min => {
                invalid(fields.len().into(), format!("should have at least {min} properties"))
            }
            (Self::MaxProperties(max), Value::Object(fields)) if fields.len() > *max => {
                Error::too_many(&path(), fields.len(), *max)
            }
            (Self::NoProperties, Value::Object(fields)) => {
                let name = fields.keys().next()?;
                Error::invalid(
                    &path(),
                    name.as_str(),
                    format!("{}.{name} in body is a forbidden property", at.dotted()),
                )
            }
            (Self::Required(name), Value::Object(fields)) if !fields.contains_key(&**name) => {
                Error::required(&At::Field(at, name).dotted_path(), "")
            }
            // In kube-apiserver, null does not even match a null in the list.
            (Self::Enum(values), _)
                if value.is_null()
                    || !values.iter().any(|one| one == value || one.is_f64() && one.as_f64() == value.as_f64()) =>
            {
                let texts: Vec<String> =
                    values.iter().map(|one| one.as_str().map_or_else(|| one.to_string(), String::from)).collect();
                Error::not_supported(&path(), value.clone(), &texts.iter().map(String::as_str).collect::<Vec<_>>())
            }
            (Self::Int32, Value::Number(number)) if i32::try_from(number.as_i64()?).is_err() => {
                out_of_range(at, "integer", "int32")
            }
            (Self::Float, Value::Number(number)) if number.as_f64()?.abs() > FLOAT_MAX => {
                out_of_range(at, "number", "float")
            }
            (Self::MultipleOf(factor), Value::Number(_)) if *factor <= 0.0 => {
                let text = format!("factor MultipleOf declared for {} must be positive: {factor}", at.dotted());
                Error::invalid(&path(), Value::from(*factor), text)
            }
            (_, Value::Number(number)) => invalid(value.clone(), self.check_number(number)?),
            _ => return None,
        })
    }

    /// The message for a number that violates a bound or `multipleOf`.
    ///
    /// kube-apiserver checks `1` against the whole part of a limit, and `1.0` against the limit itself. Both are integers after
    /// pruning, so either check suffices if the limit has a fraction.
    fn check_number(&self, number: &Number) -> Option<String> {
        let (relation, limit) = match *self {
            Self::Minimum { limit, is_exclusive: true } => ("greater than", limit),
            Self::Minimum { limit, .. } => ("greater than or equal to", limit),
            Self::Maximum { limit, is_exclusive: true } => ("less than", limit),
            Self::Maximum { limit, .. } => ("less than or equal to", limit),
            Self::MultipleOf(factor) => ("a multiple of", factor),
            _ => return None,
        };
        let (integer, double, whole) = (number.as_i64().map(i128::from), number.as_f64()?, limit as i128);
        let (fits_as_integer, fits_as_double) = match *self {
            Self::Minimum { is_exclusive, .. } | Self::Maximum { is_exclusive, .. } => {
                let inside = if matches!(self, Self::Minimum { .. }) { Ordering::Greater } else { Ordering::Less };
                let fits = |order: Ordering| order == inside || order.is_eq() && !is_exclusive;
                (integer.is_some_and(|integer| fits(integer.cmp(&whole))), fits(double.partial_cmp(&limit)?))
            }
            _ => (integer.is_some_and(|integer| integer.checked_rem(whole) == Some(0)), is_whole(double / limit)),
        };
        let is_valid = fits_as_integer || fits_as_double && (integer.is_none() || limit.fract() != 0.0);
        (!is_valid).then(|| format!("should be {relation} {limit}"))
    }
}

fn is_whole(quotient: f64) -> bool {
    quotient.abs() < WHOLE_MAX && (quotient - quotient.round()).abs() <= quotient.round().abs() * MULTIPLE_TOLERANCE
}

fn out_of_range(at: &At<'_>, type_name: &str, format: &str) -> Error {
    let text = format!("Checked value must be of type {type_name} with format {format} in {}", at.dotted());
    Error::invalid(&At::Root.path(), "", text)
}

/// The error for a value of another type or format.
pub(super) fn wrong_type(at: &At<'_>, expected: &str, found: &str) -> Error {
    Error::type_invalid(
        &at.dotted_path(),
        found,
        format!("{} in body must be of type {expected}: {}", at.dotted(), quote(found)),
    )
}
