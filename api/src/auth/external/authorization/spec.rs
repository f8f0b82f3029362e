//! The spec of the SubjectAccessReview that a webhook and its match conditions get.
//!
//! Long selectors are shortened by whole requirements, so the webhook decides about more objects than the request selects.
//! Leaving out a single value of `In` would hide selected objects from the webhook.

use crate::auth::authz::Attributes;
use api_machinery::cel::Type;
use api_machinery::selector::{FieldSelector, LabelSelector, Operator};
use serde_json::{Value, json};

/// Requirements of a selector; each takes about 1 KiB while the call waits. Further ones are left out.
const REQUIREMENTS_MAX: usize = 32;
/// Values of all requirements of a label selector. A requirement that does not fit is left out.
const VALUES_MAX: usize = 1024;

pub(super) fn of(attributes: &Attributes<'_>) -> Value {
    let Attributes { user, verb, group, version, resource, subresource, name, namespace, path, .. } = *attributes;
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
    if !attributes.is_resource {
        spec["nonResourceAttributes"] = json!({"verb": verb, "path": path});
        return spec;
    }
    spec["resourceAttributes"] = json!({"verb": verb, "group": group, "version": version, "resource": resource,
        "subresource": subresource, "name": name, "namespace": namespace});
    for (selector, requirements) in [
        ("fieldSelector", field_requirements(attributes.field_selector)),
        ("labelSelector", label_requirements(attributes.label_selector)),
    ] {
        if !requirements.is_empty() {
            spec["resourceAttributes"][selector]["requirements"] = requirements.into();
        }
    }
    spec
}

/// Removes empty fields, as kube-apiserver does (`omitempty`). Webhook policies, for example in Rego, can test if a field exists.
pub(super) fn omit_empty_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(omit_empty_fields),
        Value::Object(fields) => fields.retain(|name, field| match name.as_str() {
            // Not recursive: Go keeps the empty entries of a map.
            "extra" => *field != json!({}),
            // The key of a requirement has no `omitempty`.
            "key" => true,
            _ => {
                omit_empty_fields(field);
                *field != "" && *field != json!([])
            }
        }),
        _ => {}
    }
}

/// The type of the variable `request`. It names all fields, because a condition with a misspelled one could skip the webhook.
pub(super) fn cel_type() -> Type {
    let texts = || Type::list(Type::String);
    let requirement = Type::object(&[("key", Type::String), ("operator", Type::String), ("values", texts())]);
    let selector = Type::object(&[("rawSelector", Type::String), ("requirements", Type::list(requirement))]);
    let names = ["verb", "group", "version", "resource", "subresource", "name", "namespace"];
    let mut resource = names.map(|name| (name, Type::String)).to_vec();
    resource.extend([("fieldSelector", selector.clone()), ("labelSelector", selector)]);
    Type::object(&[
        ("user", Type::String),
        ("uid", Type::String),
        ("groups", texts()),
        ("extra", Type::map(Type::String, texts())),
        ("resourceAttributes", Type::object(&resource)),
        ("nonResourceAttributes", Type::object(&[("verb", Type::String), ("path", Type::String)])),
    ])
}

fn field_requirements(selector: &str) -> Vec<Value> {
    let selector = FieldSelector::parse(selector).unwrap_or_default();
    let requirements = selector.requirements().iter().map(|one| {
        let operator = if one.negated { "NotIn" } else { "In" };
        json!({"key": one.field, "operator": operator, "values": [one.value]})
    });
    requirements.take(REQUIREMENTS_MAX).collect()
}

fn label_requirements(selector: &str) -> Vec<Value> {
    let selector = LabelSelector::parse(selector).unwrap_or_default();
    let mut values_left = VALUES_MAX;
    let requirements = selector.requirements().iter().filter_map(|one| {
        let operator = match one.operator() {
            Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            // A review cannot express these.
            Operator::GreaterThan | Operator::LessThan => return None,
        };
        values_left = values_left.checked_sub(one.values().len())?;
        Some(json!({"key": one.key(), "operator": operator, "values": one.values()}))
    });
    requirements.take(REQUIREMENTS_MAX).collect()
}
