//! RFC 3339 timestamps: `metav1.Time` (seconds) and `metav1.MicroTime`. The current time is always an argument.

use crate::gotext::quote;
use jiff::Timestamp;
use jiff::fmt::temporal::{DateTimeParser, DateTimePrinter};

static PARSER: DateTimeParser = DateTimeParser::new();

/// `2026-11-21T10:04:00Z`.
pub fn format_seconds(now: Timestamp) -> String {
    // The printer is faster, but writes negative years differently.
    if now >= Timestamp::UNIX_EPOCH {
        return DateTimePrinter::new().precision(Some(0)).timestamp_to_string(&now);
    }
    now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// `2026-11-21T10:04:00.123456Z`, always with six digits.
pub fn format_micros(now: Timestamp) -> String {
    now.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// Parses a timestamp with any offset. `None` if it is not valid RFC 3339.
pub fn parse(text: &str) -> Option<Timestamp> {
    if !looks_like_rfc3339(text) {
        return None;
    }
    PARSER.parse_timestamp(text).ok()
}

/// As [`parse`], but also accepts the last hours of the year 9999, which become the greatest timestamp. Certificates that never
/// expire end at `9999-12-31T23:59:59Z`.
pub fn parse_clamped(text: &str) -> Option<Timestamp> {
    parse(text).or_else(|| parse(&format!("9998{}", text.strip_prefix("9999")?)).map(|_| Timestamp::MAX))
}

/// Parses a date such as `2026-11-21` as its beginning in UTC.
pub(crate) fn parse_date(text: &str) -> Option<Timestamp> {
    parse_clamped(&format!("{text}T00:00:00Z"))
}

/// Parses a field with the format `date` or `date-time` as kube-apiserver does for CEL. Beyond RFC 3339, it accepts the empty
/// string, an hour with one digit, a decimal comma, a missing offset, and offsets up to `24:60`.
pub(crate) fn parse_field(text: &str) -> Option<Timestamp> {
    if text.is_empty() {
        return Some(Timestamp::UNIX_EPOCH);
    }
    let Some((date, rest)) = text.split_once('T') else { return parse_date(text) };
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let number = |part: &str, max: u8| part.parse::<u8>().ok().filter(|number| *number <= max && is_digits(part));
    let (sign, hours, minutes) = match zone.as_bytes() {
        [] | [b'Z'] => ("+", 0, 0),
        [b'+' | b'-', _, _, b':', _, _] => (&zone[..1], number(&zone[1..3], 24)?, number(&zone[4..], 60)?),
        _ => return None,
    };
    // jiff accepts leap seconds, Go does not.
    if clock.len() < "0:00:00".len() || clock.ends_with("60") || !is_digits(fraction) {
        return None;
    }
    parse_clamped(&format!("{date}T{clock:0>8}.{fraction:.9}{sign}{:02}:{:02}", hours + minutes / 60, minutes % 60))
}

/// Parses a timestamp and returns its Unix time in seconds.
pub fn parse_seconds(text: &str) -> Option<i64> {
    parse(text).map(Timestamp::as_second)
}

/// Parses a timestamp with a given layout: microseconds need exactly six digits.
pub fn parse_as(text: &str, layout: Layout) -> Option<Timestamp> {
    parse(text).filter(|_| layout == Layout::Seconds || parse_micros(&text[19..]).is_ok())
}

/// The message of Go's `time.Parse` for an invalid timestamp.
pub fn parse_error(text: &str, layout: Layout) -> String {
    let quoted = quote(text);
    match problem(text, layout) {
        Problem::Part { rest, part } => {
            format!("parsing time {quoted} as {}: cannot parse {} as {}", quote(layout.go()), quote(rest), quote(part))
        }
        Problem::Range(what) => format!("parsing time {quoted}: {what} out of range"),
        Problem::Extra(rest) => format!("parsing time {quoted}: extra text: {}", quote(rest)),
    }
}

enum Problem<'a> {
    Part { rest: &'a str, part: &'static str },
    Range(&'static str),
    Extra(&'a str),
}

/// Finds the first error of a timestamp in the same order as Go.
fn problem(text: &str, layout: Layout) -> Problem<'_> {
    // Part of the layout, number of digits, valid range and name.
    const PARTS: [(&str, usize, std::ops::RangeInclusive<u32>, &str); 6] = [
        ("2006", 4, 0..=9999, "year"),
        ("01", 2, 1..=12, "month"),
        ("02", 2, 0..=31, "day"),
        ("15", 2, 0..=23, "hour"),
        ("04", 2, 0..=59, "minute"),
        ("05", 2, 0..=59, "second"),
    ];
    const BETWEEN: [&str; 5] = ["-", "-", "T", ":", ":"];
    let mut rest = text;
    for (index, (part, digits, range, name)) in PARTS.into_iter().enumerate() {
        let number = rest.get(..digits).filter(|number| number.bytes().all(|byte| byte.is_ascii_digit()));
        let Some(number) = number.and_then(|number| number.parse().ok()) else {
            return Problem::Part { rest, part };
        };
        if !range.contains(&number) {
            return Problem::Range(name);
        }
        rest = &rest[digits..];
        if let Some(between) = BETWEEN.get(index) {
            match rest.strip_prefix(between) {
                Some(after) => rest = after,
                None => return Problem::Part { rest, part: between },
            }
        }
    }
    if layout == Layout::Micros {
        match parse_micros(rest) {
            Ok(after) => rest = after,
            Err(problem) => return problem,
        }
    } else if let Some(fraction) = rest.strip_prefix('.') {
        rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
    }
    match (rest.strip_prefix('Z'), rest.as_bytes()) {
        (Some(""), _) => Problem::Range("day"),
        (Some(after), _) => Problem::Extra(after),
        (None, [b'+' | b'-', _, _, b':', _, b'0'..=b'9', ..]) if rest.len() > 6 => Problem::Extra(&rest[6..]),
        _ => Problem::Part { rest, part: "Z07:00" },
    }
}

/// Checks that the text begins with six digits of a second, and returns the rest if it can be a time zone.
fn parse_micros(rest: &str) -> Result<&str, Problem<'_>> {
    let digits = rest.strip_prefix('.').and_then(|fraction| fraction.get(..6));
    match digits {
        Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) => match &rest[7..] {
            zone if zone.starts_with(['Z', '+', '-']) => Ok(zone),
            rest => Err(Problem::Part { rest, part: "Z07:00" }),
        },
        _ => Err(Problem::Part { rest, part: ".000000" }),
    }
}

/// Layouts of the two types of timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// `metav1.Time`.
    Seconds,
    /// `metav1.MicroTime`.
    Micros,
}

impl Layout {
    fn go(self) -> &'static str {
        match self {
            Layout::Seconds => "2006-01-02T15:04:05Z07:00",
            Layout::Micros => "2006-01-02T15:04:05.000000Z07:00",
        }
    }
}

/// Checks the syntax, because jiff also accepts timestamps that Go rejects (spaces, missing seconds, offsets without a
/// colon).
fn looks_like_rfc3339(text: &str) -> bool {
    let bytes = text.as_bytes();
    if bytes.len() < 20
        || bytes[4] != b'-'
        || bytes[7] != b'-'
        || bytes[10] != b'T'
        || bytes[13] != b':'
        || bytes[16] != b':'
    {
        return false;
    }
    let zone = &bytes[19..];
    let zone = match zone.strip_prefix(b".") {
        Some(fraction) => &fraction[fraction.iter().take_while(|byte| byte.is_ascii_digit()).count()..],
        None => zone,
    };
    zone == b"Z" || (zone.len() == 6 && matches!(zone[0], b'+' | b'-') && zone[3] == b':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_print_and_parse() {
        let moment = parse("2026-11-21T10:04:05.123456789+01:00").unwrap();
        assert_eq!(format_seconds(moment), "2026-11-21T09:04:05Z");
        assert_eq!(format_micros(moment), "2026-11-21T09:04:05.123456Z");
        assert_eq!(parse_seconds("1970-01-01T00:01:00Z"), Some(60));
        for bad in [
            "",
            "now",
            "2026-11-21",
            "2026-11-21 10:04:05Z",
            "2026-11-21T10:04Z",
            "2026-13-21T10:04:05Z",
            "2026-11-21T10:04:05",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
        assert_eq!(
            parse_error("x", Layout::Seconds),
            "parsing time \"x\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"x\" as \"2006\""
        );
    }

    #[test]
    fn invalid_timestamps_get_gos_error_message() {
        let seconds = "\"2006-01-02T15:04:05Z07:00\"";
        let micros = "\"2006-01-02T15:04:05.000000Z07:00\"";
        let cases = [
            ("2020-13-01T00:00:00Z", Layout::Seconds, ": month out of range".to_owned()),
            ("2020-01-01T24:00:00Z", Layout::Seconds, ": hour out of range".to_owned()),
            ("2020-02-30T00:00:00Z", Layout::Seconds, ": day out of range".to_owned()),
            ("2020-01-01", Layout::Seconds, format!(" as {seconds}: cannot parse \"\" as \"T\"")),
            ("2020-01-01T00:00:00", Layout::Seconds, format!(" as {seconds}: cannot parse \"\" as \"Z07:00\"")),
            (
                "2020-01-01T00:00:00+00:0é",
                Layout::Seconds,
                format!(" as {seconds}: cannot parse \"+00:0é\" as \"Z07:00\""),
            ),
            ("2020-01-01T00:00:00Zx", Layout::Seconds, ": extra text: \"x\"".to_owned()),
            ("2020-01-01T00:00:00Z", Layout::Micros, format!(" as {micros}: cannot parse \"Z\" as \".000000\"")),
            ("2020-01-01T00:00:00.5Z", Layout::Micros, format!(" as {micros}: cannot parse \".5Z\" as \".000000\"")),
            (
                "2020-01-01T00:00:00.123456789Z",
                Layout::Micros,
                format!(" as {micros}: cannot parse \"789Z\" as \"Z07:00\""),
            ),
            (
                "2020-01-01T00:00:00.123+01:00",
                Layout::Micros,
                format!(" as {micros}: cannot parse \".123+01:00\" as \".000000\""),
            ),
        ];
        for (text, layout, wanted) in cases {
            assert_eq!(parse_as(text, layout), None, "{text}");
            assert_eq!(parse_error(text, layout), format!("parsing time \"{text}\"{wanted}"));
        }
        for text in ["2020-01-01T00:00:00.000000Z", "2020-01-01T00:00:00.123456+01:00"] {
            assert!(parse_as(text, Layout::Micros).is_some(), "{text}");
        }
        assert!(parse_as("2020-01-01T00:00:00.5Z", Layout::Seconds).is_some(), "seconds take any fraction");
    }
}
