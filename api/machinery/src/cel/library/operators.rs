//! Operators, `size`, and optionals.

use super::{Args, Table, time};
use crate::cel::compare::{content, equal, identify, order, positions};
use crate::cel::types::Identity;
use crate::cel::{Outcome, Val, failed, no_overload};

pub(super) const TABLE: Table = &[
    ("_==_(T, T) bool", |a| Ok(equal(&a.values[0], &a.values[1], a.meter)?.into())),
    ("_!=_(T, T) bool", |a| Ok((!equal(&a.values[0], &a.values[1], a.meter)?).into())),
    ("_<_|_<=_|_>_|_>=_(Ord, Ord) bool", compare),
    ("_<_|_<=_|_>_|_>=_(int, double) bool; _<_|_<=_|_>_|_>=_(double, int) bool", compare),
    ("_<_|_<=_|_>_|_>=_(int, uint) bool; _<_|_<=_|_>_|_>=_(uint, int) bool", compare),
    ("_<_|_<=_|_>_|_>=_(uint, double) bool; _<_|_<=_|_>_|_>=_(double, uint) bool", compare),
    ("!_(bool) bool", |a| Ok((a.values[0].as_bool() == Some(false)).into())),
    ("-_(int) int", |a| arithmetic("_-_", &Val::Int(0), &a.values[0])),
    ("-_(double) double", |a| arithmetic("_*_", &Val::Double(-1.0), &a.values[0])),
    ("_+_|_-_|_*_|_/_|_%_(int, int) int; _+_|_-_|_*_|_/_|_%_(uint, uint) uint", calculate),
    ("_+_|_-_|_*_|_/_(double, double) double; _+_|_-_(duration, duration) duration", calculate),
    ("_+_|_-_(timestamp, duration) timestamp; _+_(duration, timestamp) timestamp", calculate),
    ("_-_(timestamp, timestamp) duration", calculate),
    ("_+_(string, string) string", |a| Ok(Val::string([a.cheap_str(0)?, a.cheap_str(1)?].concat()))),
    ("_+_(bytes, bytes) bytes", |a| {
        let parts: Vec<&[u8]> = a.values.iter().filter_map(content).collect();
        a.meter.bytes(parts.iter().map(|part| part.len()).sum())?;
        Ok(Val::Bytes(parts.concat().into()))
    }),
    ("_+_([T], [T]) [T]", concatenate),
    ("@in(T, [T]) bool", |a| Ok(super::lists::contains(a, &a.items(1)?, &a.values[0])?.into())),
    ("@in(T, {T}) bool", is_in_map),
    ("size(string) int; size(bytes) int; size([T]) int; size({T}) int", size),
    ("string.size() int; bytes.size() int; [T].size() int; {T}.size() int", size),
    ("optional::of(T) ?T", |a| Ok(Val::optional(Some(a.values[0].clone())))),
    ("optional::ofNonZeroValue(T) ?T", |a| Ok(Val::optional((!is_zero(&a.values[0])).then(|| a.values[0].clone())))),
    ("optional::none() ?T", |_| Ok(Val::Optional(None))),
    ("?T.hasValue() bool", |a| Ok(a.values[0].content()?.is_some().into())),
    ("?T.value() T", |a| a.values[0].content()?.ok_or_else(|| failed("optional.none() dereference"))),
    ("?T.or(?T) ?T", |a| Ok(Val::optional(a.values[0].content()?.or(a.values[1].content()?)))),
    ("?T.orValue(T) T", |a| Ok(a.values[0].content()?.unwrap_or_else(|| a.values[1].clone()))),
    ("optional::unwrap([?T]) [T]; [?T].unwrapOpt() [T]", |a| {
        a.items(0)?.iter().filter_map(|item| item.content().transpose()).collect::<Outcome<_>>().map(Val::list)
    }),
];

fn compare<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let order = order(&a.values[0], &a.values[1], a.meter)?;
    Ok(Val::Bool(match a.name() {
        "_<_" => order.is_lt(),
        "_<=_" => order.is_le(),
        "_>_" => order.is_gt(),
        _ => order.is_ge(),
    }))
}

fn is_in_map<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let Val::Map(map) = &a.values[1] else { return Err(no_overload()) };
    let Some(value) = map.select(&a.values[0], a.meter)? else { return Ok(Val::Bool(false)) };
    value.check_parsed(a.meter)?;
    Ok(Val::Bool(true))
}

fn calculate<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    arithmetic(a.name(), &a.values[0], &a.values[1])
}

pub(super) fn arithmetic<'a>(operator: &str, a: &Val<'_>, b: &Val<'_>) -> Outcome<Val<'a>> {
    let wide = |a: i128, b: i128| match operator {
        "_+_" => Ok(a + b),
        "_-_" => Ok(a - b),
        "_*_" => Ok(a.saturating_mul(b)),
        "_/_" => a.checked_div(b).ok_or_else(|| failed("division by zero")),
        _ => a.checked_rem(b).ok_or_else(|| failed("modulus by zero")),
    };
    let signed = |a: i128, b: i128| i64::try_from(wide(a, b)?).map_err(|_| failed("integer overflow"));
    match (a, b) {
        (&Val::Int(a), &Val::Int(b)) => signed(a.into(), b.into()).map(Val::Int),
        (&Val::Uint(a), &Val::Uint(b)) => {
            wide(a.into(), b.into())?.try_into().map(Val::Uint).map_err(|_| failed("unsigned integer overflow"))
        }
        (&Val::Double(a), &Val::Double(b)) => Ok(Val::Double(match operator {
            "_+_" => a + b,
            "_-_" => a - b,
            "_*_" => a * b,
            _ => a / b,
        })),
        (&Val::Duration(a), &Val::Duration(b)) => signed(a.into(), b.into()).map(Val::Duration),
        (&Val::Timestamp(a), &Val::Timestamp(b)) => signed(a.as_nanosecond(), b.as_nanosecond()).map(Val::Duration),
        (&Val::Timestamp(time), &Val::Duration(nanos)) | (&Val::Duration(nanos), &Val::Timestamp(time)) => {
            time::from_nanos(wide(time.as_nanosecond(), nanos.into())?)
        }
        _ => Err(no_overload()),
    }
}

/// Appends a list to another one. In a set or map list, an item replaces the one with the same identity.
fn concatenate<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let first = a.uncharged_list(0)?;
    let (mut items, mut positions) = (a.items(0)?, positions(first, a.meter)?);
    for item in a.items(1)? {
        let index = match first.identity() {
            Identity::Position => items.len(),
            other => *positions.entry(identify(&item, other, a.meter)?).or_insert(items.len()),
        };
        match items.get_mut(index) {
            Some(old) => *old = item,
            None => items.push(item),
        }
    }
    Ok(Val::list_with_identity(items, first.identity()))
}

fn size<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    Ok(Val::from(match &a.values[0] {
        Val::Bytes(bytes) => bytes.len(),
        Val::List(list) => list.len(),
        Val::Map(map) => map.len(),
        _ => {
            let text = a.uncharged_str(0)?;
            a.meter.scan(text.len())?;
            text.chars().count()
        }
    }))
}

fn is_zero(value: &Val<'_>) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) | Val::Double(0.0) | Val::Duration(0) => true,
        Val::Timestamp(at) => at.as_second() == time::SECONDS_MIN && at.subsec_nanosecond() == 0,
        Val::List(list) => list.len() == 0,
        Val::Map(map) => map.len() == 0,
        other => content(other).is_some_and(<[u8]>::is_empty),
    }
}
