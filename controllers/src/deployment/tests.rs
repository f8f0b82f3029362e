//! Tests of the Deployment plan. One line of text describes the Deployment, each set and the next step.

use super::plan::{self, Observed, Step};
use super::template::{self, REVISION};
use super::{numbers, progress};
use futures::executor::block_on;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use serde_json::{Value, json};
use std::sync::Arc;

const NOW: &str = "2026-01-01T01:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

/// A Deployment from words such as `replicas=3 surge=1 unavailable=0 image=v2 paused recreate history=1`.
fn deployment(text: &str) -> Deployment {
    let mut object = json!({
        "metadata": {"name": "web", "namespace": "a", "uid": "d", "generation": 1},
        "spec": {"replicas": 1, "progressDeadlineSeconds": 600, "revisionHistoryLimit": 10,
                 "selector": {"matchLabels": {"app": "web"}},
                 "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
                 "template": pod_template("v1")},
    });
    for word in text.split_whitespace() {
        match word.split_once('=') {
            Some(("replicas", count)) => object["spec"]["replicas"] = number(count),
            Some(("surge", value)) => object["spec"]["strategy"]["rollingUpdate"]["maxSurge"] = number(value),
            Some(("unavailable", value)) => {
                object["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] = number(value)
            }
            Some(("image", image)) => object["spec"]["template"] = pod_template(image),
            Some(("history", limit)) => object["spec"]["revisionHistoryLimit"] = number(limit),
            Some(("revision", revision)) => object["metadata"]["annotations"] = json!({ REVISION: revision }),
            Some(other) => panic!("unknown word {other:?}"),
            None if word == "paused" => object["spec"]["paused"] = json!(true),
            None if word == "recreate" => object["spec"]["strategy"] = json!({"type": "Recreate"}),
            None => panic!("unknown word {word:?}"),
        }
    }
    serde_json::from_value(object).unwrap()
}

fn number(text: &str) -> Value {
    text.parse::<i32>().map_or_else(|_| json!(text), |number| json!(number))
}

fn pod_template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

/// A set from words such as `v1 size=3 pods=3 available=2 revision=1 desired=3 max=4`; its name is the image.
fn set(deployment: &Deployment, text: &str) -> Arc<ReplicaSet> {
    let mut words = text.split_whitespace();
    let image = words.next().unwrap();
    let mut of_image = deployment.clone();
    of_image.spec.template = serde_json::from_value(pod_template(image)).unwrap();
    let mut set = template::new_set(&of_image, 1, 0);
    set.metadata.name = Some(image.to_owned());
    set.metadata.uid = Some(image.to_owned());
    set.metadata.generation = Some(1);
    let mut status = json!({"replicas": 0, "observedGeneration": 1});
    for word in words {
        let (key, value) = word.split_once('=').unwrap();
        match key {
            "size" => {
                set.spec.replicas = Some(value.parse().unwrap());
                status["replicas"] = number(value);
            }
            "pods" => status["replicas"] = number(value),
            "available" => {
                status["availableReplicas"] = number(value);
                status["readyReplicas"] = number(value);
            }
            "revision" => {
                drop(set.metadata.annotations.as_mut().unwrap().insert(REVISION.to_owned(), value.to_owned()))
            }
            "desired" => {
                let annotations = set.metadata.annotations.as_mut().unwrap();
                annotations.insert(numbers::DESIRED_REPLICAS.to_owned(), value.to_owned());
            }
            "max" => {
                let annotations = set.metadata.annotations.as_mut().unwrap();
                annotations.insert(numbers::MAX_REPLICAS.to_owned(), value.to_owned());
            }
            other => panic!("unknown word {other:?}"),
        }
    }
    set.status = Some(serde_json::from_value(status).unwrap());
    Arc::new(set)
}

fn observe(text: &str, sets: &[&str]) -> Observed {
    let deployment = deployment(text);
    let sets: Vec<_> = sets.iter().map(|text| set(&deployment, text)).collect();
    let (new, old) = block_on(template::split(&deployment, &sets));
    Observed { deployment: Arc::new(deployment), sets, new, old, pods: Vec::new(), now: now() }
}

fn describe(step: &Step) -> String {
    let set_name = |set: &ReplicaSet| set.metadata.name.clone().unwrap();
    match step {
        Step::Condition(condition) => format!("condition {}", condition.reason.clone().unwrap()),
        Step::Create(set) => {
            let revision = template::revision(&set.metadata);
            format!("create size={} revision={revision}", numbers::set_replicas(set))
        }
        Step::Annotate(set, annotations) => format!("annotate {} revision={}", set_name(set), annotations[REVISION]),
        Step::Revision(revision) => format!("revision {revision}"),
        Step::RollBack(rollback) => rollback.message.clone(),
        Step::Resize(resizes) => {
            let sizes: Vec<_> = resizes.iter().map(|(set, size)| format!("{}={size}", set_name(set))).collect();
            format!("resize {}", sizes.join(" "))
        }
        Step::CleanUp(sets) => {
            format!("clean up {}", sets.iter().map(|set| set_name(set)).collect::<Vec<_>>().join(" "))
        }
        Step::UpdateStatus => "update status".into(),
    }
}

fn check(text: &str, sets: &[&str], expected: &str) {
    let (step, _) = plan::plan(&observe(text, sets));
    assert_eq!(describe(&step), expected, "{text} with {sets:?}");
}

// proves: CT-01
#[test]
fn a_rollout_respects_max_surge_and_max_unavailable() {
    check("replicas=3", &[], "create size=3 revision=1");
    check("replicas=3 image=v2", &["v1 size=3 available=3 revision=1"], "create size=1 revision=2");
    check("replicas=4 image=v2 revision=2", &["v1 size=4 available=4", "v2 size=1 revision=2"], "resize v1=3");
    check("replicas=4 image=v2 revision=2", &["v1 size=3 available=3", "v2 size=1 revision=2"], "resize v2=2");
    check("replicas=4 image=v2 revision=2", &["v1 size=3 available=3", "v2 size=2 revision=2"], "update status");
    check(
        "replicas=4 image=v2 revision=2",
        &["v1 size=3 available=3", "v2 size=2 available=2 revision=2"],
        "resize v1=1",
    );
    check("replicas=4 image=v2 revision=2", &["v1 size=0", "v2 size=4 available=4 revision=2"], "update status");
    check("replicas=10 surge=0 unavailable=0 image=v2", &["v1 size=10 available=10"], "create size=0 revision=2");
}

#[test]
fn unavailable_pods_of_old_sets_are_removed_first() {
    check(
        "replicas=10 surge=0 unavailable=2 image=v3 revision=3",
        &[
            "v1 size=4 available=4 revision=1 max=10",
            "v2 size=6 available=4 revision=2 max=10",
            "v3 size=0 revision=3 max=10",
        ],
        "resize v2=4",
    );
}

#[test]
fn a_rollback_gets_the_next_revision_and_keeps_the_history() {
    let sets = ["v1 size=0 revision=1", "v2 size=3 available=3 revision=2"];
    check("replicas=3 image=v1 revision=2", &sets, "annotate v1 revision=3");
    let (step, _) = plan::plan(&observe("replicas=3 image=v1 revision=2", &sets));
    let Step::Annotate(_, annotations) = step else { panic!("an annotation is due") };
    assert_eq!(annotations[template::REVISION_HISTORY], "1");
    check(
        "replicas=3 image=v1 revision=2",
        &["v1 size=0 revision=3", "v2 size=3 available=3 revision=2"],
        "revision 3",
    );
}

#[test]
fn recreate_deletes_old_pods_before_it_creates_new_ones() {
    check("replicas=3 recreate image=v2", &["v1 size=3 available=3 max=3"], "resize v1=0");
    check("replicas=3 recreate image=v2", &["v1 size=0"], "create size=3 revision=2");
    check("replicas=3 recreate image=v2", &["v1 size=0 pods=1"], "update status");
    let mut observed = observe("replicas=3 recreate image=v2", &["v1 size=0"]);
    let pod = json!({"metadata": {"name": "p", "ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "v1", "uid": "v1", "controller": true}]},
        "status": {"phase": "Running"}});
    observed.pods = vec![Arc::new(serde_json::from_value(pod).unwrap())];
    assert_eq!(describe(&plan::plan(&observed).0), "update status", "an old pod still runs");
}

#[test]
fn a_paused_deployment_is_scaled_but_not_rolled_out() {
    check("replicas=3 paused image=v2", &["v1 size=3 available=3"], "condition DeploymentPaused");
    let mut observed = observe("replicas=5 paused image=v2", &["v1 size=3 available=3 desired=3"]);
    let mut status = DeploymentStatus::default();
    progress::set_condition(
        &mut status,
        progress::condition("Progressing", "Unknown", progress::reason::PAUSED, "", now()),
    );
    Arc::make_mut(&mut observed.deployment).status = Some(status);
    assert_eq!(describe(&plan::plan(&observed).0), "resize v1=5");
    Arc::make_mut(&mut observed.deployment).spec.paused = Some(false);
    assert_eq!(describe(&plan::plan(&observed).0), "condition DeploymentResumed");
}

#[test]
fn resizing_during_a_rollout_is_proportional() {
    check(
        "replicas=20 surge=3 unavailable=2 image=v2 revision=2",
        &["v1 size=8 available=8 desired=10 max=13", "v2 size=5 revision=2 desired=10 max=13"],
        "resize v1=14 v2=9",
    );
    // As in kube-controller-manager, a set that was last scaled with a smaller surge can grow while the total shrinks.
    check(
        "replicas=5 surge=10 image=v2 revision=2",
        &["v1 size=8 available=8 desired=10 max=13", "v2 size=10 revision=2 desired=10 max=20"],
        "resize v2=6 v1=9",
    );
}

#[test]
fn sets_without_a_usable_former_size_do_not_grow_when_the_total_shrinks() {
    check(
        "replicas=4 surge=0 unavailable=1 image=v2 revision=2",
        &["v1 size=5 available=5 desired=10 max=0", "v2 size=5 revision=2 desired=10 max=0"],
        "resize v1=0 v2=5",
    );
}

#[test]
fn a_set_resized_by_another_client_does_not_block_the_rollout() {
    check("replicas=5 revision=1", &["v1 size=5 available=5 revision=1 desired=3"], "resize v1=5");
    check("replicas=5 image=v2", &["v1 size=5 available=5 desired=3"], "resize v1=5");
    check("replicas=5 image=v2", &["v1 size=5 available=5 desired=5"], "create size=2 revision=2");
}

#[test]
fn the_largest_numbers_neither_overflow_nor_change_sign() {
    let most = i32::MAX;
    check(&format!("replicas={most} image=v2"), &[&format!("v1 size={most}")], "create size=0 revision=2");
    check(
        &format!("replicas={most} surge=99999999999999999999% revision=1"),
        &["v1 size=1 desired=1 max=2"],
        &format!("resize v1={most}"),
    );
    let annotations = template::scale_annotations(&deployment(&format!("replicas={most}")));
    assert_eq!(annotations[numbers::MAX_REPLICAS], most.to_string());
    let both = [format!("v1 size={most} revision=1"), format!("v2 size={most} revision={}", i64::MAX)];
    let both = both.each_ref().map(String::as_str);
    check(&format!("replicas=1 image=v2 revision={}", i64::MAX), &both, "resize v2=1");
}

#[test]
fn the_history_of_revisions_and_the_name_of_a_set_are_bounded() {
    let mut set = ReplicaSet::clone(&set(&deployment(""), "v1 revision=1"));
    for revision in 2..1000 {
        set.metadata.annotations = template::set_annotations(&deployment(""), &set, revision);
    }
    let history = &set.metadata.annotations.unwrap()[template::REVISION_HISTORY];
    assert!(history.len() <= 2000 && history.ends_with(",997,998"), "{history}");
    let mut long = deployment("");
    long.metadata.name = Some(format!("{}.{}", "x".repeat(241), "y".repeat(11)));
    let name = template::new_set(&long, 1, 0).metadata.name.unwrap();
    assert!(name.len() <= 253 && name.starts_with("xxx") && !name.contains(".-"), "{name}");
}

#[test]
fn the_condition_progressing_exists_only_with_a_deadline() {
    let mut observed = observe("replicas=1 revision=1", &["v1 size=1 revision=1"]);
    let reason = |observed: &Observed| {
        let (_, status) = plan::plan(observed);
        progress::find(&status, "Progressing").map(|condition| condition.reason.clone().unwrap())
    };
    let mut status = DeploymentStatus { replicas: Some(1), updated_replicas: Some(1), ..DeploymentStatus::default() };
    Arc::make_mut(&mut observed.deployment).status = Some(status.clone());
    assert_eq!(reason(&observed).as_deref(), Some("FoundNewReplicaSet"));
    progress::set_condition(&mut status, progress::condition("Progressing", "True", progress::reason::NEW, "", now()));
    let deployment = Arc::make_mut(&mut observed.deployment);
    (deployment.status, deployment.spec.progress_deadline_seconds) = (Some(status), Some(i32::MAX));
    assert_eq!(reason(&observed), None);
}

#[test]
fn pods_that_are_about_to_be_deleted_do_not_count_as_available() {
    let (old, new) = ("desired=5 max=8", "v2 size=3 revision=2 desired=5 max=8");
    let rolling = "replicas=5 surge=3 unavailable=2 image=v2 revision=2";
    check(rolling, &[&format!("v1 size=5 available=11 {old}"), new], "resize v1=3");
    check(rolling, &[&format!("v1 size=3 available=11 {old}"), new], "resize v2=5");
}

#[test]
fn old_sets_beyond_the_history_limit_are_deleted() {
    check(
        "replicas=1 history=1 image=v4 revision=4",
        &["v1 size=0 revision=1", "v2 size=0 revision=2", "v3 size=0 revision=3", "v4 size=1 available=1 revision=4"],
        "clean up v1 v2",
    );
}

#[test]
fn progress_is_reported_and_times_out() {
    let mut observed = observe("replicas=1 revision=1", &["v1 size=1 revision=1"]);
    let started: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    let mut status = DeploymentStatus { replicas: Some(1), updated_replicas: Some(1), ..DeploymentStatus::default() };
    progress::set_condition(
        &mut status,
        progress::condition("Progressing", "True", progress::reason::NEW, "", started),
    );
    Arc::make_mut(&mut observed.deployment).status = Some(status);
    let (_, status) = plan::plan(&observed);
    let condition = progress::find(&status, "Progressing").unwrap();
    assert_eq!(
        (condition.status.as_deref(), condition.reason.as_deref()),
        (Some("False"), Some("ProgressDeadlineExceeded"))
    );
    assert_eq!(condition.message.as_deref(), Some("ReplicaSet \"v1\" has timed out progressing."));

    let (_, status) = plan::plan(&observe("replicas=1 revision=1", &["v1 size=1 available=1 revision=1"]));
    let condition = progress::find(&status, "Progressing").unwrap();
    assert_eq!(condition.message.as_deref(), Some("ReplicaSet \"v1\" has successfully progressed."));
    assert_eq!(progress::find(&status, "Available").unwrap().status.as_deref(), Some("True"));
}

#[test]
fn a_running_rollout_is_reconciled_again_at_its_deadline() {
    let observed = observe("replicas=1 revision=1", &["v1 size=1 revision=1"]);
    let mut status = DeploymentStatus::default();
    progress::set_condition(&mut status, progress::condition("Progressing", "True", progress::reason::NEW, "", now()));
    assert_eq!(progress::seconds_to_deadline(&observed.deployment, &status, now()), Some(601));
}

#[test]
fn hashes_in_names_contain_only_safe_characters() {
    let hash = template::hash(&serde_json::from_value(pod_template("v1")).unwrap(), 0);
    assert!(hash.bytes().all(|letter| b"bcdfghjklmnpqrstvwxz2456789".contains(&letter)), "{hash}");
    assert_ne!(hash, template::hash(&serde_json::from_value(pod_template("v1")).unwrap(), 1));
}

#[test]
fn the_set_of_a_template_without_labels_is_recognized() {
    for metadata in [json!(null), json!({}), json!({"labels": {}})] {
        let mut unlabelled = deployment("");
        unlabelled.spec.template.metadata = serde_json::from_value(metadata.clone()).unwrap();
        let set = Arc::new(template::new_set(&unlabelled, 1, 1));
        assert!(block_on(template::split(&unlabelled, &[set])).0.is_some(), "{metadata}");
    }
}

#[test]
fn a_rollback_ends_the_timeout_in_its_first_status() {
    let sets = ["v1 size=3 available=3 revision=1", "v2 size=1 revision=2"];
    let mut observed = observe("replicas=3 image=v1 revision=2", &sets);
    let mut status = DeploymentStatus { replicas: Some(4), updated_replicas: Some(1), ..DeploymentStatus::default() };
    let timed_out = progress::condition("Progressing", "False", progress::reason::TIMED_OUT, "", now());
    progress::set_condition(&mut status, timed_out);
    Arc::make_mut(&mut observed.deployment).status = Some(status);
    let (step, status) = plan::plan(&observed);
    assert_eq!(describe(&step), "annotate v1 revision=3");
    assert_eq!(progress::find(&status, "Progressing").unwrap().reason.as_deref(), Some("ReplicaSetUpdated"));
}

#[test]
fn a_set_is_new_only_if_its_template_has_the_same_labels_besides_the_hash() {
    let mut deployment = deployment("");
    let sets = [set(&deployment, "v1")];
    assert_eq!(block_on(template::split(&deployment, &sets)), (Some(Arc::clone(&sets[0])), Vec::new()));
    let labels = deployment.spec.template.metadata.as_mut().unwrap().labels.as_mut().unwrap();
    labels.insert("tier".to_owned(), "front".to_owned());
    assert_eq!(block_on(template::split(&deployment, &sets)), (None, sets.to_vec()));
}

#[test]
fn another_notation_of_an_amount_needs_no_new_set() {
    let with = |image: &str, memory: &str| {
        let mut pod = pod_template(image);
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": memory}});
        let mut deployment = deployment("");
        deployment.spec.template = serde_json::from_value(pod).unwrap();
        deployment
    };
    let sets = [Arc::new(template::new_set(&with("v1", "1Gi"), 1, 1))];
    let has_set = |image: &str, memory: &str| block_on(template::split(&with(image, memory), &sets)).0.is_some();
    assert!(has_set("v1", "1073741824"));
    assert!(!has_set("v1", "1G"));
    assert!(!has_set("v2", "1073741824"));
}

#[test]
fn recreate_continues_a_rolling_update_that_was_also_scaled() {
    let sets = ["v1 size=3 available=3 desired=3", "v2 size=1 revision=2 desired=3"];
    check("replicas=5 recreate image=v2 revision=2", &sets, "resize v1=0");
}

#[test]
fn a_small_max_replicas_annotation_does_not_overflow_the_proportions() {
    let sets = ["v1 size=1000000000 desired=1 max=1", "v2 size=1000000000 revision=2 desired=1 max=1"];
    check("replicas=1000 surge=0 image=v2 revision=2", &sets, &format!("resize v1=0 v2={}", i32::MAX));
}

#[test]
fn a_terminating_deployment_has_no_deadline() {
    let mut deployment = deployment("");
    deployment.metadata.deletion_timestamp = serde_json::from_value(json!(NOW)).unwrap();
    let mut status = DeploymentStatus::default();
    progress::set_condition(&mut status, progress::condition("Progressing", "True", progress::reason::NEW, "", now()));
    assert_eq!(progress::seconds_to_deadline(&deployment, &status, now()), None);
}

/// Parsing it for each set would take minutes without optimization.
#[test]
fn a_long_percentage_is_not_parsed_for_each_set() {
    let text = format!("image=v2 paused surge={}1%", "0".repeat(1_400_000));
    let observed = observe(&text, &["v1 size=1 max=2"]);
    let sets = vec![Arc::clone(&observed.sets[0]); 10_000];
    assert_eq!(super::scale::scale(&observed.deployment, None, &sets).len(), 1);
}

/// Sorting by revision would parse it again and again.
#[test]
fn a_revision_with_many_leading_zeros_is_not_parsed() {
    for (zeros, expected) in [(19, 7), (20, 0)] {
        let meta = serde_json::json!({"annotations": {"deployment.kubernetes.io/revision": format!("{}7", "0".repeat(zeros))}});
        assert_eq!(super::template::revision(&serde_json::from_value(meta).unwrap()), expected);
    }
}
