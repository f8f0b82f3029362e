use super::*;
use crate::value::LOOKUPS;
use serde_json::json;

fn quota(name: &str, hard: Value, used: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"hard": hard}, "status": {"hard": hard, "used": used}})
}

fn pod(requests: Value) -> Value {
    json!({"spec": {"containers": [{"name": "a", "resources": {"requests": requests}}]}})
}

fn outcome(quotas: &[Value], resource: &str, subresource: Option<&str>, new: &Value, old: Option<&Value>) -> String {
    let now = Timestamp::UNIX_EPOCH;
    let request = Request { resource: GroupResource { group: "", resource }, subresource, new, old, now };
    match charge(quotas, &request) {
        Ok(used) => {
            let texts = used.iter().map(|used| used.as_ref().map_or("-".to_owned(), text));
            texts.collect::<Vec<_>>().join(" | ")
        }
        Err(why) => why,
    }
}

// proves: EX-18
#[test]
fn a_create_is_charged_to_every_quota_that_limits_it() {
    let quotas = [
        quota("a", json!({"pods": "2", "cpu": "1"}), json!({"pods": "1", "cpu": "400m"})),
        quota("b", json!({"secrets": "1"}), json!({"secrets": "0"})),
        quota("c", json!({"count/pods": "5"}), json!({"count/pods": "1"})),
    ];
    let create = |cpu: &str| outcome(&quotas, "pods", None, &pod(json!({ "cpu": cpu })), None);
    assert_eq!(create("600m"), "cpu=1,pods=2 | - | count/pods=2");
    assert_eq!(create("601m"), "exceeded quota: a, requested: cpu=601m, used: cpu=400m, limited: cpu=1");
    assert_eq!(outcome(&quotas, "configmaps", None, &json!({}), None), "- | - | -");
}

// proves: EX-18
#[test]
fn a_request_is_rejected_without_amounts_or_without_known_usage() {
    let unknown = [quota("q", json!({"pods": "2", "count/pods": "1"}), json!({"pods": "0"}))];
    assert_eq!(
        outcome(&unknown, "pods", None, &pod(json!({})), None),
        "status unknown for quota: q, resources: count/pods,pods"
    );
    let compute = [quota("q", json!({"cpu": "2", "limits.memory": "1Gi"}), json!({}))];
    assert_eq!(
        outcome(&compute, "pods", None, &pod(json!({"cpu": "1"})), None),
        "failed quota: q: must specify limits.memory for: a"
    );
    let new = json!({"spec": {"containers": [{"name": "b"}, {"name": "a"}]}});
    assert_eq!(
        outcome(&compute, "pods", None, &new, None),
        "failed quota: q: must specify cpu for: a,b; limits.memory for: a,b"
    );
    let fresh = [json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}}, "status": {}})];
    assert_eq!(
        outcome(&fresh, "pods", None, &new, None),
        "-",
        "kube-apiserver enforces no limit that is not in the status"
    );
}

// proves: EX-18
#[test]
fn an_update_is_charged_for_the_difference() {
    let quotas = [quota("q", json!({"requests.storage": "10Gi"}), json!({"requests.storage": "9Gi"}))];
    let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    let change = |old: &str, new: &str, subresource| {
        outcome(&quotas, "persistentvolumeclaims", subresource, &claim(new), Some(&claim(old)))
    };
    assert_eq!(change("2Gi", "3Gi", None), "requests.storage=10Gi");
    assert_eq!(change("3Gi", "2Gi", None), "-");
    assert_eq!(
        change("2Gi", "4Gi", None),
        "exceeded quota: q, requested: requests.storage=2Gi, used: requests.storage=9Gi, limited: requests.storage=10Gi"
    );
    assert_eq!(change("2Gi", "4Gi", Some("status")), "requests.storage=11Gi");
}

// proves: EX-18
#[test]
fn a_changed_scope_is_charged_in_full() {
    let mut long = quota("q", json!({"pods": "2"}), json!({"pods": "1"}));
    long["spec"]["scopes"] = json!(["Terminating"]);
    let (old, mut new) = (pod(json!({})), pod(json!({})));
    new["spec"]["activeDeadlineSeconds"] = json!(5);
    assert_eq!(outcome(&[long], "pods", None, &new, Some(&old)), "pods=2");
}

#[test]
fn an_empty_annotation_does_not_hide_the_class_of_a_claim() {
    const LIMIT: &str = "gold.storageclass.storage.k8s.io/persistentvolumeclaims";
    let quotas = [quota("q", json!({LIMIT: "1"}), json!({LIMIT: "0"}))];
    for (annotation, field, is_charged) in
        [("", "gold", true), ("gold", "tin", true), ("tin", "gold", false), ("", "", false)]
    {
        let claim = json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": annotation}},
            "spec": {"storageClassName": field}});
        let want = if is_charged { format!("{LIMIT}=1") } else { "-".to_owned() };
        assert_eq!(outcome(&quotas, "persistentvolumeclaims", None, &claim, None), want, "{claim}");
    }
}

#[test]
fn a_large_pod_is_charged_to_many_quotas_in_linear_time() {
    let (single, double) = (lookups_to_charge(200, "cpu=200m"), lookups_to_charge(400, "cpu=400m"));
    assert!(double < single * 5 / 2, "twice the input needs {double} lookups instead of {single}");
    // A pass over the usage of the pod for each quota needs no lookups. It only makes this call slow.
    lookups_to_charge(20_000, "cpu=20");
}

/// Charges a pod with `count` containers and affinity terms to half as many quotas. Returns the number of fields that were read.
fn lookups_to_charge(count: usize, used: &str) -> usize {
    let container = |at: usize| json!({"resources": {"requests": {"cpu": "1m", format!("a.b/c{at}"): "1"}}});
    let containers: Value = (0..count).map(container).collect();
    let mut terms = vec![json!({"topologyKey": "a"}); count];
    terms.push(json!({"namespaces": ["other"]}));
    let new = json!({"spec": {"containers": containers,
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}});
    let mut one = quota("a", json!({"cpu": "100"}), json!({"cpu": "0"}));
    one["spec"]["scopes"] = json!(["CrossNamespacePodAffinity"]);
    let quotas = vec![one; count / 2];
    LOOKUPS.set(0);
    assert_eq!(outcome(&quotas, "pods", None, &new, None).matches(used).count(), quotas.len());
    LOOKUPS.get()
}

#[test]
fn a_resize_after_an_infeasible_one_is_charged() {
    let resized = |generation: i64, cpu: &str| {
        let mut pod = pod(json!({ "cpu": cpu }));
        pod["metadata"] = json!({ "generation": generation });
        pod["status"] = json!({
            "conditions": [{"type": "PodResizePending", "reason": "Infeasible", "observedGeneration": 2}],
            "containerStatuses": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]});
        pod
    };
    let quotas = [quota("q", json!({"cpu": "4"}), json!({"cpu": "1"}))];
    // Generation 3 is a change that no quota is charged for, such as a new image.
    for generation in [2, 3] {
        let old = resized(generation, "99");
        let resize = |cpu: &str| outcome(&quotas, "pods", Some("resize"), &resized(generation + 1, cpu), Some(&old));
        assert_eq!(resize("8"), "exceeded quota: q, requested: cpu=7, used: cpu=1, limited: cpu=4");
        assert_eq!(resize("3"), "cpu=3");
        assert_eq!(resize("1"), "-");
    }
    let used = usage(GroupResource { group: "", resource: "pods" }, &resized(2, "99"), Timestamp::UNIX_EPOCH);
    assert_eq!(used["cpu"].to_string(), "1");
}
