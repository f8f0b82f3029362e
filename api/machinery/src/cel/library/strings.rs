//! Functions of strings. Positions count characters, not bytes.

use super::{Args, Table};
use crate::cel::{Outcome, Val, failed};

pub(super) const TABLE: Table = &[
    ("string.contains(string) bool", |a| Ok(a.cheap_str(0)?.contains(a.cheap_str(1)?).into())),
    ("string.startsWith(string) bool", |a| Ok(a.uncharged_str(0)?.starts_with(a.cheap_str(1)?).into())),
    ("string.endsWith(string) bool", |a| Ok(a.uncharged_str(0)?.ends_with(a.cheap_str(1)?).into())),
    ("string.lowerAscii() string", |a| Ok(Val::string(a.cheap_str(0)?.to_ascii_lowercase()))),
    ("string.upperAscii() string", |a| Ok(Val::string(a.cheap_str(0)?.to_ascii_uppercase()))),
    ("string.trim() string", |a| Ok(Val::string(a.str(0)?.trim()))),
    ("string.charAt(int) string", |a| {
        let text = a.str(0)?;
        Ok(Val::string(text[offset(text, a.int(1)?)?..].chars().take(1).collect::<String>()))
    }),
    ("string.indexOf|lastIndexOf(string) int; string.indexOf|lastIndexOf(string, int) int", index_of),
    ("string.substring(int) string; string.substring(int, int) string", substring),
    ("string.replace(string, string) string; string.replace(string, string, int) string", replace),
    ("string.split(string) [string]; string.split(string, int) [string]", split),
    ("[string].join() string; [string].join(string) string", join),
    ("strings::quote(string) string", |a| Ok(Val::string(quote(a.str(0)?)))),
    ("jsonpatch::escapeKey(string) string", |a| Ok(Val::string(a.str(0)?.replace('~', "~0").replace('/', "~1")))),
];

/// An optional greatest number of results; a negative one is no limit.
pub(super) fn limit(a: &Args<'_, '_>, at: usize) -> usize {
    a.int_or(at, -1).try_into().unwrap_or(usize::MAX)
}

/// The offset in bytes of a character, or of the end.
fn offset(text: &str, index: i64) -> Outcome<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    index
        .try_into()
        .ok()
        .and_then(|index| offsets.nth(index))
        .ok_or_else(|| failed(format!("index out of range: {index}")))
}

fn index_of<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (text, part) = (a.str(0)?, a.str(1)?);
    let start = match a.int(2).ok() {
        Some(index) if part.is_empty() => return Ok(Val::Int(index)),
        Some(index) if index >= text.chars().count() as i64 => return Ok(Val::Int(-1)),
        index => index.map(|index| offset(text, index)).transpose()?,
    };
    let found = match (a.name(), start) {
        ("indexOf", None) => text.find(part),
        ("indexOf", Some(start)) => text[start..].find(part).map(|found| start + found),
        (_, None) => text.rfind(part),
        (_, Some(start)) => text[..text.floor_char_boundary(start + part.len())].rfind(part),
    };
    Ok(found.map_or(Val::Int(-1), |found| text[..found].chars().count().into()))
}

/// Unlike Go's `%q`, this keeps unprintable characters that have no short escape sequence.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(character) {
            Some(at) => quoted.extend(['\\', char::from(b"abfnrtv\\\""[at])]),
            None => quoted.push(character),
        }
    }
    quoted + "\""
}

fn substring<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let text = a.str(0)?;
    let (start, end) = (a.int(1)?, a.int_or(2, text.chars().count() as i64));
    if a.values.len() == 3 && start > end {
        return Err(failed(format!("invalid substring range. start: {start}, end: {end}")));
    }
    Ok(Val::string(&text[offset(text, start)?..offset(text, end)?]))
}

fn replace<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (text, old, new) = (a.str(0)?, a.str(1)?, a.uncharged_str(2)?);
    let count = text.matches(old).take(limit(a, 3)).count();
    a.meter.bytes(count.saturating_mul(new.len()))?;
    Ok(Val::string(text.replacen(old, new, count)))
}

fn split<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (text, count) = (a.str(0)?, limit(a, 2));
    match a.str(1)? {
        // Go splits only between characters; Rust also before the first and after the last one.
        "" => a.strings(&mut text.splitn(count.saturating_add(1), "").skip(1).filter(|part| !part.is_empty())),
        separator => a.strings(&mut text.splitn(count, separator)),
    }
}

fn join<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let (items, separator) = (a.items(0)?, a.values.get(1).and_then(Val::as_str).unwrap_or(""));
    let parts: Vec<&str> = items
        .iter()
        .map(|item| item.as_str().ok_or_else(|| failed(format!("join: invalid input: {}", item.shown_key()))))
        .collect::<Outcome<_>>()?;
    parts.iter().try_for_each(|part| a.meter.bytes(part.len() + separator.len()))?;
    Ok(Val::string(parts.join(separator)))
}
