//! Finds the last time at which a CronJob should have created a Job, and the next one. Pure.

use super::plan::Observed;
use crate::objects::created;
use api_machinery::cron::{self, Schedule};
use jiff::{SignedDuration, Timestamp};
use std::time::Duration;

/// Delay after the scheduled time, because clocks differ (kube-controller-manager: `nextScheduleDelta`).
const MARGIN: SignedDuration = SignedDuration::from_millis(100);
/// Number of missed times from which on an event suggests a deadline.
const MISSED_MANY: i64 = 100;

/// The time for which a Job is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    pub time: Timestamp,
    pub has_missed_many: bool,
}

/// The last time that is not after now.
struct Recent {
    /// The search began here.
    since: Timestamp,
    /// `None` if there is none, or if the estimate of [`recent`] is too late.
    time: Option<Timestamp>,
    missed: i64,
}

/// Parses the schedule with its time zone.
///
/// # Errors
/// It is invalid. The message is that of kube-controller-manager.
pub(super) fn parse(observed: &Observed<'_>) -> Result<Schedule, String> {
    let spec = observed.spec();
    match &spec.time_zone {
        Some(zone) if !spec.schedule.contains("TZ") => cron::parse(&format!("TZ={zone} {}", spec.schedule)),
        _ => cron::parse(&spec.schedule),
    }
}

/// Finds the time for which a Job is due; times before the starting deadline are left out, except for `@every`.
///
/// # Errors
/// The schedule has no times.
pub(super) fn due(observed: &Observed<'_>, schedule: &Schedule) -> Result<Option<Due>, &'static str> {
    let Recent { time, missed, .. } = recent(observed, schedule, true)?;
    Ok(time.map(|time| Due { time, has_missed_many: missed > MISSED_MANY }))
}

/// Time until the next Job is due; `None` if there will be none.
pub(super) fn wait(observed: &Observed<'_>, schedule: &Schedule) -> Option<Duration> {
    let after = match recent(observed, schedule, false) {
        Ok(Recent { time: Some(time), .. }) => time,
        Ok(Recent { since, missed: 0, .. }) => since,
        _ => observed.now,
    };
    let next = schedule.next(after, observed.local)?.checked_add(MARGIN).ok()?;
    Some(Duration::try_from(next.duration_since(observed.now)).unwrap_or_default())
}

/// Finds the last time since the last Job, or since the creation of the CronJob. As in kube-controller-manager, the number of
/// missed times and the begin of the search are estimated from the distance of the first two times.
fn recent(observed: &Observed<'_>, schedule: &Schedule, has_deadline: bool) -> Result<Recent, &'static str> {
    let (status, now) = (observed.cron_job.status.as_ref(), observed.now);
    let last = status.and_then(|status| status.last_schedule_time.as_ref());
    let mut since = last.map_or_else(|| created(&observed.cron_job.metadata), |time| time.0);
    // Unlike in kube-controller-manager, `@every` is not counted from the deadline. An interval that is longer than
    // `startingDeadlineSeconds` would then never start a Job.
    if let Some(seconds) = observed.spec().starting_deadline_seconds.filter(|_| has_deadline && !schedule.is_interval())
    {
        let deadline = now.checked_sub(SignedDuration::from_secs(seconds));
        since = since.max(deadline.unwrap_or(Timestamp::MIN));
    }
    let next = |after| schedule.next(after, observed.local);
    let none = "time difference between two schedules is less than 1 second";
    let first = next(since).ok_or(none)?;
    if now < first {
        return Ok(Recent { since, time: None, missed: 0 });
    }
    let second = next(first).ok_or(none)?;
    if now < second {
        return Ok(Recent { since, time: Some(first), missed: 0 });
    }
    let distance = second.duration_since(first).as_secs().max(1);
    let missed = now.duration_since(first).as_secs() / distance + 1;
    let start = first.checked_add(SignedDuration::from_secs((missed - 2) * distance)).unwrap_or(now);
    Ok(Recent { since, time: schedule.last(start, now, observed.local), missed })
}
