//! The formats of strings that both schemas and CEL check. kube-apiserver uses the package `strfmt` for both.

use crate::time;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};

/// Accepts what Go's `base64.StdEncoding` accepts: the unused bits of the last character can have any value.
pub(crate) const GO_BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// The kind of work that the check of a format does. It determines the charge per byte.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cost {
    Scan,
    /// Builds a value, such as a URL, which takes several times as long as a scan.
    Parse,
}

/// Unlike a decoder, this rejects the empty string and ignores unused bits.
pub(crate) fn is_base64(text: &str) -> bool {
    let digits = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
}

/// Each of the four hyphens is optional.
pub(crate) fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, length| {
        let rest = rest.strip_prefix('-').filter(|_| length != 8).unwrap_or(rest);
        let (digits, rest) = rest.split_at_checked(length)?;
        digits.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(rest)
    });
    rest == Some("")
}

pub(crate) fn is_date(text: &str) -> bool {
    time::parse_date(text).is_some()
}

/// As in kube-apiserver, any character can begin the fraction, offsets have no limit, and text from a second `T` on is ignored.
pub(crate) fn is_datetime(text: &str) -> bool {
    let mut parts = text.split(['T', 't']);
    parts.next().is_some_and(is_date) && parts.next().and_then(strip_zone).is_some_and(is_time_of_day)
}

/// Removes a final `Z` or an offset such as `+01:00`.
fn strip_zone(text: &str) -> Option<&str> {
    text.strip_suffix(['Z', 'z']).or_else(|| {
        let (rest, offset) = text.rsplit_once(['+', '-'])?;
        is_clock_up_to(offset, "99:99").then_some(rest)
    })
}

fn is_time_of_day(text: &str) -> bool {
    const LAST_SECOND: &str = "23:59:59";
    let Some((clock, fraction)) = text.split_at_checked(LAST_SECOND.len()) else { return false };
    is_clock_up_to(clock, LAST_SECOND)
        && (fraction.is_empty() || fraction.strip_prefix(|c: char| c != '\n').is_some_and(is_digits))
}

/// True if the text has the same form as `limits`, and no number exceeds its limit.
fn is_clock_up_to(text: &str, limits: &str) -> bool {
    text.len() == limits.len()
        && text
            .split(':')
            .zip(limits.split(':'))
            .all(|(part, max)| part.len() == max.len() && is_digits(part) && part <= max)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
