//! `format`, which inserts values into a string.

use super::convert::{DOUBLE_TEXT_STEPS, text, with_go_exponent};
use super::{Args, Table};
use crate::cel::collections::Key;
use crate::cel::compare::{content, float};
use crate::cel::cost::Meter;
use crate::cel::{EvalError, Outcome, Val, failed};
use crate::gotext::quote;

pub(super) const TABLE: Table = &[("string.format([dyn]) string", format)];

fn format<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (mut rest, values) = (a.str(0)?, a.items(1)?);
    let (mut out, mut next) = (String::new(), 0);
    while let Some((plain, clause)) = rest.split_once('%') {
        out.push_str(plain);
        let invalid = || failed("could not parse formatting clause");
        let (at, verb) = clause.char_indices().find(|(_, one)| !matches!(one, '.' | '0'..='9')).ok_or_else(invalid)?;
        let precision = match &clause[..at] {
            "" => 6,
            digits => digits.strip_prefix('.').and_then(|digits| digits.parse::<u8>().ok()).ok_or_else(invalid)?,
        };
        rest = &clause[at + verb.len_utf8()..];
        if verb == '%' {
            out.push('%');
            continue;
        }
        let value = values.get(next).ok_or_else(|| failed(format!("index {next} out of range")))?;
        let formatted = clause_text(verb, precision.into(), value, a.meter)?;
        // The exact digits of a double need arithmetic with long numbers.
        if matches!(verb, 'e' | 'f') {
            a.meter.slow_steps(DOUBLE_TEXT_STEPS)?;
            a.meter.units(formatted.len())?;
        } else {
            a.meter.bytes(formatted.len())?;
        }
        out.push_str(&formatted);
        next += 1;
    }
    Ok(Val::string(out + rest))
}

fn clause_text(verb: char, precision: usize, value: &Val<'_>, meter: &Meter) -> Outcome<String> {
    let sign = |number: i128| if number < 0 { "-" } else { "" };
    Ok(match (verb, value.key(), float(value), content(value)) {
        ('s', ..) => shown(value, false, meter)?,
        ('X', ..) => clause_text('x', precision, value, meter)?.to_ascii_uppercase(),
        ('d', Some(Key::Number(number)), ..) => number.to_string(),
        ('b', Some(Key::Bool(flag)), ..) => u8::from(flag).to_string(),
        ('b', Some(Key::Number(number)), ..) => format!("{}{:b}", sign(number), number.unsigned_abs()),
        ('o', Some(Key::Number(number)), ..) => format!("{}{:o}", sign(number), number.unsigned_abs()),
        ('x', Some(Key::Number(number)), ..) => format!("{}{:x}", sign(number), number.unsigned_abs()),
        ('x', _, _, Some(bytes)) => bytes
            .iter()
            .flat_map(|byte| [byte >> 4, byte & 15])
            .filter_map(|digit| char::from_digit(digit.into(), 16))
            .collect(),
        ('f', _, Some(number), _) => format!("{number:.precision$}"),
        ('e', _, Some(number), _) => with_go_exponent(format!("{number:.precision$e}")),
        _ => return Err(unsupported(verb, value)),
    })
}

/// The text for `%s`. Values within a list or map are written as in an expression.
fn shown(value: &Val<'_>, is_nested: bool, meter: &Meter) -> Outcome<String> {
    meter.units(1)?;
    if is_nested && let Some(quoted) = content(value) {
        meter.slow_steps(quoted.len())?;
    }
    let nested = |value: Val<'_>| -> Outcome<String> {
        let part = shown(&value, true, meter)?;
        // Each further level of nesting copies the text again.
        if is_nested {
            meter.bytes(part.len())?;
        }
        Ok(part)
    };
    Ok(match value {
        Val::List(list) => {
            format!("[{}]", list.iter(meter).map(|item| nested(item?)).collect::<Outcome<Vec<_>>>()?.join(", "))
        }
        Val::Map(map) => {
            let entries =
                map.iter(meter).map(|entry| entry.and_then(|(key, value)| Ok([nested(key)?, nested(value)?])));
            let mut entries = entries.collect::<Outcome<Vec<_>>>()?;
            entries.sort();
            format!("{{{}}}", entries.iter().map(|entry| entry.join(":")).collect::<Vec<_>>().join(", "))
        }
        Val::Str(_) | Val::String(_) if is_nested => quote(&text(value, meter)?),
        Val::Bytes(_) if is_nested => format!("b{}", quote(&text(value, meter)?)),
        Val::Duration(_) if is_nested => format!("duration({})", quote(&text(value, meter)?)),
        Val::Timestamp(_) if is_nested => format!("timestamp({})", quote(&text(value, meter)?)),
        _ => text(value, meter)?,
    })
}

fn unsupported(verb: char, value: &Val<'_>) -> EvalError {
    let rule = match verb {
        'd' => "decimal clause can only be used on integers",
        'o' => "octal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'x' => "only integers, byte buffers, and strings can be formatted as hex",
        _ => return failed(format!("could not parse formatting clause: unrecognized formatting clause \"{verb}\"")),
    };
    failed(format!("error during formatting: {rule}, was given {}", value.type_name()))
}
