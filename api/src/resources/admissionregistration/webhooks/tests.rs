use super::*;
use crate::resources::testing::{created, errors_of, messages, row, updated};
use serde_json::json;

fn hook(name: &str, more: Value) -> Value {
    let mut hook = json!({"name": name, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://example.com/a"}});
    hook.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    hook
}

fn configuration(hooks: Value) -> Value {
    json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "webhooks": hooks})
}

// proves: AG-16
#[test]
fn webhooks_get_defaults() {
    let object = created(&MUTATING, configuration(json!([hook("a.b.c", json!({"rules": [{}]}))])));
    let hook = &object["webhooks"][0];
    assert_eq!((&hook["timeoutSeconds"], &hook["reinvocationPolicy"]), (&json!(10), &json!("Never")));
    assert_eq!((&hook["namespaceSelector"], &hook["rules"][0]["scope"]), (&json!({}), &json!("*")));
    assert_eq!(object["metadata"]["generation"], 1);
}

// proves: AG-16
#[test]
fn webhooks_are_validated() {
    let service = |path: &str| json!({"clientConfig": {"service": {"name": "a", "namespace": "b", "path": path}}});
    let cases = [
        (hook("a.b.c", json!({})), ""),
        (hook("a.b.c", service("/x/y/")), ""),
        (
            hook("a.b.c", service("/x//y")),
            "webhooks[0].clientConfig.service.path: Invalid value: \"/x//y\": segment[1] may not be empty",
        ),
        (
            hook("a.b", json!({"timeoutSeconds": 31})),
            "webhooks[0].name: Invalid value: \"a.b\": should be a domain with at least three segments separated by dots; \
             webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds",
        ),
        (
            hook("a.b.c", json!({"sideEffects": "Some", "admissionReviewVersions": ["v2"]})),
            "webhooks[0].sideEffects: Unsupported value: \"Some\": supported values: \"None\", \"NoneOnDryRun\"; \
             webhooks[0].admissionReviewVersions: Invalid value: [\"v2\"]: must include at least one of v1, v1beta1",
        ),
        (
            hook("a.b.c", json!({"clientConfig": {"url": "http://u@h/?a=b"}})),
            "webhooks[0].clientConfig.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: \
             https://host[/path]; webhooks[0].clientConfig.url: Invalid value: \"u\": user information is not permitted in \
             the URL; webhooks[0].clientConfig.url: Invalid value: \"a=b\": query parameters are not permitted in the URL",
        ),
        (
            hook("a.b.c", json!({"matchConditions": [{"name": "x", "expression": "object.a =="}]})),
            "webhooks[0].matchConditions[0].expression: Invalid value: \"object.a ==\": compilation failed: ERROR: \
             <input>:1:12: Syntax error: mismatched input '<EOF>' expecting {'[', '{', '(', '.', '-', '!', 'true', 'false', \
             'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}\n | object.a ==\n | ...........^",
        ),
    ];
    for (hook, wanted) in cases {
        assert_eq!(errors_of(&VALIDATING, configuration(json!([hook]))).join("; "), wanted, "{hook}");
    }
    let mut reserved = configuration(json!([]));
    reserved["metadata"]["name"] = json!("a.static.k8s.io");
    assert_eq!(errors_of(&VALIDATING, reserved).len(), 1);
}

// proves: AG-16
#[test]
fn an_update_may_keep_side_effects_and_duplicate_names() {
    let hooks = json!([hook("a.b.c", json!({"sideEffects": "Some"})), hook("a.b.c", json!({}))]);
    let old = created(&VALIDATING, configuration(hooks.clone()));
    assert_eq!(VALIDATING.validate(&old).len(), 2);
    let mut changed = configuration(hooks);
    changed["webhooks"][0]["failurePolicy"] = json!("Ignore");
    let new = updated(&VALIDATING, changed, &old);
    assert_eq!((messages(VALIDATING.validate_update(&new, &old)), &new["metadata"]["generation"]), (vec![], &json!(2)));
    assert_eq!(row(&VALIDATING, &new, "2026-01-01T00:00:01Z"), "a | 2 | 1s");
}

#[test]
fn rules_for_virtual_resources_cause_warnings() {
    let rules = json!({"rules": [{"apiGroups": ["authentication.k8s.io"], "resources": ["tokenreviews"]}]});
    assert_eq!(
        VALIDATING.warnings(&configuration(json!([hook("a.b.c", rules)])), None),
        [
            "webhooks[0].rules[0]: tokenreviews.authentication.k8s.io is excluded from admission webhooks; this rule will have \
          no effect"
        ]
    );
}

/// Takes minutes if the path is copied for each of its segments.
#[test]
fn a_long_path_of_a_service_is_validated_in_linear_time() {
    let service = json!({"namespace": "a", "name": "a", "port": 443, "path": "/".repeat(3_000_000)});
    let mut errors = ErrorList::new();
    client::validate(&json!({ "service": service }), &Path::root("c"), &mut errors);
    assert_eq!(errors.iter().map(|error| error.detail.as_str()).collect::<Vec<_>>(), ["segment[0] may not be empty"]);
}
