//! The shortcuts for new values give the same results as the general code.

use super::{Object, custom};
use crate::apply::Kind;
use crate::apply::compare::Old;
use serde_json::{Value, json};

fn samples() -> [(Kind<'static>, Value); 3] {
    let metadata =
        json!({"name": "a", "labels": {"a": "", "a\"\n": "", "a!": "", "é": ""}, "finalizers": ["b", "<a>", "b"]});
    let container = json!({
        "name": "web", "args": ["a"], "ports": [{"containerPort": 80}, {"containerPort": 443}], "unknown": {"a": 1},
        "env": [{"name": "B", "value": "1"}, {"name": "A"}, {"name": "B"}, null], "volumeMounts": [],
        "resources": {"limits": {"cpu": "1"}, "requests": {}}, "lifecycle": null,
    });
    let pod = json!({"containers": [container, {"name": "a"}], "nodeSelector": {"a": "b"}, "securityContext": {}});
    let open = json!({"a": {"b": [1], "c": {}, "d": null}, "inner": {"known": "a"}, "z": 1});
    [
        (Object::pod().kind, json!({"metadata": metadata, "spec": pod, "status": {"phase": "Pending"}})),
        (Object::deployment().kind, json!({"metadata": {}, "spec": {"replicas": 0, "template": {"spec": pod}}})),
        (custom::object().kind, json!({"metadata": metadata, "spec": open})),
    ]
}

#[test]
fn adding_and_removing_a_value_affect_the_same_fields() {
    for (kind, object) in samples() {
        let added = kind.compare(Old::Value(&json!({})), &object);
        assert!(!added.changed.is_empty() && added.removed.is_empty());
        assert_eq!(added.changed, kind.compare(Old::Value(&object), &json!({})).removed);
    }
}
