//! Parses schedules.

use super::{Fields, Schedule, Times};
use crate::duration;
use crate::gotext::quote;
use jiff::SignedDuration;
use jiff::tz::TimeZone;

/// A field of a schedule: its bounds and the names of its values, which begin at the lower bound.
struct Field {
    min: u64,
    max: u64,
    names: &'static [&'static str],
}

const MINUTES: Field = Field { min: 0, max: 59, names: &[] };
const HOURS: Field = Field { min: 0, max: 23, names: &[] };
const DAYS: Field = Field { min: 1, max: 31, names: &[] };
const MONTHS: Field = Field {
    min: 1,
    max: 12,
    names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
};
const WEEKDAYS: Field = Field { min: 0, max: 6, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] };

/// Parses a schedule.
///
/// # Errors
/// It is invalid. The message is that of kube-apiserver.
pub fn parse(schedule: &str) -> Result<Schedule, String> {
    let (mut rest, mut own_zone) = (schedule, None);
    if let Some(zone) = schedule.strip_prefix("TZ=").or_else(|| schedule.strip_prefix("CRON_TZ=")) {
        let Some((zone, after)) = zone.split_once(' ') else {
            return Err("invalid schedule format: runtime error: slice bounds out of range [:-1]".to_owned());
        };
        let unknown = |_| format!("provided bad location {zone}: unknown time zone {zone}");
        own_zone = Some(TimeZone::get(zone).map_err(unknown)?);
        rest = after.trim();
    }
    let times = if rest.starts_with('@') { descriptor(rest)? } else { Times::Fields(fields(rest)?) };
    Ok(Schedule { times, zone: own_zone })
}

fn descriptor(text: &str) -> Result<Times, String> {
    let equivalent = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ => {
            let length = text.strip_prefix("@every ").ok_or_else(|| format!("unrecognized descriptor: {text}"))?;
            let delay = duration::parse(length)
                .ok_or_else(|| format!("failed to parse duration {text}: time: invalid duration {}", quote(length)))?;
            let seconds = i64::try_from(delay.as_secs()).unwrap_or(i64::MAX);
            return Ok(Times::Every(SignedDuration::from_secs(seconds.max(1))));
        }
    };
    fields(equivalent).map(Times::Fields)
}

fn fields(text: &str) -> Result<Fields, String> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minutes, hours, days, months, weekdays] = fields[..] else {
        return Err(format!("expected exactly 5 fields, found {}: [{}]", fields.len(), fields.join(" ")));
    };
    let (minutes, _) = values(minutes, &MINUTES)?;
    let (hours, _) = values(hours, &HOURS)?;
    let (days, has_any_day) = values(days, &DAYS)?;
    let (months, _) = values(months, &MONTHS)?;
    let (weekdays, has_any_weekday) = values(weekdays, &WEEKDAYS)?;
    Ok(Fields { minutes, hours, days, months, weekdays, needs_both_days: has_any_day || has_any_weekday })
}

/// Returns the allowed values as bits, and true if the field contains `*` or `?`.
fn values(text: &str, field: &Field) -> Result<(u64, bool), String> {
    let (mut all, mut is_any) = (0, false);
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (values, is_star) = range(part, field)?;
        all |= values;
        is_any |= is_star;
    }
    Ok((all, is_any))
}

/// Parses a number, a range, or either with a step, as `1-5/2`.
fn range(text: &str, field: &Field) -> Result<(u64, bool), String> {
    let parts: Vec<&str> = text.splitn(3, '/').collect();
    let bounds: Vec<&str> = parts[0].splitn(3, '-').collect();
    let is_star = matches!(bounds[0], "*" | "?");
    let (start, mut end) = match bounds[..] {
        _ if is_star => (field.min, field.max),
        [first, last] => (number_or_name(first, field)?, number_or_name(last, field)?),
        [first, ..] => {
            let number = number_or_name(first, field)?;
            if bounds.len() > 2 {
                return Err(format!("too many hyphens: {text}"));
            }
            (number, number)
        }
        [] => return Ok((0, false)),
    };
    let step = match parts[..] {
        [_] => 1,
        [_, step] => {
            if bounds.len() == 1 {
                end = field.max;
            }
            number(step)?
        }
        _ => return Err(format!("too many slashes: {text}")),
    };
    let (min, max) = (field.min, field.max);
    if start < min {
        return Err(format!("beginning of range ({start}) below minimum ({min}): {text}"));
    }
    if end > max {
        return Err(format!("end of range ({end}) above maximum ({max}): {text}"));
    }
    if start > end {
        return Err(format!("beginning of range ({start}) beyond end of range ({end}): {text}"));
    }
    if step == 0 {
        return Err(format!("step of range should be a positive number: {text}"));
    }
    let bits = (start..=end).filter(|value| (value - start) % step == 0).fold(0, |bits, value| bits | 1 << value);
    Ok((bits, is_star && step == 1))
}

fn number_or_name(text: &str, field: &Field) -> Result<u64, String> {
    let name = text.to_lowercase();
    match field.names.iter().zip(field.min..).find(|(known, _)| **known == name) {
        Some((_, number)) => Ok(number),
        None => number(text),
    }
}

fn number(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let number: i64 = text.parse().map_err(|_| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        let why = if is_number { "value out of range" } else { "invalid syntax" };
        format!("failed to parse int from {text}: strconv.Atoi: parsing {}: {why}", quote(text))
    })?;
    u64::try_from(number).map_err(|_| format!("negative number ({number}) not allowed: {text}"))
}
