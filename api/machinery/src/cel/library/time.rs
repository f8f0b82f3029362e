//! Timestamps and durations.

use super::convert::unconvertible;
use super::{Args, Table};
use crate::cel::{Outcome, Type, Val, failed, no_overload};
use crate::duration;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

/// In nanoseconds.
pub(super) const SECOND: i64 = 1_000_000_000;
/// Unix time of the beginning of the year 1, before which CEL has no timestamps.
pub(super) const SECONDS_MIN: i64 = -62_135_596_800;
/// Cost of finding a time zone by its name.
const ZONE_COST: usize = 100;

pub(super) const TABLE: Table = &[
    ("duration(string) duration", |a| {
        duration::parse_signed(a.str(0)?).map(Val::Duration).ok_or_else(|| unconvertible(Type::Duration.name()))
    }),
    ("timestamp(string) timestamp", |a| {
        crate::time::parse_clamped(a.str(0)?).map(Val::Timestamp).ok_or_else(|| unconvertible(Type::Timestamp.name()))
    }),
    ("timestamp(int) timestamp", |a| from_nanos(i128::from(a.int(0)?) * i128::from(SECOND))),
    ("timestamp.getFullYear|getMonth|getDate|getDayOfMonth|getDayOfWeek|getDayOfYear() int", part),
    ("timestamp.getFullYear|getMonth|getDate|getDayOfMonth|getDayOfWeek|getDayOfYear(string) int", part),
    ("timestamp.getHours|getMinutes|getSeconds|getMilliseconds() int", part),
    ("timestamp.getHours|getMinutes|getSeconds|getMilliseconds(string) int", part),
    ("duration.getHours() int", |a| in_units(a, 3600 * SECOND)),
    ("duration.getMinutes() int", |a| in_units(a, 60 * SECOND)),
    ("duration.getSeconds() int", |a| in_units(a, SECOND)),
    ("duration.getMilliseconds() int", |a| in_units(a, SECOND / 1000)),
];

pub(in crate::cel) fn format_duration(nanos: i64) -> String {
    format!("{}s", nanos as f64 / SECOND as f64)
}

pub(super) fn from_nanos<'a>(nanos: i128) -> Outcome<Val<'a>> {
    let valid = i128::from(SECONDS_MIN) * i128::from(SECOND)..=Timestamp::MAX.as_nanosecond();
    let time = valid.contains(&nanos).then(|| Timestamp::from_nanosecond(nanos).ok()).flatten();
    time.map(Val::Timestamp).ok_or_else(|| failed("timestamp overflow"))
}

fn in_units<'a>(a: &Args<'_, 'a>, unit_nanos: i64) -> Outcome<Val<'a>> {
    if let Val::Duration(nanos) = a.values[0] { Ok(Val::Int(nanos / unit_nanos)) } else { Err(no_overload()) }
}

fn part<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let Val::Timestamp(time) = a.values[0] else { return Err(no_overload()) };
    let zone = if a.values.len() == 1 {
        TimeZone::UTC
    } else {
        a.meter.units(ZONE_COST)?;
        let name = a.str(1)?;
        zone(name).ok_or_else(|| failed(format!("unknown time zone {name}")))?
    };
    let time = zone.to_datetime(time);
    Ok(Val::Int(match a.name() {
        "getFullYear" => time.year().into(),
        "getMonth" => (time.month() - 1).into(),
        "getDate" => time.day().into(),
        "getDayOfMonth" => (time.day() - 1).into(),
        "getDayOfWeek" => time.weekday().to_sunday_zero_offset().into(),
        "getDayOfYear" => (time.day_of_year() - 1).into(),
        "getHours" => time.hour().into(),
        "getMinutes" => time.minute().into(),
        "getSeconds" => time.second().into(),
        _ => time.millisecond().into(),
    }))
}

/// A zone by its name, or an offset such as `-02:30`.
fn zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else { return TimeZone::get(name).ok() };
    let seconds = i32::from(hours.parse::<i8>().ok()?).abs() * 3600 + i32::from(minutes.parse::<u8>().ok()?) * 60;
    Offset::from_seconds(if name.starts_with('-') { -seconds } else { seconds }).ok().map(TimeZone::fixed)
}
