//! Regular expressions, in the syntax of Go.

mod shape;
mod syntax;

use super::{Args, Table};
use crate::cel::{EvalError, Outcome, Val, failed};
use regex_automata::meta::{BuildError, Regex};
use shape::Shape;
use std::borrow::Cow;
use syntax::{Translation, translate};

/// Limits for the memory of a compiled expression. They are tried in this order, each at its cost. Larger expressions are rejected.
const COMPILED_BYTES_MAX: [usize; 3] = [16 << 10, 256 << 10, 2 << 20];
/// Bytes of such a limit that cost one unit.
const COMPILED_UNIT_BYTES: usize = 50;
/// Memory of the states that a search caches. A search that needs more is slower.
const CACHE_BYTES_MAX: usize = 256 << 10;
/// Classes with thousands of characters in one expression; more are rejected. They are expanded before any other limit applies.
const LARGE_CLASSES_MAX: usize = 64;
const LARGE_CLASS_COST: usize = 5000;
/// A large class that ignores case, which adds the other cases of up to 3,000 letters.
const FOLDED_CLASS_COST: usize = 20_000;
/// A class such as `\w` that ignores case.
const FOLDED_ASCII_CLASS_COST: usize = 100;
/// Code points that are looked up for one unit of cost, to ignore case. All of Unicode takes about 9 ms.
const FOLDED_CHARACTERS_PER_UNIT: usize = 8;
/// States of a [`Shape`] that are compiled for one unit of cost.
const STATES_PER_UNIT: usize = 4;
/// Approximate number of ranges in a large class, and in the union of any number of them.
const LARGE_CLASS_RANGES: usize = 750;
const LARGE_UNION_RANGES: usize = 3000;
/// Maximum number of separate ranges that ASCII characters, `\xHH` and octal escapes can form; their code points are below 512.
const SMALL_UNION_RANGES: usize = 256;
/// Ranges of a class that a union passes over for one unit of cost.
const UNION_RANGES_PER_UNIT: usize = 8;
/// Bytes of a pattern whose items are copied to an outer group for one unit of cost.
const COPIED_BYTES_PER_UNIT: usize = 2;
/// Steps of the worst case that cost as much as a byte. Usual searches take far fewer steps, and rarely read beyond a match.
const SEARCH_STEPS_PER_BYTE: usize = 16;
const OVERRUN_STEPS_PER_BYTE: usize = 64;

pub(super) const TABLE: Table = &[
    ("string.matches(string) bool; matches(string, string) bool", |a| {
        Ok(pattern(a)?.regex.is_match(a.uncharged_str(0)?).into())
    }),
    ("string.find(string) string", |a| {
        let (pattern, text) = (pattern(a)?, a.uncharged_str(0)?);
        Ok(Val::string(pattern.regex.find(text).and_then(|found| text.get(found.range())).unwrap_or_default()))
    }),
    ("string.findAll(string) [string]; string.findAll(string, int) [string]", |a| {
        let (pattern, text) = (pattern(a)?, a.uncharged_str(0)?);
        let found = pattern.regex.find_iter(text).take(super::strings::limit(a, 2)).map(|found| {
            // Each search can read beyond its match, where the next one begins.
            let steps = pattern.shape.match_steps(text.len() - found.end());
            a.meter.bytes(a.meter.steps_as_bytes(steps, OVERRUN_STEPS_PER_BYTE))?;
            a.meter.units(1)?;
            Ok(Val::string(text.get(found.range()).unwrap_or_default()))
        });
        found.collect::<Outcome<Vec<_>>>().map(Val::list)
    }),
];

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub(crate) struct Compiled {
    pub(crate) regex: Regex,
    shape: Shape,
}

impl Compiled {
    /// Compiles a regular expression in the syntax of Go.
    pub(crate) fn new(pattern: &str, bytes_max: usize) -> Result<Self, regex::Error> {
        if large_classes(pattern) > LARGE_CLASSES_MAX {
            return Err(regex::Error::CompiledTooBig(bytes_max));
        }
        let translation = translate(pattern).map_err(|message| regex::Error::Syntax(message.to_owned()))?;
        let limits = Regex::config().nfa_size_limit(Some(bytes_max)).hybrid_cache_capacity(CACHE_BYTES_MAX);
        // No limit applies to a prefilter, and that of a pattern of 120 bytes can take 48 MiB.
        // A complete DFA would be built in advance, and that work is not charged.
        let built = Regex::builder().configure(limits.auto_prefilter(false).dfa(false)).build(&translation.text);
        Ok(Self { regex: built.map_err(|error| build_error(&error))?, shape: translation.shape })
    }

    /// Subtracts from `left` the part of the cost of [`Self::new`] that its memory limit does not bound. Returns `None` if too little
    /// is left.
    pub(crate) fn charge(pattern: &str, left: &mut usize) -> Option<()> {
        *left = left.checked_sub(parsing_cost(pattern))?;
        // This cost is known only after a translation, for which the first charge has paid.
        *left = left.checked_sub(expansion_cost(pattern))?;
        Some(())
    }

    /// The work of a search in a text of this length, as a number of bytes to read.
    pub(crate) fn search_bytes(&self, bytes: usize) -> usize {
        self.shape.search_steps(bytes) / SEARCH_STEPS_PER_BYTE
    }
}

fn build_error(error: &BuildError) -> regex::Error {
    match error.size_limit() {
        Some(bytes_max) => regex::Error::CompiledTooBig(bytes_max),
        None => regex::Error::Syntax(error.syntax_error().map_or_else(|| error.to_string(), ToString::to_string)),
    }
}

/// Limits the constant regular expressions that some programs together keep compiled, and with that the time and memory of their
/// compilation. Further ones are compiled by each evaluation, at its cost, and some of their errors are found only then.
#[derive(Debug)]
pub struct Allowance {
    patterns: usize,
    cost: usize,
    skipped: usize,
}

impl Allowance {
    pub fn new(patterns_max: usize, cost_max: usize) -> Self {
        Self { patterns: patterns_max, cost: cost_max, skipped: 0 }
    }

    /// An allowance of some milliseconds and megabytes, for the expressions of an object that any user can create.
    pub fn small() -> Self {
        Self::new(32, 100_000)
    }

    /// The number of regular expressions so far for which the allowance was too small.
    pub(crate) fn skipped(&self) -> usize {
        self.skipped
    }

    /// Returns `None` if the allowance is too small.
    pub(in crate::cel) fn compile(&mut self, pattern: &str) -> Outcome<Option<Compiled>> {
        if self.patterns > 0 {
            let compiled = compile(pattern, |cost| {
                self.cost = self.cost.checked_sub(cost).ok_or(EvalError::Budget)?;
                Ok(())
            });
            if !matches!(compiled, Err(EvalError::Budget)) {
                self.patterns -= 1;
                return compiled.map(Some);
            }
        }
        self.skipped += 1;
        translate(pattern).map(|_| None).map_err(failed)
    }
}

/// The expression of a call. Also charges the search: as cel-go does, or by its worst case if that is far more.
fn pattern<'c>(a: &Args<'c, '_>) -> Outcome<Cow<'c, Compiled>> {
    let (text, source) = (a.uncharged_str(0)?, a.uncharged_str(1)?);
    let pattern = match &a.call.pattern {
        Some(constant) => Cow::Borrowed(&**constant),
        None => Cow::Owned(compile(source, |cost| a.meter.units(cost))?),
    };
    let worst = a.meter.steps_as_bytes(pattern.shape.search_steps(text.len()), SEARCH_STEPS_PER_BYTE);
    a.meter.bytes((text.len() + 1).saturating_mul(source.len() / 4 + 1).max(worst))?;
    Ok(pattern)
}

/// Calls `charge` with the costs of each attempt, before it is made.
fn compile(pattern: &str, mut charge: impl FnMut(usize) -> Outcome<()>) -> Outcome<Compiled> {
    let parsing = parsing_cost(pattern);
    for bytes_max in COMPILED_BYTES_MAX {
        charge(parsing + bytes_max / COMPILED_UNIT_BYTES)?;
        // This cost is known only after a translation, for which the first charge has paid.
        charge(expansion_cost(pattern))?;
        match Compiled::new(pattern, bytes_max) {
            Ok(compiled) => return Ok(compiled),
            Err(regex::Error::CompiledTooBig(_)) => {}
            Err(_) => return Err(failed(format!("error parsing regexp: `{pattern}`"))),
        }
    }
    Err(failed("error parsing regexp: expression too large"))
}

fn parsing_cost(pattern: &str) -> usize {
    let classes = match has_flags(pattern) {
        true => large_classes(pattern) * FOLDED_CLASS_COST + ascii_classes(pattern) * FOLDED_ASCII_CLASS_COST,
        false => large_classes(pattern) * LARGE_CLASS_COST,
    };
    pattern.len() * 10 + classes + unions_cost(pattern)
}

/// The cost of looking up the other cases of the code points in ranges, of nested groups, and of compiling each copy in repetitions.
/// The memory limit does not bound the cost of copies, because equal alternatives share their states.
fn expansion_cost(pattern: &str) -> usize {
    let Ok(translation) = translate(pattern) else { return 0 };
    let Translation { shape, folded_characters, wide_members, .. } = &translation;
    // Each copy of a class passes over all its ranges beyond ASCII, even if they share their states.
    let copies = (shape.states / STATES_PER_UNIT).saturating_add(shape.copies.saturating_mul(*wide_members));
    nesting_cost(pattern, &translation)
        .saturating_add(copies)
        .saturating_add(folded_characters / FOLDED_CHARACTERS_PER_UNIT)
}

/// The cost of groups within groups. At each level, the crate `regex` copies the items of the inner group and joins its classes again.
fn nesting_cost(pattern: &str, translation: &Translation) -> usize {
    let small_unions = unions(pattern) * translation.members.min(SMALL_UNION_RANGES) / UNION_RANGES_PER_UNIT;
    let level = (pattern.len() / COPIED_BYTES_PER_UNIT + small_unions).saturating_add(unions_cost(pattern));
    level.saturating_mul(translation.depth.saturating_sub(1))
}

/// The cost of joining classes, as in `[\pL\d]` or `\pL|\d`. The crate `regex` sorts all ranges again for each class that it adds.
/// Only characters beyond ASCII can form many ranges.
fn unions_cost(pattern: &str) -> usize {
    let characters = pattern.chars().filter(|character| !character.is_ascii()).count() + count(pattern, &[r"\x{"]);
    let ranges = characters + (large_classes(pattern) * LARGE_CLASS_RANGES).min(LARGE_UNION_RANGES);
    unions(pattern).saturating_mul(ranges) / UNION_RANGES_PER_UNIT
}

/// The maximum number of times that two classes are joined at one level of groups.
fn unions(pattern: &str) -> usize {
    let classes = ascii_classes(pattern) + count(pattern, &[r"\p", r"\P"]);
    // If case is ignored, the characters between two classes are a further class.
    count(pattern, &["|"]) + classes * if has_flags(pattern) { 2 } else { 1 }
}

/// Counts Unicode classes and, if a flag can make the expression ignore case, ranges that reach beyond ASCII.
fn large_classes(pattern: &str) -> usize {
    let ranges = count(pattern, &[r"\x{"]) + pattern.split('-').skip(1).filter(|rest| !rest.is_ascii()).count();
    count(pattern, &[r"\p", r"\P"]) + if has_flags(pattern) { ranges } else { 0 }
}

fn ascii_classes(pattern: &str) -> usize {
    count(pattern, &["[:", r"\d", r"\D", r"\s", r"\S", r"\w", r"\W"])
}

fn has_flags(pattern: &str) -> bool {
    count(pattern, &["(?"]) > count(pattern, &["(?:", "(?P"])
}

fn count(pattern: &str, marks: &[&str]) -> usize {
    marks.iter().map(|mark| pattern.matches(*mark).count()).sum()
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
            (r"(?i)[a-c\dx-]+", "aB1X-", "d"),
            (r"(?i)[^\W_k]+", "aB1", "K"),
            (r"(?i)[\d^a]+", "1^A", "b"),
            (r"(?i)[:alpha:]+", ":AL", "b"),
            (r"(?i)[][:digit:]a]+", "]1A", "b"),
            (r"(?i)[\p{Greek}-ä]+", "Ωω-Ä", "a"),
        ] {
            let regex = compile(&format!("^(?:{pattern})$"), |_| Ok(())).expect(pattern).regex;
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
        for pattern in ["[", "[]", "[a-", "[^", "\\", "[\\p{", "(?<=a)b>", "[b-a]"] {
            assert!(compile(pattern, |_| Ok(())).is_err(), "{pattern}");
        }
    }

    #[test]
    fn patterns_that_go_rejects_are_invalid() {
        let is_valid = |pattern| compile(pattern, |_| Ok(())).is_ok();
        for pattern in ["a{1000}", "a{2,1000}?", "(a{10}|b{100,}){10}", "((a{100}){0}){100}", "(a{1000})*", "(?i-s:a)"]
        {
            assert!(is_valid(pattern), "{pattern}");
        }
        let counts =
            ["a{1001}", "a{1,1001}", "a{1001,}", "(a{11}|b){100}", "((a{40})*){40}", "a{99999999999999999999}"];
        for pattern in counts.into_iter().chain(["a{2}{2}", "a**", "(?x)a", r"\u0061", r"[A-\d]", "a)(b"]) {
            assert!(!is_valid(pattern), "{pattern}");
        }
    }

    #[test]
    fn each_union_with_a_large_class_is_charged() {
        let cost = |pattern: String| {
            let mut first = 0;
            let compiled = compile(&pattern, |cost| {
                first = cost;
                Err(EvalError::Budget)
            });
            assert!(compiled.is_err());
            first
        };
        let scattered: String = ('\u{4e00}'..='\u{9fff}').step_by(2).take(1000).collect();
        for large in [scattered.as_str(), r"\pL"] {
            let plain = cost(format!("[{large}{}]", "aa".repeat(5000)));
            assert!(cost(format!("[{large}{}]", r"\d".repeat(5000))) > 3 * plain);
            assert!(cost(format!("(?i)[{large}]{}", "|a".repeat(5000))) > 3 * plain);
        }
    }

    #[test]
    fn ignoring_case_is_charged_by_its_work() {
        let is_kept = |pattern: &str| Allowance::small().compile(pattern).unwrap().is_some();
        let named = [r"[a\p{Any}]", r"\P{Any}", r"\p{gc=A_nÿy}"];
        let ranges = [r"[\x00-\x{10FFFF}]", r"[^\d\x{0080}-\x{10ffff}]", "[a-\u{10ffff}]"];
        for class in named.into_iter().chain(ranges) {
            assert!(!is_kept(&format!("(?i)(?:{class}){{0}}")), "{class}");
            assert!(is_kept(&format!("(?s)(?:{class}){{0}}")), "{class}");
        }
        assert!(!is_kept(&format!("(?i)(?:{}){{0}}", r"\w".repeat(1000))));
        for pattern in ["^[a-z0-9-]+$", "[^/]+", r"\p{L}+", r"[\s\S]*", r"[^\W_]+", r"[\x{4e00}-\x{9fff}]", "[а-я]"] {
            assert!(is_kept(&format!("(?i){pattern}")), "{pattern}");
        }
    }

    #[test]
    fn case_is_ignored_separately_for_the_members_of_a_class() {
        for (pattern, text, folded_characters) in [
            (r"(?i)[a-z_\PL-]", r"(?i)[[a-z_]\PL[\-]]", 26),
            (r"(?i)[^\D[:^alpha:]a]", r"(?i)[^[^0-9][:^alpha:][a]]", 0),
            (r"(?i)[\x{100}-\x{1ff}&&a]", r"(?i)[[\x{100}-\x{1ff}\&\&a]]", 256),
            (r"[a-z_\PL-]", r"[a-z_\PL\-]", 0),
        ] {
            let translation = translate(pattern).unwrap();
            assert_eq!((translation.text.as_str(), translation.folded_characters), (text, folded_characters));
        }
    }

    #[test]
    fn a_pattern_with_many_literals_takes_no_more_memory_than_is_charged() {
        let letters: String = ('a'..='z').chain('A'..='Z').chain('0'..='9').cycle().take(97).collect();
        for tail in ["(x{10}){9}0", &letters] {
            let mut charged_bytes = 0;
            let compiled = compile(&format!("[a-j][a-e][a-e]{tail}"), |cost| {
                charged_bytes += cost * COMPILED_UNIT_BYTES;
                Ok(())
            });
            let bytes = compiled.unwrap().regex.memory_usage();
            assert!(bytes <= charged_bytes, "{tail}: {bytes} > {charged_bytes}");
        }
    }

    #[test]
    fn groups_capture_nothing() {
        assert_eq!(compile("(a)(?P<b>b)(?<c>c)", |_| Ok(())).unwrap().regex.captures_len(), 1);
    }

    #[test]
    fn copies_count_if_they_can_be_active_together() {
        let steps_per_byte = |pattern| translate(pattern).unwrap().shape.search_steps(999) / 1000;
        for pattern in ["a{1000}", "^a*a{1000}", "(?m)^a{1000}", "^b|a{1000}", "(^b)?a{1000}", r"^(aaa|\141){200}"] {
            assert!(steps_per_byte(pattern) >= 1000, "{pattern}");
        }
        for pattern in ["^.{1,1000}$", "^$|^a{1000}", r"\A(ab){500}", "^[a-z]([-a-z]{0,61}[a-z])?$", "^ab?c{1000}"] {
            assert!(steps_per_byte(pattern) < 10, "{pattern}");
        }
    }

    #[test]
    fn an_allowance_limits_the_number_and_the_size_of_kept_patterns() {
        let kept = |pattern| {
            let mut allowance = Allowance::small();
            let kept = (0..40).filter(|_| allowance.compile(pattern).unwrap().is_some()).count();
            assert!(allowance.compile("a{1001}").is_err());
            kept
        };
        assert_eq!(["^a100", ".{1000}", r"(?i)\pL\pL\pL\pL\pL"].map(kept), [32, 2, 0]);
    }

    /// If the escape took the quoted digit, [`Shape`] would count two characters where the expression has one.
    #[test]
    fn an_octal_escape_ends_before_quoted_text() {
        for pattern in [r"\14\Q\E1", r"\14\Q1\E", r"[\13-\15]\061"] {
            let regex = compile(pattern, |_| Ok(())).unwrap().regex;
            assert!(regex.is_match("\u{c}1") && !regex.is_match("a"), "{pattern}");
        }
    }

    #[test]
    fn each_level_of_nested_groups_is_charged() {
        let octal: String = (0..0o777).step_by(2).map(|code| format!(r"\{code:03o}")).collect();
        for (inner, end, deep) in [
            (format!(r"\pL{}", "|[ab]".repeat(500)), "|xy)", 120),
            (format!("[{octal}](?i){}", "|b".repeat(500)), "|xy)", 20),
            ("$".repeat(7000), "$)", 120),
        ] {
            let is_kept = |depth: usize| {
                let pattern = format!("{}{inner}{}{{0}}", "(".repeat(depth), end.repeat(depth));
                Allowance::small().compile(&pattern).unwrap().is_some()
            };
            assert_eq!([1, deep].map(is_kept), [true, false], "{inner:.8}");
        }
    }

    #[test]
    fn each_copy_of_a_class_with_many_ranges_is_charged() {
        let class: String = ('\u{10000}'..).step_by(64).take(500).collect();
        let is_paid = |copies: usize| Compiled::charge(&format!("[{class}]{{{copies}}}"), &mut 100_000).is_some();
        assert_eq!([1, 1000].map(is_paid), [true, false]);
    }

    #[test]
    fn each_copy_of_equal_alternatives_is_charged() {
        let is_kept = |copies: usize| {
            let pattern = format!("^({}ab){{{copies}}}", "ab|".repeat(1300));
            Allowance::small().compile(&pattern).unwrap().is_some()
        };
        assert_eq!([1, 1000].map(is_kept), [true, false]);
    }
}
