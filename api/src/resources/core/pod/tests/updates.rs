//! Changes of the spec, and deletion.

use super::*;

// proves: AM-33
#[test]
fn an_update_can_change_only_images_deadline_and_tolerations() {
    let old = created(&Pod, pod());
    let errors = |change: &dyn Fn(&mut Value)| {
        let mut new = old.clone();
        change(&mut new);
        let new = updated(&Pod, new, &old);
        (messages(Pod.validate_update(&new, &old)), new["metadata"]["generation"].as_i64())
    };
    let (none, generation) = errors(&|pod| pod["spec"]["containers"][0]["image"] = json!("nginx:2"));
    assert_eq!((none, generation), (vec![], Some(2)));
    let (none, generation) = errors(&|pod| pod["metadata"]["labels"] = json!({"a": "b"}));
    assert_eq!((none, generation), (vec![], Some(1)));
    let (none, _) = errors(&|pod| {
        pod["spec"]["activeDeadlineSeconds"] = json!(5);
        pod["spec"]["tolerations"] = json!([{"key": "k", "operator": "Exists"}]);
    });
    assert_eq!(none, [""; 0]);
    let (rejected, _) = errors(&|pod| pod["spec"]["schedulerName"] = json!("mine"));
    assert_eq!(rejected.len(), 1);
    assert!(rejected[0].starts_with(
        "spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,\
         `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
         tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)\n"
    ));
    assert!(
        rejected[0].ends_with(
            "\n@@ -67,7 +67,7 @@\n  \"Hostname\": \"\",\n  \"Subdomain\": \"\",\n  \"Affinity\": null,\n- \"SchedulerName\": \
             \"default-scheduler\",\n+ \"SchedulerName\": \"mine\",\n  \"Tolerations\": null,\n  \"HostAliases\": null,\n  \
             \"PriorityClassName\": \"\",\n"
        ),
        "{}",
        rejected[0]
    );
    let (rejected, _) =
        errors(&|pod| pod["spec"]["containers"] = json!([{"name": "a", "image": "x"}, {"name": "b", "image": "x"}]));
    assert_eq!(rejected, ["spec.containers: Forbidden: pod updates may not add or remove containers"]);
}

// proves: AM-33
#[test]
fn tolerations_cannot_be_removed_and_gates_cannot_be_added() {
    let mut old = with("tolerations", json!([{"key": "k", "operator": "Exists"}]));
    old["spec"]["schedulingGates"] = json!([{"name": "a"}]);
    let old = created(&Pod, old);
    let mut new = old.clone();
    new["spec"]["tolerations"] = json!([]);
    new["spec"]["schedulingGates"] = json!([{"name": "b"}]);
    assert_eq!(
        messages(Pod.validate_update(&new, &old)),
        [
            "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds",
            "spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'b'",
        ]
    );
    let mut new = old.clone();
    new["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    new["spec"]["schedulingGates"] = json!([]);
    assert_eq!(messages(Pod.validate_update(&new, &old)), [""; 0]);
}

// proves: AM-04
#[test]
fn only_a_pod_on_a_node_has_a_grace_period() {
    let mut pod = created(&Pod, pod());
    assert_eq!(Pod.grace(&pod, Some(10)), Grace::Seconds(0));
    pod["spec"]["nodeName"] = json!("n");
    assert_eq!(Pod.grace(&pod, None), Grace::Seconds(30));
    assert_eq!(Pod.grace(&pod, Some(0)), Grace::Seconds(0));
    assert_eq!(Pod.grace(&pod, Some(-5)), Grace::Seconds(1));
    let hasty = created(&Pod, with("terminationGracePeriodSeconds", json!(-5)));
    assert_eq!(hasty["spec"]["terminationGracePeriodSeconds"], 1);
}

/// Quotas with the scope CrossNamespacePodAffinity are checked only when a pod is created.
#[test]
fn an_update_cannot_extend_an_affinity_to_all_namespaces() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let affinity = json!({"podAntiAffinity": {REQUIRED: [{"topologyKey": "zone"}]}});
    let old = created(&Pod, with("affinity", affinity));
    for selector in ["namespaceSelector", "labelSelector"] {
        let mut new = old.clone();
        new["spec"]["affinity"]["podAntiAffinity"][REQUIRED][0][selector] = json!({});
        let errors = messages(Pod.validate_update(&updated(&Pod, new, &old), &old));
        assert!(errors.iter().any(|error| error.starts_with("spec: Forbidden: pod updates may not")), "{selector}");
    }
}

#[test]
fn the_finalizer_of_a_pod_with_an_outdated_spec_can_be_removed() {
    let source = json!({"serviceAccountToken": {"path": "../token"}});
    let new = created(&Pod, with("volumes", json!([{"name": "v", "projected": {"sources": [source]}}])));
    let mut old = new.clone();
    old["metadata"]["finalizers"] = json!(["example.com/a"]);
    assert_eq!(messages(Pod.validate_update(&updated(&Pod, new, &old), &old)), [""; 0]);
}

#[test]
fn a_manifest_with_a_negative_grace_period_can_be_applied_again() {
    let manifest = with("terminationGracePeriodSeconds", json!(-1));
    let old = created(&Pod, manifest.clone());
    assert_eq!(messages(Pod.validate_update(&updated(&Pod, manifest, &old), &old)), [""; 0]);
}

#[test]
fn a_gated_pod_cannot_lose_its_pod_affinity_with_its_node_affinity() {
    let mut pod = with("schedulingGates", json!([{"name": "a"}]));
    let without = pod.clone();
    pod["spec"]["affinity"] = json!({
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1}]},
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]},
    });
    let is_valid = |old: Value| {
        let old = created(&Pod, old);
        Pod.validate_update(&updated(&Pod, without.clone(), &old), &old).is_empty()
    };
    assert!(!is_valid(pod.clone()));
    crate::resources::value::remove(&mut pod["spec"]["affinity"], "podAntiAffinity");
    assert!(is_valid(pod));
}

#[test]
fn an_update_cannot_override_the_se_linux_options_of_the_pod_with_empty_ones() {
    let confined = with("securityContext", json!({"seLinuxOptions": {"type": "confined_t"}}));
    let mut overridden = confined.clone();
    overridden["spec"]["containers"][0]["securityContext"] = json!({"seLinuxOptions": {}});
    let is_valid = |new: &Value, old: &Value| {
        let old = created(&Pod, old.clone());
        Pod.validate_update(&updated(&Pod, new.clone(), &old), &old).is_empty()
    };
    assert!(is_valid(&overridden, &overridden));
    assert!(!is_valid(&overridden, &confined));
    assert!(!is_valid(&confined, &overridden));
}

#[test]
fn a_pod_that_has_an_invalid_deletion_cost_can_be_updated() {
    let valid = created(&Pod, pod());
    let mut invalid = valid.clone();
    invalid["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "high"});
    assert_eq!(Pod.validate_update(&invalid, &valid).len(), 1);
    assert_eq!(messages(Pod.validate_update(&invalid, &invalid)), [""; 0]);
    assert_eq!(messages(with_cx(|cx| Pod.validate_subresource_update(cx, &invalid, &invalid))), [""; 0]);
}
