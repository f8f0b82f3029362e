//! Semantic versions (semver.org, version 2).

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, failed, no_overload};
use std::cmp::Ordering;

pub(super) const TYPE: &str = "kubernetes.Semver";

pub(super) const TABLE: Table = &[
    ("semver(string) Semver; semver(string, bool) Semver", |a| {
        Ok(Opaque::Semver(parsed(a)?.ok_or_else(|| failed("invalid semantic version"))?).into())
    }),
    ("isSemver(string) bool; isSemver(string, bool) bool", |a| Ok(parsed(a)?.is_some().into())),
    ("Semver.major() int", |a| Ok(Val::Int(version(a, 0)?.numbers[0]))),
    ("Semver.minor() int", |a| Ok(Val::Int(version(a, 0)?.numbers[1]))),
    ("Semver.patch() int", |a| Ok(Val::Int(version(a, 0)?.numbers[2]))),
    ("Semver.isLessThan|isGreaterThan(Semver) bool; Semver.compareTo(Semver) int", |a| {
        Ok(a.compared(version(a, 0)?.precedence(version(a, 1)?)))
    }),
];

/// A version without its build metadata, which comparisons ignore.
#[derive(Debug, PartialEq)]
pub struct Semver {
    numbers: [i64; 3],
    pre_release: String,
}

impl Val<'_> {
    /// `None` if the text is no semantic version.
    pub fn semver(text: &str) -> Option<Self> {
        Semver::parse(text, false).map(|version| Opaque::Semver(version).into())
    }
}

impl Semver {
    /// A lenient parse accepts the prefix `v`, leading zeros and missing numbers if nothing follows them.
    fn parse(text: &str, is_lenient: bool) -> Option<Self> {
        let text = text.strip_prefix('v').filter(|_| is_lenient).unwrap_or(text);
        let (text, build) = split_identifiers(text, '+')?;
        let (core, pre_release) = split_identifiers(text, '-')?;
        let is_padded =
            |part: &str| part.len() > 1 && part.starts_with('0') && part.bytes().all(|byte| byte.is_ascii_digit());
        let is_complete = core.split('.').count() == 3;
        let is_valid = match is_lenient {
            true => is_complete || pre_release.is_empty() && build.is_empty(),
            false => is_complete && !core.split('.').any(is_padded),
        };
        if !is_valid || pre_release.split('.').any(is_padded) {
            return None;
        }
        let mut numbers = [0; 3];
        for (index, part) in core.split('.').enumerate() {
            *numbers.get_mut(index)? = part.parse().ok()?;
        }
        Some(Self { numbers, pre_release: pre_release.to_owned() })
    }

    fn precedence(&self, other: &Self) -> Ordering {
        let release = |version: &Self| (version.numbers, version.pre_release.is_empty());
        release(self).cmp(&release(other)).then_with(|| self.identifiers().cmp(other.identifiers()))
    }

    /// The parts of the pre-release. Numbers sort before words, as `Ok` does before `Err`.
    fn identifiers(&self) -> impl Iterator<Item = Result<u64, &str>> {
        self.pre_release.split('.').map(|part| part.parse().map_err(|_| part))
    }

    pub(super) fn bytes(&self) -> usize {
        self.pre_release.len()
    }
}

/// Splits off the identifiers after a separator; `None` if they are invalid.
fn split_identifiers(text: &str, separator: char) -> Option<(&str, &str)> {
    let Some((rest, identifiers)) = text.split_once(separator) else { return Some((text, "")) };
    let is_valid =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    identifiers.split('.').all(is_valid).then_some((rest, identifiers))
}

fn parsed(a: &Args<'_, '_>) -> Outcome<Option<Semver>> {
    Ok(Semver::parse(a.str(0)?, a.values.get(1).and_then(Val::as_bool) == Some(true)))
}

fn version<'c>(a: &Args<'c, '_>, at: usize) -> Outcome<&'c Semver> {
    if let Opaque::Semver(version) = a.opaque(at)? { Ok(version) } else { Err(no_overload()) }
}
