//! Changes of the status.

use super::*;

// proves: AM-35
#[test]
fn a_status_update_keeps_the_spec_and_cannot_restart_containers() {
    let mut old = created(&Pod, with("restartPolicy", json!("Never")));
    old["status"]["containerStatuses"] = json!([{"name": "a", "state": {"terminated": {"exitCode": 1}}}]);
    let mut new = old.clone();
    new["spec"]["nodeName"] = json!("n");
    new["status"]["containerStatuses"] = json!([{"name": "a", "state": {"running": {}}}]);
    new["status"]["qosClass"] = json!("Guaranteed");
    new["status"]["podIPs"] = json!([{"ip": "x"}]);
    crate::resources::testing::with_cx(|cx| Pod.prepare_for_status_update(cx, &mut new, &old));
    assert_eq!(new["spec"], old["spec"]);
    assert_eq!(
        messages(Pod.validate_status_update(&new, &old)),
        [
            "status.qosClass: Invalid value: \"Guaranteed\": field is immutable",
            "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state",
            "status.podIPs[0]: Invalid value: \"x\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ]
    );
    let mut ended = updated(&Pod, new, &old);
    assert_eq!(ended["status"], old["status"]);
    ended["status"]["phase"] = json!("Failed");
    assert_eq!(Pod.grace(&ended, None), Grace::Seconds(0));
}

// proves: AM-35
#[test]
fn pod_addresses_are_consistent_and_observed_generations_are_kept() {
    let old = json!({"spec": {}, "status": {
        "observedGeneration": 3,
        "conditions": [{"type": "Ready", "observedGeneration": 2}],
    }});
    let mut new = json!({"metadata": {}, "spec": {}, "status": {
        "podIP": "10.0.0.2",
        "podIPs": [{"ip": "10.0.0.1"}],
        "conditions": [{"type": "Ready"}, {"type": "Ready"}],
    }});
    Pod.default(&mut new);
    crate::resources::testing::with_cx(|cx| Pod.prepare_for_status_update(cx, &mut new, &old));
    let want = json!({
        "podIP": "10.0.0.2",
        "podIPs": [{"ip": "10.0.0.2"}],
        "observedGeneration": 3,
        "conditions": [
            {"type": "Ready", "lastProbeTime": null, "lastTransitionTime": null, "observedGeneration": 2},
            {"type": "Ready", "lastProbeTime": null, "lastTransitionTime": null},
        ],
    });
    assert_eq!(new["status"], want);
    let mut both = json!({"spec": {}, "status": {"podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}});
    Pod.default(&mut both);
    assert_eq!(both["status"]["podIP"], "10.0.0.1");
    let mut started = json!({"spec": {}, "status": {"containerStatuses": [{"name": "a", "state": {"running": {}}}]}});
    Pod.default(&mut started);
    let want = json!([{
        "name": "a", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"running": {"startedAt": null}}, "lastState": {},
    }]);
    assert_eq!(started["status"]["containerStatuses"], want);
}

// proves: AM-35
#[test]
fn an_update_of_the_status_cannot_change_the_mirror_pod_annotation() {
    let ordinary = created(&Pod, with("nodeName", json!("n")));
    let mut mirror = ordinary.clone();
    mirror["metadata"]["annotations"] = json!({annotations::MIRROR: "x"});
    let check = |new: &Value, old: &Value| {
        with_cx(|cx| {
            let cx = Cx { subresource: Some("status"), ..*cx };
            messages(Pod.validate_subresource_update(&cx, new, old))
        })
    };
    let path = "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not";
    assert_eq!(check(&mirror, &ordinary), [format!("{path} add mirror pod annotation")]);
    assert_eq!(check(&ordinary, &mirror), [format!("{path} remove or update mirror pod annotation")]);
    assert_eq!(check(&mirror, &mirror), [""; 0]);
}

/// Takes minutes if each stored status is compared with all new ones.
#[test]
fn statuses_of_many_containers_are_compared_in_linear_time() {
    let mut old = created(&Pod, with("restartPolicy", json!("Never")));
    let status = |index| json!({"name": format!("c{index}"), "state": {"terminated": {}}});
    old["status"]["containerStatuses"] = (0..30_000).map(status).collect();
    assert_eq!(messages(Pod.validate_status_update(&old, &old)), [""; 0]);
}

/// A client with older types omits the fields that it does not know.
#[test]
fn a_status_update_keeps_the_names_of_claims_that_it_omits() {
    let claims = json!([{"name": "gpu", "resourceClaimName": "p-gpu"}]);
    let extended = json!({"resourceClaimName": "p-extended"});
    let old = json!({"status": {"resourceClaimStatuses": claims, "extendedResourceClaimStatus": extended}});
    let mut new = json!({"status": {"phase": "Running"}});
    with_cx(|cx| Pod.prepare_for_status_update(cx, &mut new, &old));
    assert_eq!(new["status"]["resourceClaimStatuses"], claims);
    assert_eq!(new["status"]["extendedResourceClaimStatus"], extended);
}
