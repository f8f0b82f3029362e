//! Tests of the StatefulSet plan. `reconciling` tests the controller against a server, `claims` the owners of claims.

mod claims;
mod reconciling;

use super::identity::{self, new_pod, ordinal};
use super::plan::{self, Observed, Step};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use std::sync::Arc;

const NOW: &str = "2026-01-01T01:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

/// A set named `db` with these changes of its spec.
fn set(changes: Value) -> StatefulSet {
    let mut spec = json!({
        "replicas": 3, "selector": {"matchLabels": {"app": "db"}}, "serviceName": "db", "podManagementPolicy": "OrderedReady",
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0, "maxUnavailable": 1}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
    });
    for (key, value) in changes.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    serde_json::from_value(
        json!({"metadata": {"name": "db", "namespace": "a", "uid": "u", "generation": 2}, "spec": spec}),
    )
    .unwrap()
}

/// A pod from a short description, such as `0 new ready`.
fn pod(text: &str) -> Arc<Pod> {
    let words: Vec<&str> = text.split(' ').collect();
    let has = |word: &str| words.contains(&word);
    let revision = if has("new") { "db-2" } else { "db-1" };
    let phase = ["Pending", "Failed", "Succeeded"].into_iter().find(|phase| has(phase)).unwrap_or("Running");
    let name = format!("db-{}", words[0]);
    let mut object = json!({"metadata": {"name": name, "namespace": "a", "uid": name, "labels": {"controller-revision-hash": revision}},
        "spec": {"containers": []}, "status": {"phase": phase}});
    if has("ready") {
        let since = if has("young") { NOW } else { "2026-01-01T00:00:00Z" };
        object["status"]["conditions"] = json!([{"type": "Ready", "status": "True", "lastTransitionTime": since}]);
    }
    if has("terminating") {
        object["metadata"]["deletionTimestamp"] = json!(NOW);
    }
    Arc::new(serde_json::from_value(object).unwrap())
}

fn observed<'a>(set: &'a StatefulSet, pods: &'a [Arc<Pod>]) -> Observed<'a> {
    let current_template = &set.spec.template;
    Observed { set, pods, current: "db-1", current_template, update: "db-2", now: now() }
}

/// Shows the steps that create and delete pods; other steps with `all`.
fn show(observed: &Observed<'_>, steps: &[Step], all: bool) -> Vec<String> {
    let text = |step: &Step| {
        let (verb, pod) = match step {
            Step::Create(ordinal) => {
                let pod = observed.new_pod(*ordinal);
                let revision = plan::revision(&pod).unwrap().trim_start_matches("db-").to_owned();
                return Some(format!("+{}@{revision}", pod.metadata.name.as_ref().unwrap().trim_start_matches("db-")));
            }
            Step::Delete(pod) => ("-", pod),
            Step::AddClaims(pod) if all => ("claims ", pod),
            Step::Repair(pod) if all => ("repair ", pod),
            Step::OwnClaims(pod) if all => ("own ", pod),
            _ => return None,
        };
        Some(format!("{verb}{}", pod.metadata.name.as_ref().unwrap().trim_start_matches("db-")))
    };
    steps.iter().filter_map(text).collect()
}

fn check(changes: Value, pods: &[&str], expected: &str) {
    let (set, all) = (set(changes), pods.iter().map(|text| pod(text)).collect::<Vec<_>>());
    let observed = observed(&set, &all);
    let plan = plan::plan(&observed);
    let shown = plan.phases.iter().flat_map(|steps| show(&observed, steps, false)).collect::<Vec<_>>().join(" ");
    assert_eq!(shown, expected, "{pods:?}");
}

// proves: CT-04
#[test]
fn pods_are_created_one_after_the_other_or_all_at_once() {
    check(json!({}), &[], "+0@2");
    check(json!({}), &["0 new"], "");
    check(json!({}), &["0 new Pending"], "");
    check(json!({}), &["0 new ready"], "+1@2");
    check(json!({"minReadySeconds": 5}), &["0 new ready young"], "");
    check(json!({}), &["0 new ready", "2 new ready"], "+1@2");
    check(json!({"podManagementPolicy": "Parallel"}), &["1 new"], "+0@2 +2@2");
    check(json!({"ordinals": {"start": 5}}), &["5 new ready"], "+6@2");
    check(json!({"replicas": i32::MAX, "ordinals": {"start": i32::MAX}}), &[], "");
}

// proves: CT-04
#[test]
fn surplus_pods_are_deleted_from_the_highest_ordinal_on() {
    let one = || json!({"replicas": 1});
    check(one(), &["0 new ready", "1 new ready", "2 new ready"], "-2");
    check(one(), &["0 new ready", "1 new ready", "2 new ready terminating"], "");
    check(one(), &["0 new", "1 new ready", "2 new ready"], "");
    check(one(), &["0 new ready", "1 new ready", "2 new"], "-2");
    check(one(), &["0 new ready", "1 new", "2 new"], "");
    let parallel = json!({"replicas": 1, "podManagementPolicy": "Parallel"});
    check(parallel, &["0 new", "1 new", "2 new", "3 new terminating"], "-2 -1");
    check(json!({"ordinals": {"start": 2}, "replicas": 1}), &["0 new ready", "1 new ready", "2 new ready"], "-1");
}

// proves: CT-04
#[test]
fn a_failed_or_evicted_pod_is_deleted_and_created_again() {
    check(json!({}), &["0 new Failed", "1 new ready", "2 new ready"], "-0");
    check(json!({}), &["0 new ready", "1 new Succeeded", "2 new ready"], "-1");
    check(json!({}), &["0 new Failed terminating", "1 new ready", "2 new ready"], "");
    let parallel = || json!({"podManagementPolicy": "Parallel"});
    check(parallel(), &["0 old Failed", "1 old ready", "2 old ready"], "-0");
}

// proves: CT-04
#[test]
fn an_update_replaces_outdated_pods_from_the_highest_ordinal_on() {
    let rolling = |partition: i32, unavailable: Value| json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": partition, "maxUnavailable": unavailable}}});
    let old = ["0 old ready", "1 old ready", "2 old ready"];
    check(json!({}), &old, "-2");
    check(json!({}), &["0 old ready", "1 old ready", "2 new"], "");
    check(json!({}), &["0 old ready", "1 old ready", "2 new ready"], "-1");
    check(rolling(2, json!(1)), &["0 old ready", "1 old ready", "2 new ready"], "");
    check(rolling(0, json!(2)), &old, "-2 -1");
    check(rolling(0, json!("67%")), &old, "-2 -1");
    check(rolling(0, json!("1%")), &old, "-2");
    check(json!({"updateStrategy": {"type": "OnDelete"}}), &old, "");
    // Pods below the partition are created from the current revision.
    check(rolling(1, json!(1)), &["1 old ready", "2 old ready"], "+0@1");
    check(rolling(1, json!(1)), &["0 old ready", "2 new ready"], "+1@2");
    check(json!({"updateStrategy": {"type": "OnDelete"}}), &["0 old ready", "2 old ready"], "+1@2");
}

// proves: CT-04
#[test]
fn a_parallel_update_replaces_unavailable_pods_first_and_counts_them() {
    let parallel = || json!({"podManagementPolicy": "Parallel"});
    check(parallel(), &["0 old", "1 old ready", "2 old ready"], "-0");
    check(parallel(), &["0 old", "1 old", "2 old"], "-2 -1 -0");
    check(parallel(), &["0 old", "1 old", "2 old terminating"], "-1 -0");
    check(parallel(), &["0 old", "1 old", "2 new"], "-1 -0");
    let rolling =
        |update: Value| json!({"podManagementPolicy": "Parallel", "updateStrategy": {"rollingUpdate": update}});
    check(rolling(json!({"maxUnavailable": 2})), &["0 old", "1 old ready", "2 old ready"], "-0 -2");
    check(rolling(json!({"partition": 1})), &["0 old", "1 old ready", "2 old ready"], "");
    check(json!({}), &["0 old", "1 old", "2 old"], "");
}

#[test]
fn a_parallel_update_replaces_ready_pods_that_are_not_yet_available_within_its_limit() {
    let parallel = || json!({"podManagementPolicy": "Parallel", "minReadySeconds": 60});
    check(parallel(), &["0 old ready young", "1 old ready young", "2 old ready young"], "-2");
    check(parallel(), &["0 old ready young", "1 old ready young", "2 new ready young"], "");
    check(parallel(), &["0 old ready young", "1 old ready", "2 old ready"], "-0");
    check(parallel(), &["0 old", "1 old ready young", "2 old ready"], "-0");
    // A rollback.
    check(parallel(), &["0 new ready", "1 new ready", "2 old ready young"], "-2");
}

/// An outdated pod would be deleted again at once, because it is not ready yet.
#[test]
fn a_parallel_set_without_a_partition_creates_only_updated_pods() {
    let mut set = set(json!({"podManagementPolicy": "Parallel", "updateStrategy": {"type": "RollingUpdate"}}));
    set.status.get_or_insert_default().current_replicas = Some(2);
    let pods = ["1 old ready", "2 old ready"].map(pod);
    let observed = observed(&set, &pods);
    assert_eq!(show(&observed, &plan::plan(&observed).phases[0], false), ["+0@2"]);
}

#[test]
fn claims_are_repaired_before_pods_are_deleted() {
    let (set, all) = (set(json!({"replicas": 2})), ["0 new ready", "1 new Pending", "2 new"].map(pod));
    let steps = |set: &StatefulSet| {
        let observed = observed(set, &all);
        plan::plan(&observed).phases.map(|steps| show(&observed, &steps, true).join(", "))
    };
    assert_eq!(steps(&set), ["repair 0, claims 1", "", "", ""]);
    let mut parallel = set;
    parallel.spec.pod_management_policy = Some("Parallel".to_owned());
    assert_eq!(steps(&parallel), ["repair 0, claims 1, repair 1", "own 2", "-2", ""]);
}

// proves: CT-04
#[test]
fn a_pod_has_a_name_labels_and_volumes_of_its_own() {
    let mut set = set(json!({}));
    let spec = set.spec.template.spec.get_or_insert_default();
    let volumes = json!([{"name": "data", "emptyDir": {}}, {"name": "tmp", "emptyDir": {}}]);
    spec.volumes = serde_json::from_value(volumes).unwrap();
    let pod = serde_json::to_value(new_pod(&set, set.spec.template.clone(), 7, "db-2")).unwrap();
    let labels = json!({"app": "db", "apps.kubernetes.io/pod-index": "7", "controller-revision-hash": "db-2",
        "statefulset.kubernetes.io/pod-name": "db-7"});
    assert_eq!((&pod["metadata"]["name"], &pod["metadata"]["labels"]), (&json!("db-7"), &labels));
    assert_eq!((&pod["spec"]["hostname"], &pod["spec"]["subdomain"]), (&json!("db-7"), &json!("db")));
    let volumes =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-7"}}, {"name": "tmp", "emptyDir": {}}]);
    assert_eq!(pod["spec"]["volumes"], volumes);
}

#[test]
fn many_volumes_are_compared_with_many_claim_templates_in_linear_time() {
    let named =
        |prefix: &str| Vec::from_iter((0..30_000).map(|number| json!({"name": format!("{prefix}{number:05}")})));
    let templates = Vec::from_iter(named("c").into_iter().map(|metadata| json!({"metadata": metadata})));
    let template = json!({"spec": {"containers": [], "volumes": named("v")}});
    let set = set(json!({"volumeClaimTemplates": templates, "template": template}));
    let mut pod = new_pod(&set, set.spec.template.clone(), 7, "db-2");
    assert!(identity::has_volumes(&set, &pod, 7) && !identity::has_volumes(&set, &pod, 8));
    pod.spec.as_mut().unwrap().volumes.as_mut().unwrap()[29_999].name = "other".to_owned();
    assert!(!identity::has_volumes(&set, &pod, 7));
}

#[test]
fn the_last_claim_template_of_a_name_counts() {
    let template = |name: &str, class: &str| json!({"metadata": {"name": name}, "spec": {"storageClassName": class}});
    let set = set(json!({"volumeClaimTemplates": [template("a", "x"), template("b", "y"), template("a", "z")]}));
    let claims = identity::claims(&set, &pod("1 new"));
    let found = claims.iter().map(|(key, template)| json!([key.name, json!(template)["spec"]["storageClassName"]]));
    assert_eq!(Vec::from_iter(found), [json!(["b-db-1", "y"]), json!(["a-db-1", "z"])]);
    assert_eq!(identity::volumes(&set, 1).len(), 2);
}

#[test]
fn only_names_that_the_controller_creates_have_an_ordinal() {
    let set = set(json!({}));
    let names = ["0", "12", "01", "+1", "x", "1-1", "4294967296", ""];
    let ordinals = names.map(|name| ordinal(&set, &pod(&format!("{name} new"))));
    assert_eq!(ordinals, [Some(0), Some(12), None, None, None, None, None, None]);
}

// proves: CT-04
#[test]
fn the_status_counts_pods_and_ends_an_update() {
    let set = set(json!({"minReadySeconds": 5}));
    let status = |pods: &[&str], outdated| {
        let all: Vec<_> = pods.iter().map(|text| pod(text)).collect();
        let status = plan::status(&observed(&set, &all), outdated);
        let counts = [
            status.replicas,
            status.ready_replicas.unwrap_or(0),
            status.available_replicas.unwrap_or(0),
            status.current_replicas.unwrap_or(0),
            status.updated_replicas.unwrap_or(0),
        ];
        (counts, status.current_revision.unwrap())
    };
    assert_eq!(status(&["0 old ready", "1 old ready", "2 old ready"], 1), ([3, 3, 3, 2, 0], "db-1".to_owned()));
    assert_eq!(
        status(&["0 old ready", "1 new ready young", "2 new terminating"], 0),
        ([3, 2, 1, 1, 1], "db-1".to_owned())
    );
    assert_eq!(status(&["0 new ready", "1 new ready", "2 new ready"], 0), ([3, 3, 3, 3, 3], "db-2".to_owned()));
}

#[test]
fn an_update_by_deletion_ends_when_all_pods_are_replaced() {
    let set = set(json!({"updateStrategy": {"type": "OnDelete"}}));
    let pods = ["0 new ready", "1 new ready", "2 new ready"].map(pod);
    let status = plan::status(&observed(&set, &pods), 0);
    assert_eq!((status.current_revision.as_deref(), status.current_replicas), (Some("db-2"), Some(3)));
}

#[test]
fn without_a_partition_a_lost_pod_keeps_its_revision_until_the_update_reaches_it() {
    let mut set = set(json!({"updateStrategy": {"type": "RollingUpdate"}}));
    set.status = serde_json::from_value(json!({"replicas": 3, "currentReplicas": 2})).unwrap();
    let observed = observed(&set, &[]);
    assert_eq!(show(&observed, &[Step::Create(1), Step::Create(2)], false), ["+1@1", "+2@2"]);
}

#[test]
fn a_deleted_pod_of_an_abandoned_update_is_not_subtracted_from_the_current_ones() {
    let (set, pods) = (set(json!({"replicas": 1, "podManagementPolicy": "Parallel"})), [pod("0 old")]);
    let observed = Observed { current: "db-0", ..observed(&set, &pods) };
    let plan = plan::plan(&observed);
    assert_eq!(show(&observed, &plan.phases[3], false), ["-0"]);
    assert_eq!(plan::status(&observed, plan.outdated).current_replicas, None);
}
