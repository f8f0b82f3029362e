use super::*;
use crate::resources::testing::{created, errors_of, messages, row, with_cx};

fn claim(devices: Value) -> Value {
    json!({"metadata": {"name": "a", "namespace": "b", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"devices": devices}})
}

fn request(name: &str) -> Value {
    json!({"name": name, "exactly": {"deviceClassName": "gpu"}})
}

// proves: AG-22
#[test]
fn one_device_is_requested_by_default() {
    let object = created(&ResourceClaim, claim(json!({"requests": [request("r")]})));
    assert_eq!(
        object["spec"]["devices"]["requests"][0]["exactly"],
        json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1})
    );
}

// proves: AG-22
#[test]
fn requests_constraints_and_configurations_are_validated() {
    let selector = |expression: &str| json!([{"cel": {"expression": expression}}]);
    let mut selected = request("r");
    selected["exactly"]["selectors"] = selector("device.driver == 'x.io' && nothing");
    let cases = [
        (json!({"requests": [request("r")], "constraints": [{"matchAttribute": "x.io/model"}]}), ""),
        (
            json!({"requests": [request("r"), request("r"), {"name": "s"}]}),
            "spec.devices.requests[2]: Required value: exactly one of `exactly` or `firstAvailable` is required; \
             spec.devices.requests[1]: Duplicate value: \"r\"",
        ),
        (
            json!({"requests": [selected]}),
            "spec.devices.requests[0].exactly.selectors[0].cel.expression: Invalid value: \"device.driver == 'x.io' && \
             nothing\": compilation failed: ERROR: <input>:1:28: undeclared reference to 'nothing' (in container '')\n | \
             device.driver == 'x.io' && nothing\n | ...........................^",
        ),
        (
            json!({"requests": [request("r")], "config": [{"requests": ["x"], "opaque": {"driver": "x.io", "parameters": {}}}]}),
            "spec.devices.config[0].requests[0]: Invalid value: \"x\": must be the name of a request in the claim or the name \
             of a request and a subrequest separated by '/'",
        ),
    ];
    for (devices, wanted) in cases {
        assert_eq!(errors_of(&ResourceClaim, claim(devices)).join("; "), wanted);
    }
    let old = created(&ResourceClaim, claim(json!({"requests": [request("r")]})));
    let new = created(&ResourceClaim, claim(json!({"requests": [request("s")]})));
    assert_eq!(messages(ResourceClaim.validate_update(&new, &old)), ["spec: Invalid value: null: field is immutable"]);
}

// proves: AG-22
#[test]
fn devices_are_allocated_once_and_reserved_while_allocated() {
    let old = created(&ResourceClaim, claim(json!({"requests": [request("r")]})));
    let result = json!({"request": "r", "driver": "x.io", "pool": "n", "device": "gpu-0"});
    let mut new = old.clone();
    new["status"] = json!({"allocation": {"devices": {"results": [result]}}, "devices": [result],
        "reservedFor": [{"resource": "pods", "name": "p", "uid": "1"}]});
    assert_eq!(messages(ResourceClaim.validate_status_update(&new, &old)), [""; 0]);
    let mut other = new.clone();
    other["status"]["allocation"]["devices"]["results"][0]["device"] = json!("gpu-1");
    status::drop_deallocated(&mut other, &new);
    assert_eq!(other["status"]["devices"], Value::Null);
    assert_eq!(
        messages(ResourceClaim.validate_status_update(&other, &new)),
        ["status.allocation: Invalid value: null: field cannot be modified once set"]
    );
    let mut renamed = new.clone();
    renamed["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    renamed["status"]["reservedFor"][0]["name"] = json!("other");
    assert!(
        messages(ResourceClaim.validate_status_update(&renamed, &new))
            .concat()
            .contains("new entries may not be added")
    );
    let mut released = new.clone();
    released["status"].as_object_mut().unwrap().remove("allocation");
    status::drop_deallocated(&mut released, &new);
    assert_eq!(
        messages(ResourceClaim.validate_status_update(&released, &new)),
        ["status.reservedFor: Forbidden: may not be specified when `allocated` is not set"]
    );
    let at = "2026-01-01T00:00:01Z";
    assert_eq!(row(&ResourceClaim, &old, at), "a | pending | 1s");
    assert_eq!(row(&ResourceClaim, &new, at), "a | allocated,reserved | 1s");
}

#[test]
fn a_claim_compiles_a_limited_number_of_patterns() {
    // Only the compilation finds the error of the last pattern.
    let errors = |count: usize| {
        let request = |(at, pattern): (usize, &str)| {
            let selectors = json!([{"cel": {"expression": format!("''.matches('{pattern}') || ''.matches('a')")}}]);
            json!({"name": format!("r{at}"), "exactly": {"deviceClassName": "gpu", "selectors": selectors}})
        };
        let requests: Vec<Value> = std::iter::repeat_n("a", count).chain(["[b-a]"]).enumerate().map(request).collect();
        let mut object = claim(json!({"requests": requests}));
        Strategy::default(&ResourceClaim, &mut object);
        ResourceClaim.validate(&object).len()
    };
    assert_eq!([15, 16].map(errors), [1, 0]);
}

#[test]
fn the_tolerations_of_an_allocation_are_validated() {
    let old = created(&ResourceClaim, claim(json!({"requests": [request("r")]})));
    let mut new = old.clone();
    new["status"] = json!({"allocation": {"devices": {"results": [{"request": "r", "driver": "x.io", "pool": "n",
        "device": "gpu-0", "tolerations": [{"operator": "Exists", "value": "v"}]}]}}});
    assert_eq!(
        messages(ResourceClaim.validate_status_update(&new, &old)),
        [
            "status.allocation.devices.results[0].tolerations[0].value: Invalid value: \"v\": must be empty for operator `Exists`"
        ]
    );
}

#[test]
fn an_allocation_gets_defaults_and_loses_disabled_fields_unless_it_is_unchanged() {
    let with = |result| json!({"status": {"allocation": {"devices": {"results": [result]}}}});
    let sent = with(json!({"tolerations": [{"key": "k"}], "skipNodeOperations": ["*"]}));
    let prepared = with(json!({"tolerations": [{"key": "k", "operator": "Equal"}]}));
    for (old, wanted) in [(json!({}), prepared.clone()), (prepared.clone(), prepared), (sent.clone(), sent.clone())] {
        let mut new = sent.clone();
        with_cx(|cx| ResourceClaim.prepare_for_status_update(cx, &mut new, &old));
        assert_eq!(new["status"], wanted["status"]);
    }
}
