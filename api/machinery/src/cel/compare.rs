//! Equality and order of values.

use super::collections::List;
use super::cost::Meter;
use super::types::Identity;
use super::{Outcome, Val, failed, no_overload};
use std::cmp::Ordering;
use std::collections::HashMap;

/// Values of different types are not equal, except for numbers.
pub(super) fn equal(a: &Val<'_>, b: &Val<'_>, meter: &Meter) -> Outcome<bool> {
    // Comparing an item takes far longer than a byte of text, so a strict budget charges a unit.
    meter.slow_steps(1)?;
    Ok(match (a, b) {
        (Val::Null, Val::Null) | (Val::Optional(None), Val::Optional(None)) => true,
        (Val::Optional(Some(a)), Val::Optional(Some(b))) => equal(a, b, meter)?,
        (Val::Type(a), Val::Type(b)) => a == b,
        (Val::Opaque(a), Val::Opaque(b)) => meter.bytes(a.bytes()).map(|()| a == b)?,
        (Val::List(a), Val::List(b)) => a.len() == b.len() && equal_items(a, b, meter)?,
        (Val::Map(a), Val::Map(b)) if a.len() == b.len() => {
            for entry in a.iter(meter) {
                // The search for a key takes far longer than the comparison of two scalars.
                meter.units(1)?;
                let (key, value) = entry?;
                if !b.get(&key, meter)?.map_or(Ok(false), |other| equal(&value, &other, meter))? {
                    return Ok(false);
                }
            }
            true
        }
        _ => partial_order(a, b, meter)? == Some(Ordering::Equal),
    })
}

/// Compares lists of the same length. The order does not matter if the first one is a set or a map.
fn equal_items(a: &List<'_>, b: &List<'_>, meter: &Meter) -> Outcome<bool> {
    let mut positions = positions(a, meter)?;
    for (index, item) in b.iter(meter).enumerate() {
        let item = item?;
        let index = match a.identity() {
            Identity::Position => Some(index),
            other => positions.remove(&identify(&item, other, meter)?),
        };
        if !index.map_or(Ok(false), |index| equal(&a.at(index, meter)?, &item, meter))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The positions of the items of a set or map list by their identities; empty for other lists.
pub(super) fn positions(list: &List<'_>, meter: &Meter) -> Outcome<HashMap<String, usize>> {
    if *list.identity() == Identity::Position {
        return Ok(HashMap::new());
    }
    list.iter(meter).enumerate().map(|(index, item)| Ok((identify(&item?, list.identity(), meter)?, index))).collect()
}

pub(super) fn identify(item: &Val<'_>, identity: &Identity, meter: &Meter) -> Outcome<String> {
    let (Val::Map(fields), Identity::Keys(keys)) = (item, identity) else { return Ok(item.encode(meter)?.to_string()) };
    let key = |name: &String| fields.get(&Val::Str(name), meter)?.unwrap_or(Val::Null).encode(meter);
    Ok(keys.iter().map(key).collect::<Outcome<serde_json::Value>>()?.to_string())
}

pub(super) fn order(a: &Val<'_>, b: &Val<'_>, meter: &Meter) -> Outcome<Ordering> {
    let is_nan = |value: &Val<'_>| matches!(value, Val::Double(number) if number.is_nan());
    partial_order(a, b, meter)?
        .ok_or_else(|| if is_nan(a) || is_nan(b) { failed("NaN values cannot be ordered") } else { no_overload() })
}

fn partial_order(a: &Val<'_>, b: &Val<'_>, meter: &Meter) -> Outcome<Option<Ordering>> {
    if let (Some(x), Some(y)) = (content(a), content(b)) {
        meter.bytes(x.len().min(y.len()))?;
    }
    Ok(unmetered_order(a, b))
}

fn unmetered_order(a: &Val<'_>, b: &Val<'_>) -> Option<Ordering> {
    match (a, b) {
        (Val::Bool(a), Val::Bool(b)) => Some(a.cmp(b)),
        (Val::Duration(a), Val::Duration(b)) => Some(a.cmp(b)),
        (Val::Timestamp(a), Val::Timestamp(b)) => Some(a.cmp(b)),
        (Val::Bytes(a), Val::Bytes(b)) => Some(a.cmp(b)),
        (Val::Int(_) | Val::Uint(_), Val::Int(_) | Val::Uint(_)) => Some(a.key().cmp(&b.key())),
        (Val::Double(_), _) | (_, Val::Double(_)) => float(a)?.partial_cmp(&float(b)?),
        _ => Some(a.as_str()?.cmp(b.as_str()?)),
    }
}

/// The second values of the pairs, in the order of the first ones.
pub(super) fn sorted<'a>(mut pairs: Vec<(Val<'a>, Val<'a>)>, meter: &Meter) -> Outcome<Val<'a>> {
    for (key, _) in &pairs {
        if key.type_name() != pairs[0].0.type_name() {
            return Err(failed("list elements must have the same type"));
        }
        order(key, key, meter)?;
        meter.units(pairs.len().ilog2() as usize)?;
    }
    pairs.sort_by(|a, b| unmetered_order(&a.0, &b.0).unwrap_or(Ordering::Equal));
    Ok(Val::list(pairs.into_iter().map(|(_, value)| value).collect()))
}

pub(super) fn float(value: &Val<'_>) -> Option<f64> {
    match value {
        Val::Int(number) => Some(*number as f64),
        Val::Uint(number) => Some(*number as f64),
        Val::Double(number) => Some(*number),
        _ => None,
    }
}

/// The bytes of a string or of bytes.
pub(super) fn content<'v>(value: &'v Val<'_>) -> Option<&'v [u8]> {
    if let Val::Bytes(bytes) = value { Some(bytes) } else { value.as_str().map(str::as_bytes) }
}
