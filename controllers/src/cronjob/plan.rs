//! Decides which Jobs a CronJob creates and deletes, and computes its status. Pure.

use super::schedule;
use crate::job::end_of;
use crate::objects::{controller_reference, is_terminating, name, uid};
use api_client::events::Level;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// Annotation with the time for which a Job was created.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

#[derive(Debug)]
pub(super) struct Observed<'a> {
    pub cron_job: &'a CronJob,
    /// The Jobs that belong to the CronJob.
    pub jobs: &'a [Arc<Job>],
    /// Uids of active Jobs in the status that no longer exist.
    pub missing: &'a HashSet<String>,
    pub now: Timestamp,
    /// Time zone of schedules without one.
    pub local: &'a TimeZone,
}

impl Observed<'_> {
    pub(super) fn spec(&self) -> &CronJobSpec {
        &self.cron_job.spec
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Note {
    pub level: Level,
    pub reason: &'static str,
    pub message: String,
}

/// A Job to create.
#[derive(Clone, Debug)]
pub(super) struct Start {
    pub time: Timestamp,
    pub job: Job,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub events: Vec<Note>,
    /// Finished Jobs above the history limits.
    pub surplus: Vec<Arc<Job>>,
    /// Without the Job to create.
    pub status: CronJobStatus,
    /// Active Jobs to delete before the new one is created.
    pub replace: Vec<ObjectReference>,
    pub start: Option<Start>,
    /// Time until the next Job is due.
    pub next: Option<Duration>,
}

impl Plan {
    fn warn(&mut self, reason: &'static str, message: String) {
        self.events.push(Note { level: Level::Warning, reason, message });
    }

    fn note(&mut self, reason: &'static str, message: String) {
        self.events.push(Note { level: Level::Normal, reason, message });
    }
}

pub(super) fn plan(observed: &Observed<'_>) -> Plan {
    let surplus = surplus(observed);
    let status = observed.cron_job.status.clone().unwrap_or_default();
    let mut plan = Plan { surplus, status, ..Plan::default() };
    follow_jobs(observed, &mut plan);
    let spec = observed.spec();
    if is_terminating(&observed.cron_job.metadata) {
        return plan;
    }
    if let Some(zone) = spec.time_zone.as_ref().filter(|zone| TimeZone::get(zone).is_err()) {
        plan.warn("UnknownTimeZone", format!("invalid timeZone: {zone:?}: unknown time zone {zone}"));
        return plan;
    }
    if spec.suspend != Some(true) {
        schedule_next(observed, &mut plan);
    }
    plan
}

/// Selects the oldest finished Jobs above the limits.
fn surplus(observed: &Observed<'_>) -> Vec<Arc<Job>> {
    let spec = observed.spec();
    let of_kind = |kind: &str, limit: Option<i32>| {
        let mut jobs: Vec<&Arc<Job>> =
            observed.jobs.iter().filter(|job| end_of(job).is_some_and(|end| end.type_ == kind)).collect();
        let limit = limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(0));
        let count = jobs.len().saturating_sub(limit);
        let started = |job: &Job| job.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
        jobs.sort_by_key(|job| (started(job).is_none(), started(job), name(&job.metadata)));
        jobs.into_iter().take(count).filter(|job| !is_terminating(&job.metadata)).cloned().collect::<Vec<_>>()
    };
    let mut surplus = of_kind("Complete", spec.successful_jobs_history_limit);
    surplus.extend(of_kind("Failed", spec.failed_jobs_history_limit));
    surplus
}

/// Removes Jobs that have finished or are gone from the active ones.
fn follow_jobs(observed: &Observed<'_>, plan: &mut Plan) {
    let mut active = plan.status.active.take().unwrap_or_default();
    let is = |reference: &ObjectReference, job: &Job| reference.uid.as_deref() == Some(uid(&job.metadata));
    active.retain(|reference| !plan.surplus.iter().any(|job| is(reference, job)));
    for job in observed.jobs {
        let position = active.iter().position(|reference| is(reference, job));
        let Some(end) = end_of(job) else {
            if position.is_none() {
                let text = "Saw a job that the controller did not create or forgot";
                plan.warn("UnexpectedJob", format!("{text}: {}", name(&job.metadata)));
            }
            continue;
        };
        if let Some(position) = position {
            active.remove(position);
            let message = format!("Saw completed job: {}, condition: {}", name(&job.metadata), end.type_);
            plan.note("SawCompletedJob", message);
        }
        let completed = job.status.as_ref().and_then(|status| status.completion_time.clone());
        if end.type_ == "Complete" && completed > plan.status.last_successful_time {
            plan.status.last_successful_time = completed;
        }
    }
    active.retain(|reference| {
        let is_missing = reference.uid.as_ref().is_some_and(|uid| observed.missing.contains(uid));
        if is_missing {
            let job = reference.name.as_deref().unwrap_or_default();
            plan.note("MissingJob", format!("Active job went missing: {job}"));
        }
        !is_missing
    });
    plan.status.active = Some(active).filter(|active| !active.is_empty());
}

/// Creates the Job that is due, if the policies allow it.
fn schedule_next(observed: &Observed<'_>, plan: &mut Plan) {
    let (spec, own) = (observed.spec(), name(&observed.cron_job.metadata));
    let text = &spec.schedule;
    if text.contains("TZ") {
        let message = format!(
            "CRON_TZ or TZ used in schedule {text:?} is not officially supported, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
        );
        plan.warn("UnsupportedSchedule", message);
    }
    let schedule = match schedule::parse(observed) {
        Ok(schedule) => schedule,
        Err(error) => return plan.warn("UnparseableSchedule", format!("unparseable schedule: {text:?} : {error}")),
    };
    let due = match schedule::due(observed, &schedule) {
        Ok(due) => due,
        Err(error) => return plan.warn("InvalidSchedule", format!("invalid schedule: {text} : {error}")),
    };
    plan.next = schedule::wait(observed, &schedule);
    let Some(due) = due else { return };
    if due.has_missed_many {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.warn("TooManyMissedTimes", message.to_owned());
    }
    let deadline =
        spec.starting_deadline_seconds.map(|seconds| due.time.checked_add(SignedDuration::from_secs(seconds)));
    if deadline.is_some_and(|deadline| deadline.is_ok_and(|deadline| deadline < observed.now)) {
        let time = due.time.strftime("%a, %d %b %Y %H:%M:%S +0000");
        return plan.warn("MissSchedule", format!("Missed scheduled time to start a job: {time}"));
    }
    let job_name = format!("{own}-{}", due.time.as_second() / 60);
    let active = plan.status.active.clone().unwrap_or_default();
    let last = plan.status.last_schedule_time.as_ref().map(|time| time.0);
    if last == Some(due.time) || active.iter().any(|reference| reference.name.as_ref() == Some(&job_name)) {
        return;
    }
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            return plan.note("JobAlreadyActive", message.to_owned());
        }
        Some("Replace") => plan.replace = active,
        _ => {}
    }
    // An earlier leader may have created this Job without writing the status. Only its name then prevents a second run.
    plan.surplus.retain(|job| name(&job.metadata) != job_name);
    plan.start = Some(Start { time: due.time, job: new_job(observed, job_name, due.time) });
}

fn new_job(observed: &Observed<'_>, name: String, time: Timestamp) -> Job {
    let template = observed.spec().job_template.clone();
    let ObjectMeta { labels, annotations, .. } = template.metadata.unwrap_or_default();
    let mut annotations = annotations.unwrap_or_default();
    annotations.insert(SCHEDULED.to_owned(), local_time(observed, time));
    let metadata = ObjectMeta {
        name: Some(name),
        namespace: observed.cron_job.metadata.namespace.clone(),
        labels,
        annotations: Some(annotations),
        owner_references: Some(vec![controller_reference(observed.cron_job)]),
        ..ObjectMeta::default()
    };
    Job { metadata, spec: template.spec, status: None }
}

/// The time in RFC 3339, in the time zone of the CronJob.
fn local_time(observed: &Observed<'_>, time: Timestamp) -> String {
    let zone = observed.spec().time_zone.as_deref().and_then(|zone| TimeZone::get(zone).ok()).unwrap_or(TimeZone::UTC);
    let offset = zone.to_offset(time);
    if offset.is_zero() { time.to_string() } else { time.display_with_offset(offset).to_string() }
}
