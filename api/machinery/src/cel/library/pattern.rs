//! Regular expressions, in the syntax of Go.

use super::{Args, Table};
use crate::cel::{Outcome, Val, failed};
use regex::{Regex, RegexBuilder};
use std::borrow::Cow;

/// Memory of a compiled expression. Larger ones are rejected.
pub(in crate::cel) const COMPILED_BYTES_MAX: usize = 2 << 20;
/// Memory that most expressions need at most. A compilation during an evaluation tries this cheaper limit first.
const USUAL_BYTES_MAX: usize = 16 << 10;
/// Memory of the states that a search caches. A search that needs more is slower.
const CACHE_BYTES_MAX: usize = 256 << 10;
/// Classes with thousands of characters in one expression; more are rejected. They are expanded before any other limit applies.
const LARGE_CLASSES_MAX: usize = 64;
const LARGE_CLASS_COST: usize = 5000;

pub(super) const TABLE: Table = &[
    ("string.matches(string) bool; matches(string, string) bool", |a| {
        Ok(regex(a)?.is_match(a.uncharged_str(0)?).into())
    }),
    ("string.find(string) string", |a| {
        Ok(Val::string(regex(a)?.find(a.uncharged_str(0)?).map_or("", |found| found.as_str())))
    }),
    ("string.findAll(string) [string]; string.findAll(string, int) [string]", |a| {
        let (regex, text) = (regex(a)?, a.uncharged_str(0)?);
        // Each search can read the rest of the text.
        let found = regex.find_iter(text).take(super::strings::limit(a, 2));
        let found = found.map(|found| a.meter.scan(text.len() - found.end()).map(|()| found.as_str()));
        a.strings(&mut found.collect::<Outcome<Vec<_>>>()?.into_iter())
    }),
];

/// The expression of a call. Also charges the search.
fn regex<'c>(a: &Args<'c, '_>) -> Outcome<Cow<'c, Regex>> {
    let (text, pattern) = (a.uncharged_str(0)?, a.uncharged_str(1)?);
    a.meter.bytes((text.len() + 1).saturating_mul(pattern.len() / 4 + 1))?;
    if let Some(constant) = &a.call.pattern {
        return Ok(Cow::Borrowed(constant));
    }
    for bytes_max in [USUAL_BYTES_MAX, COMPILED_BYTES_MAX] {
        a.meter.units(pattern.len() * 10 + large_classes(pattern) * LARGE_CLASS_COST + bytes_max / 100)?;
        match compile(pattern, bytes_max) {
            Ok(regex) => return Ok(Cow::Owned(regex)),
            Err(regex::Error::CompiledTooBig(_)) => {}
            Err(_) => return Err(failed(format!("error parsing regexp: `{pattern}`"))),
        }
    }
    Err(failed("error parsing regexp: expression too large"))
}

pub(in crate::cel) fn compile(pattern: &str, bytes_max: usize) -> Result<Regex, regex::Error> {
    if large_classes(pattern) > LARGE_CLASSES_MAX {
        return Err(regex::Error::CompiledTooBig(bytes_max));
    }
    RegexBuilder::new(&translate(pattern)).octal(true).size_limit(bytes_max).dfa_size_limit(CACHE_BYTES_MAX).build()
}

/// Counts Unicode classes and, if a flag can make the expression ignore case, ranges that reach beyond ASCII.
fn large_classes(pattern: &str) -> usize {
    let count = |marks: &[&str]| marks.iter().map(|mark| pattern.matches(*mark).count()).sum::<usize>();
    let has_flags = count(&["(?"]) > count(&["(?:", "(?P"]);
    let ranges = count(&[r"\x{", r"\u", r"\U", r"\D", r"\S", r"\W", "[:^"])
        + pattern.split('-').skip(1).filter(|rest| !rest.is_ascii()).count();
    count(&[r"\p", r"\P"]) + if has_flags { ranges } else { 0 }
}

/// Translates to the syntax of the crate `regex`. In Go, `\d` and its like match only ASCII, classes do not nest, and a brace
/// that begins no repetition is an ordinary character.
fn translate(pattern: &str) -> String {
    let (mut out, mut rest, mut in_class) = (String::new(), pattern, false);
    while let Some(first) = rest.chars().next() {
        let through = |end: char| rest.find(end).map_or(rest.len(), |at| at + 1);
        let (length, replacement): (usize, Option<Cow<'_, str>>) = match (first, rest.chars().nth(1)) {
            ('\\', Some('Q')) => {
                let quoted = rest[2..].split("\\E").next().unwrap_or("");
                ((quoted.len() + 4).min(rest.len()), Some(regex::escape(quoted).into()))
            }
            ('\\', Some('p' | 'P' | 'x')) if rest[2..].starts_with('{') => (through('}'), None),
            ('\\', Some('d' | 'w' | 's')) if in_class && rest[2..].starts_with('-') => {
                (3, rest.chars().nth(1).and_then(escape).map(|class| format!("{class}\\-").into()))
            }
            ('\\', Some(letter)) => (1 + letter.len_utf8(), escape(letter).map(Cow::from)),
            ('[', Some(':')) if in_class => (through(']'), None),
            ('[' | '&' | '~', _) if in_class => (1, Some(format!("\\{first}").into())),
            ('[', _) => {
                in_class = true;
                (["[^]", "[]"].iter().find(|start| rest.starts_with(**start)).map_or(1, |start| start.len()), None)
            }
            (']', _) => {
                in_class = false;
                (1, None)
            }
            ('{', next) if !next.is_some_and(|next| next.is_ascii_digit()) => (1, Some("\\{".into())),
            _ => (first.len_utf8(), None),
        };
        out.push_str(replacement.as_deref().unwrap_or(&rest[..length]));
        rest = &rest[length..];
    }
    out
}

fn escape(letter: char) -> Option<&'static str> {
    Some(match letter {
        'd' => "[0-9]",
        'D' => "[^0-9]",
        'w' => "[0-9A-Za-z_]",
        'W' => "[^0-9A-Za-z_]",
        's' => r"[\t\n\f\r ]",
        'S' => r"[^\t\n\f\r ]",
        'b' => r"(?-u:\b)",
        'B' => r"(?-u:\B)",
        '<' => "<",
        '>' => ">",
        _ => return None,
    })
}
