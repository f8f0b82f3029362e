//! Tests of the plan and the status of Jobs, as tables. `reconciling` tests the controller against a server.

mod reconciling;

use super::backoff::Failures;
use super::observed::{INDEX, INDEX_FAILURES, Observed, TRACKING};
use super::plan::{self, Action, Plan, listed};
use super::track::{self, Tracking};
use crate::objects::{annotation, name};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

const NOW: &str = "2026-01-01T01:00:00Z";
/// The status of a Job that started at midnight.
const STARTED: &str = r#"{"startTime": "2026-01-01T00:00:00Z"}"#;

fn job(spec: &Value, status: &Value) -> Job {
    let template = json!({"metadata": {"labels": {"job-name": "j"}},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}});
    let mut object = json!({"metadata": {"name": "j", "namespace": "a", "uid": "u"}, "status": status,
        "spec": {"parallelism": 1, "completions": 1, "template": template}});
    for (key, value) in spec.as_object().unwrap() {
        match key.as_str() {
            "deleted" => object["metadata"]["deletionTimestamp"] = json!(NOW),
            "restartPolicy" => object["spec"]["template"]["spec"]["restartPolicy"] = value.clone(),
            _ => object["spec"][key] = value.clone(),
        }
    }
    serde_json::from_value(object).unwrap()
}

/// A pod from a short description, such as `p1 Failed index=0 exit=3`. Pods end at midnight unless they have another `minute`.
fn pod(text: &str) -> Arc<Pod> {
    let mut words = text.split(' ');
    let name = words.next().unwrap();
    let mut object = json!({"metadata": {"name": name, "uid": name, "namespace": "a", "finalizers": [TRACKING],
        "annotations": {}, "creationTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": "Pending"}});
    let mut container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"terminated": {"exitCode": 1, "finishedAt": "2026-01-01T00:00:00Z"}}});
    for word in words {
        match word.split_once('=').unwrap_or((word, "")) {
            ("index", index) => object["metadata"]["annotations"][INDEX] = json!(index),
            ("failures", count) => object["metadata"]["annotations"][INDEX_FAILURES] = json!(count),
            ("exit", code) => container["state"]["terminated"]["exitCode"] = json!(code.parse::<i32>().unwrap()),
            ("minute", minute) => {
                container["state"]["terminated"]["finishedAt"] = json!(format!("2026-01-01T00:{minute}:00Z"));
            }
            ("restarts", count) => container["restartCount"] = json!(count.parse::<i32>().unwrap()),
            ("condition", kind) => object["status"]["conditions"] = json!([{"type": kind, "status": "True"}]),
            ("terminating", _) => object["metadata"]["deletionTimestamp"] = json!(NOW),
            ("counted", _) => object["metadata"]["finalizers"] = json!([]),
            (phase, _) => object["status"]["phase"] = json!(phase),
        }
    }
    object["status"]["containerStatuses"] = json!([container]);
    Arc::new(serde_json::from_value(object).unwrap())
}

fn names(pods: &[Arc<Pod>]) -> String {
    pods.iter().map(|pod| name(&pod.metadata)).collect::<Vec<_>>().join(" ")
}

fn describe(plan: &Plan, tracking: &Tracking) -> String {
    let mut parts = match &plan.action {
        Action::Nothing => vec![],
        Action::Stop(pods) if pods.is_empty() => vec![],
        Action::Stop(pods) => vec![format!("stop {}", names(pods))],
        Action::Remove(pods) => vec![format!("remove {}", names(pods))],
        Action::Create(missing) => {
            match missing.iter().filter_map(|pod| Some(pod.index?.to_string())).collect::<Vec<_>>() {
                indexes if indexes.is_empty() => vec![format!("create {}", missing.len())],
                indexes => vec![format!("create {}", indexes.join(","))],
            }
        }
    };
    parts.extend(plan.recheck.map(|time| format!("wait {time:?}")));
    parts
        .extend(Some(&tracking.release).filter(|pods| !pods.is_empty()).map(|pods| format!("release {}", names(pods))));
    let status = &tracking.status;
    let [succeeded, failed] = listed(status);
    parts.extend(Some(succeeded).filter(|uids| !uids.is_empty()).map(|uids| format!("succeeded+{}", uids.join(","))));
    parts.extend(Some(failed).filter(|uids| !uids.is_empty()).map(|uids| format!("failed+{}", uids.join(","))));
    for (key, count) in [("succeeded", status.succeeded), ("failed", status.failed)] {
        parts.extend(count.map(|count| format!("{key}={count}")));
    }
    parts.extend(status.completed_indexes.iter().map(|indexes| format!("completed={indexes}")));
    parts.extend(status.failed_indexes.iter().filter(|text| !text.is_empty()).map(|text| format!("lost={text}")));
    let conditions = status.conditions.iter().flatten().filter(|condition| condition.status == "True");
    parts.extend(conditions.map(|one| format!("{}:{}", one.type_, one.reason.as_deref().unwrap_or_default())));
    parts.join("; ")
}

fn observed<'a>(job: &'a Job, pods: &'a [Arc<Pod>], released: &'a HashSet<String>) -> Observed<'a> {
    let now = NOW.parse::<Timestamp>().unwrap();
    Observed { job, spec: job.spec.as_ref().unwrap(), pods, released, failures: Failures::default(), now }
}

fn run(job: &Job, pods: &[Arc<Pod>]) -> (Plan, Tracking) {
    let released = HashSet::new();
    let observed = observed(job, pods, &released);
    let plan = plan::plan(&observed);
    let tracking = track::track(&observed, &plan, true);
    (plan, tracking)
}

/// The first pod that the plan creates.
fn first_new_pod(job: &Job, pods: &[Arc<Pod>]) -> Pod {
    let released = HashSet::new();
    let observed = observed(job, pods, &released);
    let Action::Create(missing) = plan::plan(&observed).action else { panic!("a pod is missing") };
    missing[0].build(&observed)
}

fn check_with(spec: &Value, status: &Value, pods: &[&str], expected: &str) {
    let all: Vec<_> = pods.iter().map(|text| pod(text)).collect();
    let (plan, tracking) = run(&job(spec, status), &all);
    assert_eq!(describe(&plan, &tracking), expected, "{spec} with {pods:?}");
}

fn check(spec: Value, pods: &[&str], expected: &str) {
    check_with(&spec, &serde_json::from_str(STARTED).unwrap(), pods, expected);
}

// proves: CT-06
#[test]
fn pods_run_until_enough_have_succeeded() {
    check(json!({}), &[], "create 1");
    check(json!({"parallelism": 3, "completions": 5}), &["p1 Running"], "create 2");
    check(json!({"parallelism": 9000, "completions": i32::MAX}), &[], "create 500");
    check(json!({"parallelism": 0}), &[], "");
    let done = "release p1; succeeded+p1; SuccessCriteriaMet:CompletionsReached";
    check(json!({}), &["p1 Succeeded"], done);
    check(json!({"parallelism": 2, "completions": 2}), &["p1 Succeeded", "p2 Running"], "release p1; succeeded+p1");
    check(json!({"parallelism": 1}), &["p1 Running", "p2 Pending"], "remove p2");
    let any = || json!({"parallelism": 2, "completions": null});
    check(any(), &["p1 Running"], "create 1");
    check(any(), &["p1 Succeeded", "p2 Running"], "release p1; succeeded+p1");
    check(any(), &["p1 Succeeded"], done);
}

// proves: CT-06
#[test]
fn failed_pods_are_replaced_up_to_the_limit() {
    let failed = "release p1; failed+p1; FailureTarget:BackoffLimitExceeded";
    check(json!({}), &["p1 Failed"], "create 1; release p1; failed+p1");
    check(json!({}), &["p1 Running terminating"], "create 1; release p1; failed+p1");
    check(json!({"podReplacementPolicy": "Failed"}), &["p1 Running terminating"], "");
    check(json!({"podReplacementPolicy": "Failed"}), &["p1 Failed terminating"], "create 1; release p1; failed+p1");
    check(json!({"backoffLimit": 0}), &["p1 Failed"], failed);
    let both = "stop p2; release p1 p2; failed+p1,p2; FailureTarget:BackoffLimitExceeded";
    check(json!({"backoffLimit": 0}), &["p1 Failed", "p2 Running"], both);
    let restarts = |limit: i32| json!({"restartPolicy": "OnFailure", "backoffLimit": limit});
    check(restarts(3), &["p1 Running restarts=2"], "");
    check(
        restarts(3),
        &["p1 Running restarts=3"],
        "stop p1; release p1; failed+p1; FailureTarget:BackoffLimitExceeded",
    );
    check(
        restarts(0),
        &["p1 Running restarts=1"],
        "stop p1; release p1; failed+p1; FailureTarget:BackoffLimitExceeded",
    );
}

// proves: CT-06
#[test]
fn the_delay_after_failures_doubles() {
    check(json!({}), &["p1 Failed minute=59"], "create 1; release p1; failed+p1");
    let recent = |count: usize| {
        let failures = Failures { count, last: Some("2026-01-01T00:59:55Z".parse().unwrap()) };
        failures.delay(NOW.parse().unwrap()).as_secs()
    };
    assert_eq!([1, 2, 3, 7, 1_000_000].map(recent), [5, 15, 35, 595, 595]);
    let pods = ["p1 Failed minute=50", "p2 Failed minute=52", "p3 Failed minute=54"].map(pod);
    let [first, second, third] = &pods;
    let at = |minute: i32| Some(format!("2026-01-01T00:{minute}:00Z").parse().unwrap());
    let before = Failures { count: 4, last: at(10) };
    assert_eq!(before.after(&[], &[first, third]), Failures { count: 6, last: at(54) });
    assert_eq!(before.after(&[second], &[first, third]), Failures { count: 1, last: at(54) });
    assert_eq!(before.after(&[third], &[]), Failures::default());
    assert_eq!(before.after(&[], &[]), before);
}

// proves: CT-06
#[test]
fn a_job_fails_after_its_deadline_unless_it_is_suspended() {
    let deadline = |seconds: i64| json!({"activeDeadlineSeconds": seconds});
    check(deadline(3700), &["p1 Running"], "wait 100s");
    check(deadline(3600), &["p1 Running"], "stop p1; release p1; failed+p1; FailureTarget:DeadlineExceeded");
    check(json!({"activeDeadlineSeconds": 1, "suspend": true}), &["p1 Running"], "remove p1; Suspended:JobSuspended");
}

// proves: CT-06
#[test]
fn a_resumed_job_starts_again() {
    let spec = json!({});
    let suspended = json!({"conditions": [{"type": "Suspended", "status": "True", "reason": "JobSuspended"}]});
    let (_, tracking) = run(&job(&spec, &suspended), &[]);
    assert_eq!(
        (tracking.event, tracking.status.start_time.unwrap().0.to_string().as_str()),
        (Some(("Resumed", "Job resumed")), NOW)
    );
    let started = serde_json::from_str(STARTED).unwrap();
    let (_, tracking) = run(&job(&json!({"suspend": true}), &started), &[]);
    assert_eq!((tracking.event, tracking.status.start_time), (Some(("Suspended", "Job suspended")), None));
}

// proves: CT-06
#[test]
fn each_index_gets_a_pod_until_one_has_succeeded() {
    let indexed = |parallelism: i32| json!({"completionMode": "Indexed", "parallelism": parallelism, "completions": 4});
    check(indexed(2), &[], "create 0,1");
    check(
        indexed(2),
        &["p0 Succeeded index=0", "p1 Running index=1"],
        "create 2; release p0; succeeded=1; completed=0",
    );
    check(indexed(4), &["a Running index=1", "b Pending index=1", "c Running", "d Running index=4"], "remove d c b");
    let status = json!({"startTime": "2026-01-01T00:00:00Z", "completedIndexes": "0-2", "succeeded": 3});
    let done = "release p3; succeeded=4; completed=0-3; SuccessCriteriaMet:CompletionsReached";
    check_with(&indexed(4), &status, &["p3 Succeeded index=3"], done);
    let spec = json!({"completionMode": "Indexed", "completions": 2});
    let pod = first_new_pod(&job(&spec, &json!({})), &[]);
    let spec = pod.spec.as_ref().unwrap();
    let variable = &spec.containers[0].env.as_ref().unwrap()[0];
    assert_eq!((spec.hostname.as_deref(), variable.name.as_str()), (Some("j-0"), "JOB_COMPLETION_INDEX"));
    assert_eq!(pod.metadata.labels.as_ref().unwrap()[INDEX], "0");
    assert_eq!(pod.metadata.generate_name.as_deref(), Some("j-0-"));
}

// proves: CT-06
#[test]
fn each_index_has_its_own_limit_of_failures() {
    let spec = |limit: Value| {
        json!({"completionMode": "Indexed", "parallelism": 2, "completions": 2,
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1, "maxFailedIndexes": limit})
    };
    let other = "p1 Running index=1";
    check(spec(json!(null)), &["p0 Failed index=0", other], "create 0");
    check(spec(json!(null)), &["p0 Failed index=0", "q0 Running index=0", other], "release p0; failed+p0");
    check(spec(json!(null)), &["p0 Failed index=0 failures=1", other], "release p0; failed+p0; lost=0");
    let exceeded = "stop p1; release p0 p1; failed+p0,p1; lost=0; FailureTarget:MaxFailedIndexesExceeded";
    check(spec(json!(0)), &["p0 Failed index=0 failures=1", other], exceeded);
    let failed = "release p0 p1; failed+p0; succeeded=1; completed=1; lost=0; FailureTarget:FailedIndexes";
    check(spec(json!(null)), &["p0 Failed index=0 failures=1", "p1 Succeeded index=1"], failed);
    let started = serde_json::from_str(STARTED).unwrap();
    let new = first_new_pod(&job(&spec(json!(null)), &started), &[pod("p0 Failed index=0"), pod(other)]);
    assert_eq!(annotation(&new.metadata, INDEX_FAILURES), Some("1"));
}

// proves: CT-06
#[test]
fn a_failure_policy_selects_the_effect_of_a_failed_pod() {
    let spec = |action: &str, rule: Value| {
        let mut rule = rule;
        rule["action"] = json!(action);
        json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule]}})
    };
    let codes = |operator: &str| json!({"onExitCodes": {"operator": operator, "values": [3, 4]}});
    let disrupted = || json!({"onPodConditions": [{"type": "DisruptionTarget"}]});
    let limit = "release p1; failed+p1; FailureTarget:BackoffLimitExceeded";
    let ignored = "create 1; release p1";
    let fails = "release p1; failed+p1; FailureTarget:PodFailurePolicy";
    check(spec("Ignore", codes("In")), &["p1 Failed exit=3"], ignored);
    check(spec("Ignore", codes("In")), &["p1 Failed exit=5"], limit);
    check(spec("Ignore", codes("NotIn")), &["p1 Failed exit=5"], ignored);
    check(spec("Ignore", codes("NotIn")), &["p1 Failed exit=0"], limit);
    check(spec("Ignore", disrupted()), &["p1 Failed condition=DisruptionTarget"], ignored);
    check(spec("Count", disrupted()), &["p1 Failed condition=DisruptionTarget"], limit);
    check(spec("FailJob", codes("In")), &["p1 Failed exit=4"], fails);
    check(spec("FailJob", disrupted()), &["p1 Failed condition=DisruptionTarget"], fails);
    let message = |rule: Value, text: &str| {
        let job = job(&spec("FailJob", rule), &serde_json::from_str(STARTED).unwrap());
        run(&job, &[pod(text)]).0.end.unwrap().message
    };
    let by_code = "Container c for pod a/p1 failed with exit code 4 matching FailJob rule at index 0";
    assert_eq!(message(codes("In"), "p1 Failed exit=4"), by_code);
    let by_condition = "Pod a/p1 has condition DisruptionTarget matching FailJob rule at index 0";
    assert_eq!(message(disrupted(), "p1 Failed condition=DisruptionTarget"), by_condition);
}

#[test]
fn a_pod_that_was_removed_for_a_suspension_does_not_match_the_failure_policy() {
    let rule = json!({"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [42]}});
    let spec = json!({"suspend": true, "podFailurePolicy": {"rules": [rule]}});
    let job = job(&spec, &serde_json::from_str(STARTED).unwrap());
    let end = run(&job, &[pod("p1 Failed exit=143 terminating counted")]).0.end;
    assert!(end.is_none(), "{end:?}");
}

// proves: CT-06
#[test]
fn a_success_policy_ends_a_job_early() {
    let spec = |rule: Value| json!({"completionMode": "Indexed", "parallelism": 3, "completions": 3, "successPolicy": {"rules": [rule]}});
    let pods = ["p0 Succeeded index=0", "p1 Running index=1", "p2 Running index=2"];
    let met = "release p0; succeeded=1; completed=0; SuccessCriteriaMet:SuccessPolicy";
    let not_met = "release p0; succeeded=1; completed=0";
    check(spec(json!({"succeededCount": 1})), &pods, met);
    check(spec(json!({"succeededCount": 2})), &pods, not_met);
    check(spec(json!({"succeededIndexes": "0"})), &pods, met);
    check(spec(json!({"succeededIndexes": "0-1"})), &pods, not_met);
    check(spec(json!({"succeededIndexes": "0-1", "succeededCount": 1})), &pods, met);
}

#[test]
fn a_success_policy_stops_pods_only_after_the_success_is_stored() {
    let rules = json!({"rules": [{"succeededIndexes": "0"}]});
    let spec = json!({"completionMode": "Indexed", "parallelism": 2, "completions": 2, "successPolicy": rules});
    let pods = [pod("p0 Succeeded index=0"), pod("p1 Running index=1")];
    let (plan, tracking) = run(&job(&spec, &json!({})), &pods);
    assert!(matches!(plan.action, Action::Nothing) && tracking.end.is_none());
    let (plan, tracking) = run(&job(&spec, &json!(tracking.status)), &pods);
    assert!(matches!(plan.action, Action::Stop(pods) if names(&pods) == "p1"));
    assert!(tracking.end.is_some_and(|end| end.is_success));
}

#[test]
fn pods_that_a_success_policy_stops_in_several_rounds_are_not_counted() {
    let rules = json!({"rules": [{"succeededIndexes": "0"}]});
    let spec = json!({"completionMode": "Indexed", "parallelism": 502, "completions": 502, "successPolicy": rules});
    let phase = |index: u32| if index == 0 { "Succeeded" } else { "Running" };
    let pods: Vec<_> = (0..502).map(|index| pod(&format!("p{index} {} index={index}", phase(index)))).collect();
    let (plan, _) = run(&job(&spec, &json!({})), &pods);
    assert!(matches!(plan.action, Action::Remove(pods) if pods.len() == 500));
}

// proves: CT-06
#[test]
fn a_pod_counts_once() {
    let status = |list: &str| json!({"startTime": "2026-01-01T00:00:00Z", "failed": 1, "uncountedTerminatedPods": {list: ["p1"]}});
    check_with(&json!({}), &status("failed"), &["p1 Failed"], "create 1; release p1; failed+p1; failed=1");
    check_with(&json!({}), &status("failed"), &["p1 Failed counted"], "create 1; failed=2");
    check_with(&json!({}), &status("failed"), &[], "create 1; failed=2");
    let done = "succeeded=1; failed=1; SuccessCriteriaMet:CompletionsReached";
    check_with(&json!({}), &status("succeeded"), &["p1 Succeeded counted"], done);
    check(json!({"deleted": true}), &["p1 Running", "p2 Failed"], "release p1 p2; failed+p2");
    let many: Vec<_> = (0..600).map(|number| pod(&format!("p{number} Failed"))).collect();
    let (_, tracking) = run(&job(&json!({"backoffLimit": 9}), &json!({})), &many);
    assert_eq!((tracking.release.len(), listed(&tracking.status)[1].len(), tracking.end), (500, 500, None));
}

#[test]
fn a_job_is_finished_when_its_pods_have_ended_and_are_counted() {
    let job = job(&json!({"backoffLimit": 0}), &serde_json::from_str(STARTED).unwrap());
    let (_, tracking) = run(&job, &[pod("p1 Failed"), pod("p2 Running")]);
    let (mut status, end, now) = (tracking.status, tracking.end.unwrap(), NOW.parse().unwrap());
    assert_eq!((status.active, status.terminating), (None, Some(1)));
    assert!(!track::finish(&mut status, &end, now), "the pods are not counted");
    track::count(&mut status, &HashSet::new());
    assert!(!track::finish(&mut status, &end, now), "a pod is terminating");
    status.terminating = Some(0);
    assert!(track::finish(&mut status, &end, now));
    assert_eq!((status.failed, status.completion_time), (Some(2), None));
    assert_eq!(status.conditions.unwrap().last().unwrap().type_, "Failed");
}

/// Parsing its annotation for each other pod would take minutes without optimization.
#[test]
fn the_last_failed_pod_of_an_index_is_evaluated_once() {
    let spec = json!({"completionMode": "Indexed", "backoffLimit": i32::MAX, "backoffLimitPerIndex": 5});
    let mut pods = vec![pod(&format!("last Failed index=0 failures={}2", "0".repeat(1_000_000)))];
    pods.extend((0..10_000).map(|number| pod(&format!("p{number} Failed index=0"))));
    let new = first_new_pod(&job(&spec, &serde_json::from_str(STARTED).unwrap()), &pods);
    assert_eq!(annotation(&new.metadata, INDEX_FAILURES), Some("3"));
}

/// Sorting by index would parse it again and again.
#[test]
fn an_index_with_many_leading_zeros_is_not_parsed() {
    for (zeros, expected) in [(19, Some(7)), (20, None)] {
        assert_eq!(super::observed::index_of(&pod(&format!("p Running index={}7", "0".repeat(zeros)))), expected);
    }
}
