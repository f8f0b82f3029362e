//! Tests of the plan of CronJobs, as tables, and of the controller against a server.

use super::controller::Controller;
use super::plan::{self, Observed, Plan};
use super::schedule;
use crate::objects::{annotation, name};
use crate::testing;
use api_client::testing::Server;
use api_client::worker::Next;
use api_client::{Key, events::Level};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

const CRON_JOB: &str = "/apis/batch/v1/namespaces/a/cronjobs/c";
const JOBS: &str = "/apis/batch/v1/namespaces/a/jobs";

/// A CronJob that was created at 10:00 and has run at `last`.
fn cron_job(spec: &Value, last: &str, active: &[&str]) -> Value {
    let mut object = json!({"apiVersion": "batch/v1", "kind": "CronJob", "status": {},
        "metadata": {"name": "c", "namespace": "a", "uid": "u", "creationTimestamp": "2026-01-01T10:00:00Z"},
        "spec": {"schedule": "0 * * * *", "jobTemplate": {"metadata": {"labels": {"app": "x"}}, "spec": {"template": {}}}}});
    object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    if !last.is_empty() {
        object["status"]["lastScheduleTime"] = json!(format!("2026-01-01T{last}:00Z"));
    }
    let references: Vec<Value> = active.iter().map(|name| json!({"name": name, "uid": name})).collect();
    if !references.is_empty() {
        object["status"]["active"] = json!(references);
    }
    object
}

/// A Job from a short description: its name, hour of start, and condition if it has ended.
fn job(text: &str) -> Arc<Job> {
    let words: Vec<&str> = text.split(' ').collect();
    let time = format!("2026-01-01T{}:00:00Z", words[1]);
    let conditions: Vec<Value> = words.get(2).map(|kind| json!({"type": kind, "status": "True"})).into_iter().collect();
    let mut status = json!({"startTime": time, "conditions": conditions});
    if words.get(2) == Some(&"Complete") {
        status["completionTime"] = json!(time);
    }
    let metadata = json!({"name": words[0], "uid": words[0], "namespace": "a"});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap())
}

fn describe(plan: &Plan) -> String {
    let mut parts: Vec<String> = plan.events.iter().map(|note| note.reason.to_owned()).collect();
    parts.extend(plan.surplus.iter().map(|job| format!("delete {}", name(&job.metadata))));
    parts.extend(plan.replace.iter().map(|job| format!("replace {}", job.name.as_deref().unwrap())));
    parts.extend(plan.start.iter().map(|start| format!("start {}", start.time.strftime("%H:%M"))));
    parts.extend(plan.next.map(|next| format!("wait {}m", next.as_secs() / 60)));
    parts.join("; ")
}

fn run(cron_job: &Value, jobs: &[&str], now: &str) -> Plan {
    let cron_job: CronJob = serde_json::from_value(cron_job.clone()).unwrap();
    let jobs: Vec<_> = jobs.iter().map(|text| job(text)).collect();
    let now = format!("2026-01-01T{now}:00Z").parse().unwrap();
    let missing = HashSet::from(["gone".to_owned()]);
    plan::plan(&Observed { cron_job: &cron_job, jobs: &jobs, missing: &missing, now, local: &TimeZone::UTC })
}

/// Plans a CronJob with this spec that last ran at 10:00, and has these active Jobs.
fn check(spec: Value, active: &[&str], jobs: &[&str], now: &str, expected: &str) {
    let plan = run(&cron_job(&spec, "10:00", active), jobs, now);
    assert_eq!(describe(&plan), expected, "{spec} at {now}");
}

// proves: CT-07
#[test]
fn a_job_starts_at_each_scheduled_time() {
    check(json!({}), &[], &[], "10:30", "wait 30m");
    check(json!({}), &[], &[], "11:01", "start 11:00; wait 59m");
    check(json!({}), &[], &[], "15:30", "start 15:00; wait 30m");
    check(json!({"suspend": true}), &[], &[], "11:01", "");
    check(json!({"schedule": "@every 25m"}), &[], &[], "11:01", "start 10:50; wait 14m");
    check(json!({"schedule": "* * * * *"}), &[], &[], "12:00", "TooManyMissedTimes; start 12:00; wait 1m");
    check(json!({"schedule": "0 0 31 2 *"}), &[], &[], "11:01", "InvalidSchedule");
    check(json!({"schedule": "nonsense"}), &[], &[], "11:01", "UnparseableSchedule");
    check(json!({"timeZone": "Mars/Base"}), &[], &[], "11:01", "UnknownTimeZone");
    check(json!({"schedule": "TZ=UTC 0 * * * *"}), &[], &[], "11:01", "UnsupportedSchedule; start 11:00; wait 59m");
}

// proves: CT-07
#[test]
fn a_job_has_the_name_the_time_and_the_labels_of_its_run() {
    let spec = json!({"schedule": "0 12 * * *", "timeZone": "Europe/Berlin"});
    let start = run(&cron_job(&spec, "10:00", &[]), &[], "11:01").start.unwrap();
    let meta = &start.job.metadata;
    assert_eq!(name(meta), format!("c-{}", start.time.as_second() / 60));
    let scheduled = annotation(meta, "batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!((scheduled, meta.labels.as_ref().unwrap()["app"].as_str()), (Some("2026-01-01T12:00:00+01:00"), "x"));
    let start = run(&cron_job(&json!({}), "10:00", &[]), &[], "11:01").start.unwrap();
    let scheduled = annotation(&start.job.metadata, "batch.kubernetes.io/cronjob-scheduled-timestamp");
    assert_eq!(scheduled, Some("2026-01-01T11:00:00Z"));
}

// proves: CT-07
#[test]
fn the_concurrency_policy_applies_to_active_jobs() {
    let policy = |policy: &str| json!({"concurrencyPolicy": policy});
    let (active, jobs) = (["j"], ["j 10"]);
    check(policy("Allow"), &active, &jobs, "11:01", "start 11:00; wait 59m");
    check(policy("Forbid"), &active, &jobs, "11:01", "JobAlreadyActive; wait 59m");
    check(policy("Replace"), &active, &jobs, "11:01", "replace j; start 11:00; wait 59m");
    check(policy("Forbid"), &active, &["j 10 Complete"], "11:01", "SawCompletedJob; start 11:00; wait 59m");
    check(policy("Forbid"), &["gone"], &[], "11:01", "MissingJob; start 11:00; wait 59m");
}

// proves: CT-07
#[test]
fn a_time_that_was_missed_by_more_than_the_deadline_is_left_out() {
    let deadline = |seconds: i64| json!({"startingDeadlineSeconds": seconds});
    check(deadline(120), &[], &[], "11:01", "start 11:00; wait 59m");
    check(deadline(30), &[], &[], "11:01", "wait 59m");
    check(deadline(i64::MAX), &[], &[], "11:01", "start 11:00; wait 59m");
}

// proves: CT-07
#[test]
fn the_oldest_finished_jobs_above_the_limits_are_deleted() {
    let limits = |succeeded: i32, failed: i32| json!({"successfulJobsHistoryLimit": succeeded, "failedJobsHistoryLimit": failed});
    let jobs = ["a 03 Complete", "b 01 Complete", "c 02 Complete", "d 01 Failed", "e 02 Failed"];
    check(limits(3, 2), &[], &jobs, "10:30", "wait 30m");
    check(limits(1, 1), &[], &jobs, "10:30", "delete b; delete c; delete d; wait 30m");
    check(limits(3, 0), &["d"], &jobs, "10:30", "delete d; delete e; wait 30m");
    let status = run(&cron_job(&limits(9, 9), "10:00", &[]), &jobs, "10:30").status;
    assert_eq!(status.last_successful_time.unwrap().0.to_string(), "2026-01-01T03:00:00Z");
}

#[test]
fn a_finished_job_is_kept_until_the_status_records_its_run() {
    let (spec, jobs) = (json!({"successfulJobsHistoryLimit": 0}), ["c-29454420 11 Complete"]);
    check(spec.clone(), &[], &jobs, "11:01", "start 11:00; wait 59m");
    assert_eq!(describe(&run(&cron_job(&spec, "11:00", &[]), &jobs, "11:01")), "delete c-29454420; wait 59m");
}

#[test]
fn a_job_that_a_user_created_is_reported() {
    let plan = run(&cron_job(&json!({}), "10:00", &[]), &["manual 10"], "10:30");
    let note = &plan.events[0];
    assert_eq!((note.level, note.reason), (Level::Warning, "UnexpectedJob"));
    assert_eq!(note.message, "Saw a job that the controller did not create or forgot: manual");
}

/// The last due time and the time until the next one, as kube-controller-manager estimates them.
#[test]
fn missed_times_are_estimated_from_the_distance_of_the_first_two() {
    let check = |schedule: &str, last: &str, now: &str, due: Option<&str>, wait_minutes: u64| {
        let mut object = cron_job(&json!({"schedule": schedule}), "", &[]);
        object["status"]["lastScheduleTime"] = json!(last);
        let cron_job: CronJob = serde_json::from_value(object).unwrap();
        let now: Timestamp = now.parse().unwrap();
        let observed =
            Observed { cron_job: &cron_job, jobs: &[], missing: &HashSet::new(), now, local: &TimeZone::UTC };
        let schedule = schedule::parse(&observed).unwrap();
        let found = schedule::due(&observed, &schedule).unwrap().map(|due| due.time.to_string());
        let wait = schedule::wait(&observed, &schedule).unwrap();
        assert_eq!((found.as_deref(), wait.as_secs() / 60), (due, wait_minutes), "{schedule:?} at {now}");
    };
    let thursday = "2016-05-19T10:30:00Z";
    check("30 6-16/4 * * 1-5", thursday, "2016-05-20T10:31:00Z", Some("2016-05-20T10:30:00Z"), 239);
    check("30 6-16/4 * * 1-5", thursday, "2016-05-23T10:31:00Z", Some("2016-05-23T10:30:00Z"), 239);
    check("30 10,11,12 * * 1-5", thursday, "2016-05-20T16:30:00Z", None, 66 * 60);
    check("@every 1h", "2016-05-19T10:01:00Z", "2016-05-26T10:00:00Z", Some("2016-05-26T09:01:00Z"), 1);
}

// proves: CT-07
#[tokio::test(start_paused = true)]
async fn a_created_job_becomes_active_and_is_not_created_again() {
    let mut object = cron_job(&json!({"concurrencyPolicy": "Replace"}), "10:00", &["old"]);
    object["metadata"]["uid"] = json!("u");
    let server = Server::with([(CRON_JOB, object)]);
    server.put(&format!("{JOBS}/old"), json!({"metadata": {"name": "old", "namespace": "a", "uid": "old"}}));
    let context = testing::context(&server.client());
    let controller = Controller::new(&context);
    let show = || context.informers.cron_jobs.apply(serde_json::from_value(server.get(CRON_JOB).unwrap()).unwrap());
    show();
    let (key, now) = (Key::new("a", "c"), "2026-01-01T11:01:00Z".parse().unwrap());
    let next = controller.reconcile(key.clone(), now).await.unwrap();
    assert_eq!(next, Next::After(Duration::from_millis(59 * 60_000 + 100)));
    let created = format!("c-{}", now.as_second() / 60 - 1);
    let writes = [format!("DELETE {JOBS}/old"), format!("POST {JOBS}"), format!("PUT {CRON_JOB}/status")];
    assert_eq!(server.writes(), writes);
    let status = &server.get(CRON_JOB).unwrap()["status"];
    assert_eq!((&status["active"][0]["name"], &status["active"][1]), (&json!(created), &Value::Null));
    assert_eq!(status["lastScheduleTime"], "2026-01-01T11:00:00Z");
    assert_eq!(controller.reconcile(key.clone(), now).await.unwrap(), Next::After(Duration::from_secs(1)));
    show();
    let job = server.get(&format!("{JOBS}/{created}")).unwrap();
    context.informers.jobs.apply(serde_json::from_value(job).unwrap());
    assert_eq!(controller.reconcile(key, now).await.unwrap(), next);
    assert_eq!(server.writes(), [""; 0]);
}

// proves: CT-07
#[tokio::test(start_paused = true)]
async fn a_new_schedule_starts_with_its_next_time() {
    let server = Server::with([(CRON_JOB, cron_job(&json!({"schedule": "0 0 1 1 *"}), "10:00", &[]))]);
    let context = testing::context(&server.client());
    let controller = Controller::new(&context);
    let show = || context.informers.cron_jobs.apply(serde_json::from_value(server.get(CRON_JOB).unwrap()).unwrap());
    show();
    server.put(CRON_JOB, cron_job(&json!({"schedule": "0 * * * *"}), "10:00", &[]));
    show();
    let now = "2026-01-01T11:30:00Z".parse().unwrap();
    let next = controller.reconcile(Key::new("a", "c"), now).await.unwrap();
    assert_eq!((next, server.writes().len()), (Next::After(Duration::from_millis(30 * 60_000 + 100)), 0));
}

#[tokio::test(start_paused = true)]
async fn an_old_job_that_cannot_be_deleted_does_not_stop_the_schedule() {
    let server = Server::with([(CRON_JOB, cron_job(&json!({"successfulJobsHistoryLimit": 0}), "10:00", &[]))]);
    let own = server.clone();
    let client = testing::client_with(&server, move |method, _| own.fail_requests((method == "DELETE").then_some(403)));
    let context = testing::context(&client);
    context.informers.cron_jobs.apply(testing::typed(server.get(CRON_JOB).unwrap()));
    let mut old = job("old 10 Complete").as_ref().clone();
    old.metadata.owner_references = Some(vec![testing::typed(json!({"uid": "u", "controller": true}))]);
    context.informers.jobs.apply(old);
    let next = Controller::new(&context).reconcile(Key::new("a", "c"), "2026-01-01T11:01:00Z".parse().unwrap()).await;
    assert_eq!(
        server.writes(),
        [format!("DELETE {JOBS}/old"), format!("POST {JOBS}"), format!("PUT {CRON_JOB}/status")]
    );
    assert_eq!(next.unwrap(), Next::After(Duration::from_millis(59 * 60_000 + 100)));
}

#[tokio::test(start_paused = true)]
async fn another_job_with_the_name_of_an_active_one_does_not_stop_the_schedule() {
    for policy in ["Replace", "Forbid"] {
        let server = Server::with([(CRON_JOB, cron_job(&json!({"concurrencyPolicy": policy}), "10:00", &["old"]))]);
        server.put(&format!("{JOBS}/old"), json!({"metadata": {"name": "old", "namespace": "a", "uid": "other"}}));
        let context = testing::context(&server.client());
        context.informers.cron_jobs.apply(testing::typed(server.get(CRON_JOB).unwrap()));
        let now = "2026-01-01T11:01:00Z".parse().unwrap();
        Controller::new(&context).reconcile(Key::new("a", "c"), now).await.unwrap();
        assert_eq!(server.writes(), [format!("POST {JOBS}"), format!("PUT {CRON_JOB}/status")], "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_the_status_cannot_record_is_not_repeated() {
    let server = Server::with([(CRON_JOB, cron_job(&json!({}), "10:00", &[]))]);
    let own = server.clone();
    let client = testing::client_with(&server, move |method, _| own.fail_requests((method == "PUT").then_some(413)));
    let context = testing::context(&client);
    context.informers.cron_jobs.apply(testing::typed(server.get(CRON_JOB).unwrap()));
    let (controller, now) = (Controller::new(&context), "2026-01-01T11:01:00Z".parse::<Timestamp>().unwrap());
    let name = format!("c-{}", now.as_second() / 60 - 1);
    for _ in 0..3 {
        controller.reconcile(Key::new("a", "c"), now).await.unwrap_err();
        if let Some(job) = server.get(&format!("{JOBS}/{name}")) {
            context.informers.jobs.apply(testing::typed(job));
            server.remove(&format!("{JOBS}/{name}"));
            context.informers.jobs.delete(&Key::new("a", &name));
        }
    }
    assert_eq!(server.writes().iter().filter(|write| write.starts_with("POST")).count(), 1);
}

#[test]
fn an_interval_that_is_longer_than_the_starting_deadline_starts_jobs() {
    let spec = || json!({"schedule": "@every 1h", "startingDeadlineSeconds": 300});
    check(spec(), &[], &[], "11:01", "start 11:00; wait 59m");
    check(spec(), &[], &[], "11:06", "MissSchedule; wait 54m");
    check(spec(), &[], &[], "12:01", "start 12:00; wait 59m");
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_does_not_delay_the_next_one() {
    let server = Server::with([(CRON_JOB, cron_job(&json!({}), "10:00", &[]))]);
    let context = testing::context(&server.client());
    context.informers.cron_jobs.apply(testing::typed(server.get(CRON_JOB).unwrap()));
    let controller = Controller::new(&context);
    let key = controller.queue.next().await;
    controller.queue.done(&key);
    server.fail_requests(Some(500));
    controller.reconcile(key, "2026-01-01T11:59:00Z".parse().unwrap()).await.unwrap_err();
    assert!(tokio::time::timeout(Duration::from_secs(61), controller.queue.next()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_deletion_a_webhook_denies_with_404_is_not_replaced() {
    let server = Server::with([(CRON_JOB, cron_job(&json!({"concurrencyPolicy": "Replace"}), "10:00", &["old"]))]);
    let own = server.clone();
    let client = testing::client_with(&server, move |method, _| own.deny_requests((method == "DELETE").then_some(404)));
    let context = testing::context(&client);
    context.informers.cron_jobs.apply(testing::typed(server.get(CRON_JOB).unwrap()));
    let mut old = job("old 10").as_ref().clone();
    old.metadata.owner_references = Some(vec![testing::typed(json!({"uid": "u", "controller": true}))]);
    context.informers.jobs.apply(old);
    let next = Controller::new(&context).reconcile(Key::new("a", "c"), "2026-01-01T11:01:00Z".parse().unwrap()).await;
    assert_eq!((next.is_err(), server.writes()), (true, vec![format!("DELETE {JOBS}/old")]));
}

#[tokio::test(start_paused = true)]
async fn an_active_job_stays_in_the_status_while_jobs_are_switched_off() {
    let server = Server::default();
    server.serve_no_kinds();
    let context = testing::context(&server.client());
    context.informers.cron_jobs.apply(testing::typed(cron_job(&json!({}), "10:00", &["old"])));
    let outcome =
        Controller::new(&context).reconcile(Key::new("a", "c"), "2026-01-01T10:01:00Z".parse().unwrap()).await;
    assert_eq!((server.requests(), outcome.is_err()), (vec![format!("GET {JOBS}/old")], true));
}
