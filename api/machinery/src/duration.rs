//! Formats ages like `kubectl get`: `5s`, `3m20s`, `2d3h`; and parses durations like Go.

use std::time::Duration;

const SECONDS_A_MINUTE: i64 = 60;
const SECONDS_AN_HOUR: i64 = 60 * SECONDS_A_MINUTE;
const SECONDS_A_DAY: i64 = 24 * SECONDS_AN_HOUR;
const NANOS_A_SECOND: i64 = 1_000_000_000;
/// Magnitude of the most negative duration of Go, about 292 years. Longer durations are invalid.
const MAGNITUDE_NANOS_MAX: u64 = i64::MIN.unsigned_abs();

/// Units of the format `duration` in schemas: their symbols, the prefix of their longer names, and their nanoseconds.
const UNITS: &[(&[&str], &str, i64)] = &[
    (&["ns"], "nano", 1),
    (&["us", "µs"], "micro", 1_000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", NANOS_A_SECOND),
    (&["m"], "min", SECONDS_A_MINUTE * NANOS_A_SECOND),
    (&["h", "hr"], "hour", SECONDS_AN_HOUR * NANOS_A_SECOND),
    (&["d"], "day", SECONDS_A_DAY * NANOS_A_SECOND),
    (&["w", "wk"], "week", 7 * SECONDS_A_DAY * NANOS_A_SECOND),
];

/// Formats a duration with one or two units, less precisely the longer it is (client-go's `duration.HumanDuration`).
pub fn human(seconds: i64) -> String {
    // Clocks differ, so a slightly negative age counts as 0.
    if seconds < -1 {
        return "<invalid>".into();
    }
    if seconds < 0 {
        return "0s".into();
    }
    if seconds < 2 * SECONDS_A_MINUTE {
        return format!("{seconds}s");
    }
    let minutes = seconds / SECONDS_A_MINUTE;
    if minutes < 10 {
        return two(minutes, "m", seconds % SECONDS_A_MINUTE, "s");
    }
    if minutes < 3 * 60 {
        return format!("{minutes}m");
    }
    let hours = seconds / SECONDS_AN_HOUR;
    if hours < 8 {
        return two(hours, "h", minutes % 60, "m");
    }
    if hours < 48 {
        return format!("{hours}h");
    }
    let days = seconds / SECONDS_A_DAY;
    if days < 8 {
        return two(days, "d", hours % 24, "h");
    }
    if days < 2 * 365 {
        return format!("{days}d");
    }
    let years = days / 365;
    if years < 8 { two(years, "y", days % 365, "d") } else { format!("{years}y") }
}

/// Parses a duration like Go's `time.ParseDuration`, but without a sign.
pub fn parse(text: &str) -> Option<Duration> {
    magnitude(text).filter(|nanos| *nanos < MAGNITUDE_NANOS_MAX).map(Duration::from_nanos)
}

/// The nanoseconds of a duration that may have a sign. Rules check this value and operators use that of Go, so both must be equal.
pub(crate) fn parse_signed(text: &str) -> Option<i64> {
    let nanos = i128::from(magnitude(text.strip_prefix(['-', '+']).unwrap_or(text))?);
    i64::try_from(if text.starts_with('-') { -nanos } else { nanos }).ok()
}

/// The nanoseconds of the text after the sign.
fn magnitude(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let is_numeric = |one: char| one.is_ascii_digit() || one == '.';
    let (mut rest, mut sum) = (text, 0_u64);
    loop {
        let (number, after) = rest.split_at(rest.find(|one: char| !is_numeric(one))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        // In Go, too, the sum of two parts of the greatest magnitude is 0.
        sum = in_range(sum.wrapping_add(part_nanos(number, unit)?))?;
        if after.is_empty() {
            return Some(sum);
        }
        rest = after;
    }
}

/// The nanoseconds of a part such as `1.5h`, rounded down. The number consists of digits and dots.
fn part_nanos(number: &str, unit: &str) -> Option<u64> {
    let unit = match unit {
        // The micro sign and the Greek letter mu.
        "\u{b5}s" | "\u{3bc}s" => "us",
        "ns" | "us" | "ms" | "s" | "m" | "h" => unit,
        _ => return None,
    };
    let unit = unit_nanos(unit)?.unsigned_abs();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if matches!(number, "" | ".") || fraction.contains('.') {
        return None;
    }
    let (mut numerator, mut denominator) = (0_u64, 1_f64);
    for digit in fraction.bytes() {
        let Some(longer) = append_digit(numerator, digit) else { break };
        (numerator, denominator) = (longer, denominator * 10.0);
    }
    let fraction_nanos = (numerator as f64 * (unit as f64 / denominator)) as u64;
    in_range(whole.bytes().try_fold(0_u64, append_digit)?.checked_mul(unit)?.checked_add(fraction_nanos)?)
}

fn append_digit(number: u64, digit: u8) -> Option<u64> {
    in_range(number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?)
}

fn in_range(number: u64) -> Option<u64> {
    (number <= MAGNITUDE_NANOS_MAX).then_some(number)
}

/// Parses a field with the format `duration`: in the syntax of Go, or else with units such as `3 days`.
pub(crate) fn parse_field(text: &str) -> Option<i64> {
    parse_signed(text).or_else(|| sum_of_parts(text))
}

/// The nanoseconds of a text such as `1 week 2d`. As in kube-apiserver, signs and all other text are ignored, and an overflow
/// wraps around. `None` if no number has a unit, or if a number before a word exceeds 63 bits.
fn sum_of_parts(text: &str) -> Option<i64> {
    let text = text.to_ascii_lowercase();
    let numbers = text.split(|one: char| !one.is_ascii_digit()).filter(|digits| !digits.is_empty());
    let gaps = text.split(|one: char| one.is_ascii_digit()).skip(1).filter(|gap| !gap.is_empty());
    let mut sum: Option<i64> = None;
    for (digits, gap) in numbers.zip(gaps) {
        let word = gap.trim_ascii_start().split(|one: char| !one.is_ascii_alphabetic() && one != 'µ').next()?;
        if word.is_empty() {
            continue;
        }
        let count: i64 = digits.parse().ok()?;
        if let Some(unit) = unit_nanos(word) {
            sum = Some(sum.unwrap_or(0).wrapping_add(count.wrapping_mul(unit)));
        }
    }
    sum
}

/// The length of a unit of the format `duration`, whose name is in lower case.
fn unit_nanos(word: &str) -> Option<i64> {
    UNITS
        .iter()
        .find(|(symbols, prefix, _)| symbols.contains(&word) || word.starts_with(*prefix))
        .map(|(.., nanos)| *nanos)
}

/// The age of an RFC 3339 timestamp; `<unknown>` if it is empty or invalid (`translateTimestampSince` in Kubernetes).
pub fn age(timestamp: &str, now_seconds: i64) -> String {
    match crate::time::parse_seconds(timestamp) {
        Some(then) => human(now_seconds - then),
        None => "<unknown>".into(),
    }
}

fn two(large: i64, large_unit: &str, small: i64, small_unit: &str) -> String {
    if small == 0 { format!("{large}{large_unit}") } else { format!("{large}{large_unit}{small}{small_unit}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, want) in [
            ("30s", Some(30_000)),
            ("1m30s", Some(90_000)),
            ("1.5h", Some(5_400_000)),
            ("250ms", Some(250)),
            ("0", Some(0)),
            ("5", None),
            ("", None),
            ("s", None),
            ("-1s", None),
            ("1d", None),
        ] {
            assert_eq!(parse(text).map(|duration| duration.as_millis()), want, "{text}");
        }
    }

    #[test]
    fn ages_are_coarser_the_longer_they_are() {
        let cases = [
            (-2, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (1, "1s"),
            (119, "119s"),
            (120, "2m"),
            (200, "3m20s"),
            (599, "9m59s"),
            (600, "10m"),
            (179 * 60 + 59, "179m"),
            (180 * 60, "3h"),
            (3 * 3600 + 60, "3h1m"),
            (8 * 3600 - 1, "7h59m"),
            (8 * 3600 + 1800, "8h"),
            (47 * 3600 + 3599, "47h"),
            (48 * 3600, "2d"),
            (51 * 3600, "2d3h"),
            (8 * 86400 - 1, "7d23h"),
            (8 * 86400, "8d"),
            (729 * 86400, "729d"),
            (730 * 86400, "2y"),
            (731 * 86400, "2y1d"),
            (8 * 365 * 86400, "8y"),
        ];
        for (seconds, want) in cases {
            assert_eq!(human(seconds), want, "{seconds}");
        }
        assert_eq!(age("1970-01-01T00:00:10Z", 15), "5s");
        assert_eq!(age("", 15), "<unknown>");
    }
}
