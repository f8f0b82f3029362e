use super::*;
use crate::resources::testing::{created, errors_of, messages, row, updated};
use serde_json::json;

fn slice(more: Value) -> Value {
    let mut spec = json!({"driver": "x.io", "pool": {"name": "n", "resourceSliceCount": 1}, "nodeName": "n"});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
}

#[test]
fn a_device_without_attributes_stays_without_them() {
    let stored = created(&ResourceSlice, slice(json!({"devices": [{"name": "gpu-0"}]})));
    assert_eq!(stored["spec"]["devices"], json!([{"name": "gpu-0"}]));
}

#[test]
fn a_pool_without_a_generation_gets_zero() {
    assert_eq!(created(&ResourceSlice, slice(json!({})))["spec"]["pool"]["generation"], 0);
}

// proves: AG-22
#[test]
fn devices_are_validated() {
    let device = |more: Value| {
        let mut device = json!({"name": "gpu-0"});
        device.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"devices": [device]})
    };
    let policy = |range: Value| {
        device(json!({"allowMultipleAllocations": true, "capacity": {"memory": {"value": "8Gi",
            "requestPolicy": {"default": "1Gi", "validRange": range}}}}))
    };
    let cases = [
        (device(json!({"attributes": {"model": {"string": "a"}}, "capacity": {"memory": {"value": "8Gi"}}})), ""),
        (policy(json!({"min": "1Gi", "step": "1Gi"})), ""),
        (
            policy(json!({"min": "2Gi"})),
            "spec.devices[0].capacity[memory].requestPolicy.validRange.min: Invalid value: \"1Gi\": default is less than min: \
             2Gi",
        ),
        (
            device(json!({"nodeName": "x"})),
            "spec.devices[0]: Invalid value: null: `nodeName`, `nodeSelector` and `allNodes` can only be set if \
             `perDeviceNodeSelection` is set to true in the ResourceSlice spec",
        ),
        (
            device(json!({"attributes": {"v": {"version": "1"}}})),
            "spec.devices[0].attributes[v].version: Invalid value: \"1\": must be a string compatible with semver.org spec \
             2.0.0",
        ),
        (
            json!({"allNodes": true}),
            "spec: Invalid value: \"{`nodeName`, `allNodes`}\": exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
             `perDeviceNodeSelection` is required, but multiple fields are set",
        ),
        (
            json!({"devices": vec![json!({"name": "a"}); 129]}),
            "spec.devices: Too many: 129: must have at most 128 items",
        ),
    ];
    for (spec, wanted) in cases {
        let errors = errors_of(&ResourceSlice, slice(spec));
        assert_eq!(errors.first().map_or("", String::as_str), wanted);
    }
}

// proves: AG-22, AM-13
#[test]
fn driver_pool_and_node_cannot_change() {
    let old =
        created(&ResourceSlice, slice(json!({"devices": [{"name": "a", "taints": [{"key": "k", "effect": "None"}]}]})));
    assert_eq!(old["spec"]["devices"][0]["taints"][0]["timeAdded"], "2026-01-01T00:00:00Z");
    let new = updated(&ResourceSlice, slice(json!({"nodeName": "m"})), &old);
    assert_eq!(
        messages(ResourceSlice.validate_update(&new, &old)),
        ["spec.nodeName: Invalid value: \"m\": field is immutable"]
    );
    assert_eq!(ResourceSlice.fields(&old)[1].1, "n");
    assert_eq!(row(&ResourceSlice, &old, "2026-01-01T00:00:01Z"), "a | n | x.io | n | 1s");
}

/// Takes minutes if each failure condition is searched among all conditions.
#[test]
fn long_lists_of_binding_conditions_are_compared_in_linear_time() {
    let names = |first: usize| -> Value { (first..first + 100_000).map(|index| format!("c{index}")).collect() };
    let device = json!({"name": "a", "bindingConditions": names(0), "bindingFailureConditions": names(99_999)});
    let errors = errors_of(&ResourceSlice, slice(json!({"devices": [device]})));
    assert_eq!(
        errors[2..],
        ["spec.devices[0].bindingFailureConditions[0]: Invalid value: \"c99999\": bindingFailureConditions must not \
          overlap with bindingConditions"]
    );
}

/// A slice with one device that has a capacity with this name and policy.
fn with_policy(name: &str, policy: Value) -> Value {
    let capacity = json!({ name: {"value": "8", "requestPolicy": policy} });
    slice(json!({"devices": [{"name": "a", "allowMultipleAllocations": true, "capacity": capacity}]}))
}

/// Takes minutes if the errors that are dropped are built, too: the path of each has the name of the capacity.
#[test]
fn unsorted_values_of_a_capacity_with_a_long_name_are_found_in_linear_time() {
    let policy = json!({"default": "1", "validValues": (["2", "1"].repeat(100_000))});
    assert!(ResourceSlice.validate(&with_policy(&"a".repeat(20_000_000), policy)).is_full());
}

/// Regression test: the remainder of the lowest 64-bit integer and -1 caused a panic.
#[test]
fn extreme_ranges_of_a_capacity_are_rejected_without_overflow() {
    for (min, step) in [("0", "-1m"), ("8", "1")] {
        let policy = json!({"default": "-9E", "validRange": {"min": min, "step": step}});
        let errors = errors_of(&ResourceSlice, with_policy("memory", policy));
        assert!(errors[0].contains("default is less than min"), "{errors:?}");
    }
}

#[test]
fn repeated_values_and_a_step_beyond_the_capacity_are_rejected() {
    let cases = [
        (json!({"default": "1", "validValues": ["1", "1"]}), "validValues[1]: Duplicate value: \"1\""),
        (
            json!({"default": "1", "validRange": {"min": "1", "step": "8"}}),
            "validRange.step: Invalid value: \"8\": one step 9 is larger than capacity value: 8",
        ),
    ];
    for (policy, error) in cases {
        let errors = errors_of(&ResourceSlice, with_policy("memory", policy));
        assert_eq!(errors, [format!("spec.devices[0].capacity[memory].requestPolicy.{error}")]);
    }
}

#[test]
fn slices_can_be_selected_by_their_pool() {
    assert!(ResourceSlice.field_labels().contains(&"spec.pool.name"));
    assert!(ResourceSlice.fields(&slice(json!({}))).contains(&("spec.pool.name", "n".to_owned())));
}
