//! The formats of strings that both schemas and CEL check. kube-apiserver uses the package `strfmt` for both.

use crate::time;
use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use regex::Regex;
use std::sync::LazyLock;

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
    static TIME: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new("^(?:[01][0-9]|2[0-3])(?::[0-5][0-9]){2}(?:.[0-9]+)?(?:[Zz]|[-+][0-9]{2}:[0-9]{2})$")
            .expect("the pattern is valid")
    });
    let mut parts = text.split(['T', 't']);
    parts.next().is_some_and(is_date) && parts.next().is_some_and(|time| TIME.is_match(time))
}
