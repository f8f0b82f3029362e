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

/// Translates to the syntax of the crate `regex`. In Go, `\d` and its like match only ASCII, classes have no set operations,
/// names of groups can repeat, and a brace that begins no repetition is an ordinary character.
fn translate(pattern: &str) -> String {
    let (mut out, mut rest) = (String::new(), pattern);
    while let Some(first) = rest.chars().next() {
        rest = if let Some(quoted) = rest.strip_prefix("\\Q") {
            let (quoted, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            out.push_str(&regex::escape(quoted));
            rest
        } else if let Some(named) = rest.strip_prefix("(?P<").or(rest.strip_prefix("(?<"))
            && let Some(rest) =
                named.trim_start_matches(|c: char| c == '_' || c.is_ascii_alphanumeric()).strip_prefix('>')
        {
            out.push('(');
            rest
        } else if first == '[' {
            class(rest, &mut out)
        } else {
            if first == '{' && !is_repetition(&rest[1..]) {
                out.push('\\');
            }
            atom(rest, &mut out)
        };
    }
    out
}

/// True if the text after a brace begins like `1}`, `1,}` or `1,2}`.
fn is_repetition(text: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let rest = text.trim_start_matches(is_digit);
    text.starts_with(is_digit) && rest.strip_prefix(',').unwrap_or(rest).trim_start_matches(is_digit).starts_with('}')
}

/// Translates the class at the beginning of the text, and returns the rest.
fn class<'t>(text: &'t str, out: &mut String) -> &'t str {
    let (start, mut rest) = text.split_at(if text.starts_with("[^") { 2 } else { 1 });
    out.push_str(start);
    while !rest.is_empty() {
        let name =
            rest.strip_prefix("[:").map(|name| name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase()));
        if let Some(after) = name.and_then(|after| after.strip_prefix(":]")) {
            out.push_str(&rest[..rest.len() - after.len()]);
            rest = after;
        } else {
            let is_class =
                rest.strip_prefix('\\').is_some_and(|name| name.starts_with(|c: char| "dDwWsSpP".contains(c)));
            rest = member(rest, out);
            // Any other dash is an ordinary character.
            if let Some(last) = rest.strip_prefix('-').filter(|last| !is_class && !last.starts_with(']')) {
                out.push('-');
                rest = member(last, out);
            }
        }
        if let Some(after) = rest.strip_prefix(']') {
            out.push(']');
            return after;
        }
    }
    rest
}

/// As [`atom`], within a class.
fn member<'t>(text: &'t str, out: &mut String) -> &'t str {
    if text.starts_with(['[', ']', '&', '~', '-']) {
        out.push('\\');
    }
    atom(text, out)
}

/// Translates the first character or escape sequence, and returns the rest.
fn atom<'t>(text: &'t str, out: &mut String) -> &'t str {
    let mut characters = text.chars();
    let letter = if characters.next() == Some('\\') { characters.next() } else { None };
    let mut rest = characters.as_str();
    match letter {
        Some('p' | 'P' | 'x') if rest.starts_with('{') => rest = rest.split_once('}').map_or("", |(_, rest)| rest),
        Some('p' | 'P') => rest = rest.get(1..).unwrap_or(rest),
        Some('x') => rest = rest.get(2..).unwrap_or(rest),
        _ => {}
    }
    out.push_str(letter.and_then(escape).unwrap_or(&text[..text.len() - rest.len()]));
    rest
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_have_the_meaning_that_they_have_in_go() {
        for (pattern, matching, other) in [
            (r"[\p{L}-_]+", "ä-_", "."),
            (r"[\pN-_]+", "1-_", "."),
            (r"[^\W-a]", "b", "a"),
            (r"[+--]+", "+,-", "."),
            (r"[a-c--/]+", "b.", "d"),
            (r"[a-z0-9-_]+", "a-_", "."),
            (r"[\x20-\x2f-a]+", "!a", "0"),
            (r"[[:digit:]-a]+", "1-a", "_"),
            (r"[]a&&b-]+", "]&-", "c"),
            (r"[[:]+", "[:", "a"),
            (r"a{1,x}b{2}c{1", "a{1,x}bbc{1", "abbc"),
            (r"(?P<n>a)|(?<n>b)", "b", "c"),
            (r"\Q[.\E.", "[.a", "[aa"),
        ] {
            let regex = compile(&format!("^(?:{pattern})$"), COMPILED_BYTES_MAX).expect(pattern);
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
        for pattern in ["[", "[]", "[a-", "[^", "\\", "[\\p{", "(?<=a)b>", "[b-a]"] {
            assert!(compile(pattern, COMPILED_BYTES_MAX).is_err(), "{pattern}");
        }
    }
}
