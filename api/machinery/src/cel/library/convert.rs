//! Conversions between types.

use super::{Args, Opaque, Table, time};
use crate::cel::compare::float;
use crate::cel::cost::Meter;
use crate::cel::{EvalError, Outcome, Val, failed, no_overload};

/// The work of converting a double to text. Some values need slow arithmetic with big integers.
pub(super) const DOUBLE_TEXT_STEPS: usize = 100;
/// The same for a duration, a timestamp or an address.
const OTHER_TEXT_STEPS: usize = 10;

pub(super) const TABLE: Table = &[
    ("type(T) type", |a| Ok(Val::Type(a.values[0].type_name()))),
    ("dyn(T) dyn; bool(bool) bool; bytes(bytes) bytes; string(string) string", |a| Ok(a.values[0].clone())),
    ("duration(duration) duration; timestamp(timestamp) timestamp", |a| Ok(a.values[0].clone())),
    ("int(int) int; int(uint) int; int(double) int; int(string) int; int(timestamp) int; int(duration) int", |a| {
        whole(a)?.try_into().map(Val::Int).map_err(|_| failed("integer overflow"))
    }),
    ("uint(int) uint; uint(uint) uint; uint(double) uint; uint(string) uint", |a| {
        whole(a)?.try_into().map(Val::Uint).map_err(|_| failed("unsigned integer overflow"))
    }),
    ("double(int) double; double(uint) double; double(double) double", |a| {
        float(&a.values[0]).map(Val::Double).ok_or_else(no_overload)
    }),
    ("double(string) double", |a| a.str(0)?.parse().map(Val::Double).map_err(|_| unconvertible("double"))),
    ("bytes(string) bytes", |a| Ok(Val::Bytes(a.cheap_str(0)?.as_bytes().into()))),
    ("bool(string) bool", |a| match a.str(0)? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true.into()),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false.into()),
        _ => Err(unconvertible("bool")),
    }),
    (
        "string(int) string; string(uint) string; string(double) string; string(bool) string; string(bytes) string",
        string,
    ),
    ("string(timestamp) string; string(duration) string; string(IP) string; string(CIDR) string", string),
];

pub(super) fn unconvertible(to: &str) -> EvalError {
    failed(format!("type conversion error from 'string' to '{to}'"))
}

fn whole(a: &Args<'_, '_>) -> Outcome<i128> {
    Ok(match a.values[0] {
        Val::Int(number) | Val::Duration(number) => number.into(),
        Val::Uint(number) => number.into(),
        Val::Double(number) if number.is_nan() => i128::MAX,
        Val::Double(number) => number as i128,
        Val::Timestamp(time) => time.as_nanosecond().div_euclid(time::SECOND.into()),
        _ => a.str(0)?.parse().map_err(|_| unconvertible(a.name()))?,
    })
}

fn string<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    text(&a.values[0], a.meter).map(Val::string)
}

/// The text of a scalar.
pub(super) fn text(value: &Val<'_>, meter: &Meter) -> Outcome<String> {
    meter.bytes(crate::cel::compare::content(value).map_or(0, <[u8]>::len))?;
    match value {
        Val::Double(_) => meter.slow_steps(DOUBLE_TEXT_STEPS)?,
        Val::Duration(_) | Val::Timestamp(_) | Val::Opaque(_) => meter.slow_steps(OTHER_TEXT_STEPS)?,
        _ => {}
    }
    Ok(match value {
        Val::Null => "null".to_owned(),
        Val::Bool(_) | Val::Int(_) | Val::Uint(_) | Val::Str(_) | Val::String(_) => value.shown_key(),
        Val::Double(number) => shortest(*number),
        Val::Bytes(bytes) => {
            String::from_utf8(bytes.to_vec()).map_err(|_| failed("invalid UTF-8 in bytes, cannot convert to string"))?
        }
        Val::Duration(nanos) => time::format_duration(*nanos),
        Val::Timestamp(time) => time.to_string(),
        Val::Type(name) => (*name).to_owned(),
        Val::Opaque(value) => match &**value {
            Opaque::Ip(ip) => ip.to_string(),
            Opaque::Cidr(cidr) => cidr.to_string(),
            _ => return Err(no_overload()),
        },
        _ => return Err(no_overload()),
    })
}

/// Formats a number like Go's `%g`.
fn shortest(number: f64) -> String {
    match number {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ if number == 0.0 || (1e-4..1e6).contains(&number.abs()) => number.to_string(),
        _ => with_go_exponent(format!("{number:e}")),
    }
}

/// Writes the exponent of a number with a sign and at least two digits.
pub(super) fn with_go_exponent(number: String) -> String {
    match number.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) => format!("{digits}e{exponent:+03}"),
        _ => number,
    }
}
