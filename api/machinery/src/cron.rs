//! Schedules of CronJobs, such as `*/5 * * * *` or `@every 1h`. Syntax, times and messages are those of `robfig/cron`, the
//! library that Kubernetes uses.

mod parse;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

pub use parse::parse;

/// A schedule without a time within this number of years has none (`robfig/cron`: 5).
const YEARS_MAX: i16 = 5;

/// The times of a schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    times: Times,
    /// The zone in a prefix such as `TZ=Europe/Berlin`.
    zone: Option<TimeZone>,
}

#[derive(Clone, Debug)]
enum Times {
    Fields(Fields),
    /// The delay after the previous time: whole seconds, at least one.
    Every(SignedDuration),
}

/// The allowed values of each field. Value `n` is bit `n`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    /// Bit 0 is Sunday.
    weekdays: u64,
    /// True if a day must have both an allowed number and an allowed weekday. This is the case if either field is `*`;
    /// otherwise one of both is enough.
    needs_both_days: bool,
}

impl Schedule {
    /// True for `@every`, whose times depend on the time from which they are counted.
    pub fn is_interval(&self) -> bool {
        matches!(self.times, Times::Every(_))
    }

    /// The first time after `after`. `local` is the zone of schedules that have none.
    pub fn next(&self, after: Timestamp, local: &TimeZone) -> Option<Timestamp> {
        let start = Timestamp::from_second(after.as_second()).ok()?;
        match &self.times {
            Times::Every(delay) => start.checked_add(*delay).ok(),
            Times::Fields(fields) => {
                let first = start.checked_add(SignedDuration::from_secs(1)).ok()?;
                fields.at_or_after(first, self.zone.as_ref().unwrap_or(local))
            }
        }
    }

    /// The last time after `after` that is not after `until`. The effort does not depend on the number of times between them.
    pub fn last(&self, after: Timestamp, until: Timestamp, local: &TimeZone) -> Option<Timestamp> {
        let next = |after| self.next(after, local).filter(|time| *time <= until);
        let mut found = next(after)?;
        if let Times::Every(delay) = self.times {
            let steps = until.duration_since(found).as_secs() / delay.as_secs();
            return found.checked_add(SignedDuration::from_secs(steps * delay.as_secs())).ok();
        }
        // No time follows `end`.
        let mut end = until.as_second();
        while end - found.as_second() > 1 {
            let middle = found.as_second().midpoint(end);
            match Timestamp::from_second(middle).ok().and_then(next) {
                Some(time) => found = time,
                None => end = middle,
            }
        }
        Some(next(found).unwrap_or(found))
    }
}

impl Fields {
    /// Finds the first matching time. It is skipped if the clocks are set forward over it, and occurs twice if they are set
    /// back over it.
    fn at_or_after(&self, mut time: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        // A field such as `,` allows no value.
        if [self.minutes, self.hours, self.months, self.days | self.weekdays].contains(&0) {
            return None;
        }
        let year_max = zone.to_datetime(time).year().saturating_add(YEARS_MAX);
        loop {
            let local = zone.to_datetime(time);
            let date = local.date();
            if date.year() > year_max {
                return None;
            }
            let (minute, second) = (i64::from(local.minute()), i64::from(local.second()));
            let begin_of = |date: Date| date.to_zoned(zone.clone()).map(|begin| begin.timestamp());
            let after = |seconds: i64| time.checked_add(SignedDuration::from_secs(seconds));
            let next = if !has(self.months, date.month()) {
                date.last_of_month().tomorrow().and_then(begin_of)
            } else if !self.has_day(date) {
                date.tomorrow().and_then(begin_of)
            } else if !has(self.hours, local.hour()) {
                after(3600 - minute * 60 - second)
            } else if !has(self.minutes, local.minute()) || second != 0 {
                after(60 - second)
            } else {
                return Some(time);
            };
            // If the clocks were set back over midnight, the next day has already begun once.
            let next = next.ok()?;
            time = if next > time { next } else { after(60 - second).ok()? };
        }
    }

    fn has_day(&self, date: Date) -> bool {
        let (day, weekday) = (has(self.days, date.day()), has(self.weekdays, date.weekday().to_sunday_zero_offset()));
        if self.needs_both_days { day && weekday } else { day || weekday }
    }
}

fn has(values: u64, value: i8) -> bool {
    values & (1 << value) != 0
}

#[cfg(test)]
mod tests;
