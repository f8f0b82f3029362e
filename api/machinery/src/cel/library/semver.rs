//! Semantic versions (semver.org, version 2).

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, failed, no_overload};
use crate::gotext::quote;
use std::cmp::Ordering;

pub(super) const TYPE: &str = "kubernetes.Semver";

pub(super) const TABLE: Table = &[
    ("semver(string) Semver; semver(string, bool) Semver", |a| Ok(Opaque::Semver(parsed(a)?.map_err(failed)?).into())),
    ("isSemver(string) bool; isSemver(string, bool) bool", |a| Ok(parsed(a)?.is_ok().into())),
    ("Semver.major() int", |a| Ok(Val::Int(version(a, 0)?.numbers[0] as i64))),
    ("Semver.minor() int", |a| Ok(Val::Int(version(a, 0)?.numbers[1] as i64))),
    ("Semver.patch() int", |a| Ok(Val::Int(version(a, 0)?.numbers[2] as i64))),
    ("Semver.isLessThan|isGreaterThan(Semver) bool; Semver.compareTo(Semver) int", |a| {
        Ok(a.compared(version(a, 0)?.precedence(version(a, 1)?)))
    }),
];

/// A version without its build metadata, which comparisons ignore.
#[derive(Debug, PartialEq)]
pub struct Semver {
    numbers: [u64; 3],
    pre_release: String,
}

impl Val<'_> {
    /// `None` if the text is no semantic version.
    pub fn semver(text: &str) -> Option<Self> {
        Semver::parse(text).ok().map(|version| Opaque::Semver(version).into())
    }
}

impl Semver {
    /// The errors are those of kube-apiserver.
    fn parse(text: &str) -> Result<Self, String> {
        let parts: Vec<&str> = text.splitn(3, '.').collect();
        let [major, minor, rest] = parts[..] else {
            let error = if text.is_empty() { "Version string empty" } else { "No Major.Minor.Patch elements found" };
            return Err(error.to_owned());
        };
        let (rest, build) = split_off(rest, '+');
        let (patch, pre_release) = split_off(rest, '-');
        let numbers = [number("Major number", major)?, number("Minor number", minor)?, number("Patch number", patch)?];
        for part in pre_release.into_iter().flat_map(|parts| parts.split('.')) {
            check_identifier("Prerelease", part)?;
            if is_numeric(part) {
                number("Numeric PreRelease version", part)?;
            }
        }
        for part in build.into_iter().flat_map(|parts| parts.split('.')) {
            check_identifier("Build meta data", part)?;
        }
        Ok(Self { numbers, pre_release: pre_release.unwrap_or_default().to_owned() })
    }

    /// Also accepts the prefix `v`, leading zeros, and missing numbers if nothing follows them.
    fn parse_leniently(text: &str) -> Result<Self, String> {
        let mut parts: Vec<String> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').map(unpadded).collect();
        if parts.len() < 3 && parts.last().is_some_and(|part| part.contains(['+', '-'])) {
            return Err("short version cannot contain PreRelease/Build meta data".to_owned());
        }
        parts.resize(3, "0".to_owned());
        Self::parse(&parts.join("."))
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

fn split_off(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(before, after)| (before, Some(after)))
}

fn is_numeric(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Removes the leading zeros of the number at the beginning. As in Kubernetes, a missing number before a suffix counts as zero.
fn unpadded(part: &str) -> String {
    let rest = part.trim_start_matches('0');
    let is_zero = (part.len() > 1 || part == "0") && !rest.starts_with(|one: char| one.is_ascii_digit());
    if is_zero { format!("0{rest}") } else { rest.to_owned() }
}

fn number(name: &str, digits: &str) -> Result<u64, String> {
    if !is_numeric(digits) {
        return Err(invalid_characters(name, digits));
    }
    if digits.len() > 1 && digits.starts_with('0') {
        return Err(format!("{name} must not contain leading zeroes {}", quote(digits)));
    }
    let cause = if digits.is_empty() { "invalid syntax" } else { "value out of range" };
    digits.parse().map_err(|_| format!("strconv.ParseUint: parsing {}: {cause}", quote(digits)))
}

fn check_identifier(name: &str, part: &str) -> Result<(), String> {
    if part.is_empty() {
        return Err(format!("{name} is empty"));
    }
    let is_valid = part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_valid { Ok(()) } else { Err(invalid_characters(name, part)) }
}

fn invalid_characters(name: &str, part: &str) -> String {
    format!("Invalid character(s) found in {} {}", name.to_lowercase(), quote(part))
}

fn parsed(a: &Args<'_, '_>) -> Outcome<Result<Semver, String>> {
    let (text, is_lenient) = (a.str(0)?, a.values.get(1).and_then(Val::as_bool) == Some(true));
    Ok(if is_lenient { Semver::parse_leniently(text) } else { Semver::parse(text) })
}

fn version<'c>(a: &Args<'c, '_>, at: usize) -> Outcome<&'c Semver> {
    if let Opaque::Semver(version) = a.opaque(at)? { Ok(version) } else { Err(no_overload()) }
}
