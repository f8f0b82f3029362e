use super::*;
use crate::resources::testing::{created, errors_of, merged, messages, row, updated, with_cx};
use serde_json::json;

fn job(spec: Value) -> Value {
    let object = json!({
        "metadata": {"name": "once", "uid": "u-1", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "x:1"}]}}},
    });
    merged(&object, &json!({"spec": spec}))
}

fn condition(kind: &str) -> Value {
    json!({"type": kind, "status": "True"})
}

// proves: AG-03, AM-33
#[test]
fn a_new_job_gets_labels_and_a_selector_of_its_own() {
    let object = created(&Job, job(json!({})));
    let (spec, labels) = (&object["spec"], &object["spec"]["template"]["metadata"]["labels"]);
    assert_eq!(
        *labels,
        json!({"batch.kubernetes.io/controller-uid": "u-1", "batch.kubernetes.io/job-name": "once",
            "controller-uid": "u-1", "job-name": "once"})
    );
    assert_eq!(object["metadata"]["labels"], *labels);
    assert_eq!(spec["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u-1"}}));
    assert_eq!([&spec["completions"], &spec["parallelism"], &spec["backoffLimit"]], [1, 1, 6]);
    assert_eq!([&spec["completionMode"], &spec["podReplacementPolicy"]], ["NonIndexed", "TerminatingOrFailed"]);
    assert_eq!([&spec["suspend"], &spec["manualSelector"]], [false, false]);
    assert_eq!(errors_of(&Job, job(json!({}))), [""; 0]);
    let queue = created(&Job, job(json!({"parallelism": 3})));
    assert_eq!(queue["spec"].get("completions"), None, "the pods decide when the work is complete");
}

// proves: AG-03, AM-33
#[test]
fn invalid_jobs_get_the_messages_of_kube_apiserver() {
    let rule = |rule: Value| json!({"podFailurePolicy": {"rules": [rule]}});
    for (spec, want) in [
        (
            json!({"template": {"spec": {"restartPolicy": null}}}),
            "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\"",
        ),
        (
            json!({"completionMode": "Indexed", "parallelism": 2}),
            "spec.completions: Required value: when completion mode is Indexed",
        ),
        (
            json!({"backoffLimitPerIndex": 1}),
            "spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode",
        ),
        (
            json!({"completionMode": "Indexed", "completions": 2, "successPolicy": {"rules": [{"succeededIndexes": "0-5"}]}}),
            "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"0-5\": error parsing succeededIndexes: too large \
             index: \"5\"",
        ),
        (
            rule(json!({"action": "Ignore"})),
            "spec.podFailurePolicy.rules[0]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required",
        ),
        (
            rule(json!({"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [2, 0]}})),
            "spec.podFailurePolicy.rules[0].action: Invalid value: \"FailIndex\": requires the backoffLimitPerIndex to be set; \
             spec.podFailurePolicy.rules[0].onExitCodes.values[1]: Invalid value: 0: must not be 0 for the In operator; \
             spec.podFailurePolicy.rules[0].onExitCodes.values: Invalid value: [2,0]: must be ordered",
        ),
        (
            json!({"managedBy": "acme"}),
            "spec.managedBy: Invalid value: \"acme\": must be a domain-prefixed path (such as \"acme.io/foo\")",
        ),
    ] {
        assert_eq!(errors_of(&Job, job(spec)).join("; "), want);
    }
    let mut foreign = job(json!({}));
    foreign["spec"]["selector"] = json!({"matchLabels": {"a": "b"}});
    let errors = errors_of(&Job, foreign);
    assert!(errors[0].ends_with("`selector` not auto-generated"), "{errors:?}");
}

// proves: AG-03
#[test]
fn only_a_suspended_job_without_pods_gets_other_resources_and_nodes() {
    let template = json!({"template": {"spec": {"nodeSelector": {"zone": "a"}}}});
    let change = |old: &Value, spec: &Value| {
        let new = updated(&Job, merged(old, &json!({"spec": spec})), old);
        messages(Job.validate_update(&new, old))
    };
    let suspended = created(&Job, job(json!({"suspend": true})));
    let running = created(&Job, job(json!({})));
    assert_eq!(change(&suspended, &template), [""; 0]);
    let errors = change(&running, &template);
    assert!(errors.len() == 1 && errors[0].starts_with("spec.template: Invalid value: "), "{errors:?}");
    let errors = change(&suspended, &json!({"template": {"spec": {"hostNetwork": true}}}));
    assert!(errors.len() == 1 && errors[0].starts_with("spec.template.spec: Invalid value: "), "{errors:?}");
    assert_eq!(change(&running, &json!({"parallelism": 4, "suspend": true, "backoffLimit": 1})), [""; 0]);
    assert_eq!(
        change(&running, &json!({"completions": 4})),
        ["spec.completions: Invalid value: 4: field is immutable"]
    );

    let indexed = created(&Job, job(json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2})));
    assert_eq!(change(&indexed, &json!({"completions": 4, "parallelism": 4})), [""; 0]);
    assert_eq!(
        change(&indexed, &json!({"completions": 4})),
        ["spec.completions: Invalid value: 4: can only be modified in tandem with spec.parallelism"]
    );
}

// proves: AG-03, AM-35
#[test]
fn a_status_must_be_consistent_and_must_not_go_back() {
    let with = |status: Value| merged(&created(&Job, job(json!({}))), &json!({"status": status}));
    let running = with(json!({"startTime": "2026-01-01T00:00:01Z", "active": 1, "succeeded": 2}));
    let done =
        with(json!({"startTime": "2026-01-01T00:00:01Z", "succeeded": 3, "completionTime": "2026-01-01T00:00:05Z",
        "conditions": [condition("SuccessCriteriaMet"), condition("Complete")]}));
    let check = |new: &Value, old: &Value| messages(Job.validate_status_update(new, old));
    assert_eq!(check(&done, &running), [""; 0]);
    assert_eq!(
        check(&merged(&done, &json!({"status": {"completionTime": null, "active": 1}})), &running),
        [
            "status.completionTime: Required value: completionTime is required for Complete jobs",
            "status.active: Invalid value: 1: active>0 is invalid for finished job",
        ]
    );
    assert_eq!(
        check(&running, &done),
        [
            "status.conditions: Invalid value: cannot disable the terminal Complete=True condition",
            "status.succeeded: Invalid value: 2: cannot decrease the succeeded counter",
            "status.conditions: Invalid value: cannot disable the SuccessCriteriaMet=True condition",
        ]
    );
    assert_eq!(
        check(&with(json!({"completedIndexes": "0", "ready": 1})), &with(json!({}))),
        [
            "status.completedIndexes: Invalid value: \"0\": cannot set non-empty completedIndexes when non-indexed completion \
             mode",
            "status.ready: Invalid value: 1: cannot set more ready pods than active",
        ]
    );
}

// proves: AG-03, AM-13, AM-30
#[test]
fn a_row_shows_state_completions_and_duration() {
    let now = "2026-01-01T00:01:00Z";
    let mut object = created(&Job, job(json!({"completions": 2})));
    let selector = "batch.kubernetes.io/controller-uid=u-1";
    assert_eq!(row(&Job, &object, now), format!("once | Running | 0/2 |  | 60s | a | x:1 | {selector}"));
    object["status"] = json!({"startTime": "2026-01-01T00:00:01Z", "completionTime": "2026-01-01T00:00:09Z", "succeeded": 2,
        "conditions": [condition("Complete")]});
    assert_eq!(row(&Job, &object, now), format!("once | Complete | 2/2 | 8s | 60s | a | x:1 | {selector}"));
    assert_eq!(Job.fields(&object)[..], [("status.successful", "2".to_owned())]);
    let queue = created(&Job, job(json!({"parallelism": 3})));
    assert_eq!(completions(&queue), "0/1 of 3");
}

/// Takes minutes if the whole name is hashed for each requirement.
#[test]
fn the_selector_of_a_job_with_a_long_name_is_checked_in_linear_time() {
    let values: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let requirement = json!({"key": "job-name", "operator": "NotIn", "values": values});
    let mut object = job(json!({"selector": {"matchExpressions": vec![requirement; 5_000]}}));
    object["metadata"]["name"] = "a".repeat(10_000_000).into();
    let mut errors = ErrorList::new();
    super::spec::validate_generated_selector(&created(&Job, object), true, &mut errors);
    assert!(errors.is_empty());
}

#[test]
fn a_job_from_before_kubernetes_1_27_can_be_updated() {
    let labels = json!({"controller-uid": "u-1", "job-name": "once"});
    let mut old = created(&Job, job(json!({})));
    old["spec"]["template"]["metadata"]["labels"] = labels.clone();
    old["spec"]["selector"] = json!({"matchLabels": {"controller-uid": "u-1"}});
    let new = updated(&Job, merged(&old, &json!({"spec": {"ttlSecondsAfterFinished": 0}})), &old);
    assert_eq!(messages(Job.validate_update(&new, &old)), [""; 0]);

    let recent = created(&Job, job(json!({"suspend": true})));
    let mut new = recent.clone();
    new["spec"]["template"]["metadata"]["labels"] = labels;
    let errors = messages(Job.validate_update(&new, &recent));
    assert!(errors.iter().any(|error| error.ends_with("Required value: must be 'once'")), "{errors:?}");
}

#[test]
fn a_status_without_labels_and_spec_keeps_the_default_labels() {
    let old = created(&Job, job(json!({})));
    let mut new = json!({"metadata": {"name": "once"}, "status": {}});
    with_cx(|cx| Job.prepare_for_status_update(cx, &mut new, &old));
    assert_eq!(new["metadata"]["labels"], old["metadata"]["labels"]);
}
