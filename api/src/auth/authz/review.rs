//! Evaluates `authorization.k8s.io/v1` reviews: computes the `status` from the `spec`.

use crate::auth::UserInfo;
use crate::auth::authz::policy::Listed;
use crate::auth::authz::rule::{Rule, compact};
use crate::auth::authz::{Attributes, Authorizer};
use crate::auth::user::AUTHENTICATED;
use api_machinery::selector::{FieldRequirement, FieldSelector, LabelSelector, Operator, Requirement, TEXT_BYTES_MAX};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Total length of the rules in a SelfSubjectRulesReview. Further rules are left out, and the review is marked as incomplete.
const RULES_BYTES_MAX: usize = 4 * 1024 * 1024;

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The user in the spec of a SubjectAccessReview. No groups are added.
pub fn subject(spec: &Value) -> UserInfo {
    let extra = spec.get("extra").and_then(Value::as_object).into_iter().flatten();
    UserInfo {
        name: text(spec, "user").to_owned(),
        uid: text(spec, "uid").to_owned(),
        groups: texts(&spec["groups"]),
        extra: extra.map(|(key, values)| (key.clone(), texts(values))).collect::<BTreeMap<_, _>>(),
        is_impersonated: false,
    }
}

/// The status of a SubjectAccessReview, SelfSubjectAccessReview or LocalSubjectAccessReview that `caller` sends about `user`.
pub async fn access(authorizer: &Authorizer, caller: &UserInfo, user: &UserInfo, spec: &Value) -> Value {
    let none = Value::Null;
    let resource = spec.get("resourceAttributes").filter(|value| !value.is_null());
    let path = spec.get("nonResourceAttributes").filter(|value| !value.is_null());
    let on = resource.or(path).unwrap_or(&none);
    let (fields, labels) = (field_selector(&on["fieldSelector"]), label_selector(&on["labelSelector"]));
    let attributes = Attributes {
        user,
        caller,
        is_review: true,
        is_resource: resource.is_some(),
        verb: text(on, "verb"),
        group: text(on, "group"),
        version: Some(text(on, "version")).filter(|version| !version.is_empty()).unwrap_or("*"),
        resource: text(on, "resource"),
        subresource: text(on, "subresource"),
        name: text(on, "name"),
        namespace: text(on, "namespace"),
        path: text(on, "path"),
        field_selector: &fields,
        label_selector: &labels,
        is_foreign_pod: false,
    };
    let decision = authorizer.decide(&attributes).await;
    let mut status = json!({ "allowed": decision.allowed });
    if decision.denied {
        status["denied"] = true.into();
    }
    if !decision.reason.is_empty() {
        status["reason"] = decision.reason.into();
    }
    let errors = [
        Some(decision.error).filter(|error| !error.is_empty()),
        selector_error(on, "fieldSelector", &fields, |raw| FieldSelector::parse(raw).is_ok()),
        selector_error(on, "labelSelector", &labels, |raw| LabelSelector::parse(raw).is_ok()),
    ];
    let errors: Vec<String> = errors.into_iter().flatten().collect();
    if !errors.is_empty() {
        status["evaluationError"] = errors.join("; ").into();
    }
    status
}

/// The field selector of a review as text: its requirements or, if there are none, its raw form. Invalid requirements are
/// ignored, so the selector then matches more.
fn field_selector(selector: &Value) -> String {
    let requirements = selector["requirements"].as_array().map(Vec::as_slice).unwrap_or_default();
    if requirements.is_empty() {
        return text(selector, "rawSelector").to_owned();
    }
    let known = within_limit(requirements).filter_map(|requirement| {
        let negated = match text(requirement, "operator") {
            "In" => false,
            "NotIn" => true,
            _ => return None,
        };
        // The text form cannot escape keys, and no field has such a name.
        let key = Some(text(requirement, "key")).filter(|key| !key.contains([',', '=', '!', '\\']))?;
        match texts(&requirement["values"]).as_slice() {
            [value] => Some(FieldRequirement { field: key.to_owned(), value: value.clone(), negated }),
            _ => None,
        }
    });
    FieldSelector::of(known.collect()).to_string()
}

/// As [`field_selector`], for labels.
fn label_selector(selector: &Value) -> String {
    let requirements = selector["requirements"].as_array().map(Vec::as_slice).unwrap_or_default();
    if requirements.is_empty() {
        return text(selector, "rawSelector").to_owned();
    }
    let known = within_limit(requirements).filter_map(|requirement| {
        let operator = Operator::from_name(text(requirement, "operator"))
            .filter(|operator| !matches!(operator, Operator::GreaterThan | Operator::LessThan))?;
        Requirement::new(text(requirement, "key"), operator, texts(&requirement["values"])).ok()
    });
    LabelSelector::from_requirements(known.collect()).to_string()
}

/// The requirements whose keys and values fit into the longest selector. Without the others, the selector matches more.
fn within_limit(requirements: &[Value]) -> impl Iterator<Item = &Value> {
    let mut bytes_left = TEXT_BYTES_MAX;
    requirements.iter().filter(move |requirement| {
        let values = requirement["values"].as_array().into_iter().flatten().chain([&requirement["key"]]);
        let bytes = values.map(|value| 1 + value.as_str().map_or(0, str::len)).sum();
        bytes_left.checked_sub(bytes).inspect(|left| bytes_left = *left).is_some()
    })
}

/// kube-apiserver's error for a selector with an invalid raw form or operator. `used` is the text that was evaluated.
fn selector_error(on: &Value, name: &str, used: &str, parses: impl Fn(&str) -> bool) -> Option<String> {
    let raw = text(&on[name], "rawSelector");
    let mut requirements = on[name]["requirements"].as_array().into_iter().flatten();
    let is_known = |operator: &str| matches!(operator, "In" | "NotIn" | "Exists" | "DoesNotExist");
    if parses(raw) && requirements.all(|requirement| is_known(text(requirement, "operator"))) {
        return None;
    }
    let effect = if raw.is_empty() && !used.is_empty() { "partially ignored" } else { "ignored" };
    Some(format!("spec.resourceAttributes.{name} {effect} due to parse error"))
}

/// The status of a SelfSubjectRulesReview.
pub fn rules(authorizer: &Authorizer, user: &UserInfo, namespace: &str) -> Value {
    let listed = authorizer.rules_for(user, namespace);
    let mut bytes = 0;
    let fitting = listed.rules().take_while(|rule| {
        bytes += rule.text_bytes();
        bytes <= RULES_BYTES_MAX
    });
    let rules: Vec<Rule> = fitting.cloned().collect();
    let Listed { mut errors, is_complete, .. } = listed;
    let is_complete = is_complete && bytes <= RULES_BYTES_MAX;
    if !is_complete {
        errors.push("the user has more rules than can be listed".to_owned());
    }
    let is_node = authorizer.is_node(user);
    if is_node {
        errors.insert(0, "node authorizer does not support user rule resolution".to_owned());
    }
    let has_webhook = authorizer.has_webhook();
    if has_webhook {
        errors.push("webhook authorizer does not support user rule resolution".to_owned());
    }
    let (resources, paths): (Vec<Rule>, Vec<Rule>) =
        rules.into_iter().partition(|rule| !rule.resources.is_empty() || rule.non_resource_urls.is_empty());
    let mut status = json!({
        "resourceRules": compact(resources),
        "nonResourceRules": paths,
        // A missing role grants nothing, so the list is complete without it.
        "incomplete": is_node || has_webhook || !is_complete,
    });
    match errors.as_slice() {
        [] => {}
        [one] => status["evaluationError"] = one.as_str().into(),
        many => status["evaluationError"] = format!("[{}]", many.join(", ")).into(),
    }
    status
}

/// The field `userInfo` of reviews.
pub fn user_info(user: &UserInfo) -> Value {
    let mut info = json!({ "username": user.name });
    if !user.uid.is_empty() {
        info["uid"] = user.uid.clone().into();
    }
    if !user.groups.is_empty() {
        info["groups"] = json!(user.groups);
    }
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}

/// True if the user is authenticated.
pub fn is_authenticated(user: &UserInfo) -> bool {
    user.in_group(AUTHENTICATED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_beyond_the_length_of_a_selector_are_ignored() {
        let values: Vec<_> = (0..20_000).map(|number| format!("v{number}")).collect();
        let requirements =
            json!([{"key": "a", "operator": "In", "values": values}, {"key": "b", "operator": "Exists"}]);
        assert!(label_selector(&json!({"requirements": requirements})) == "b");
    }

    #[test]
    fn the_key_of_a_requirement_cannot_add_other_requirements() {
        let one = |key: &str| json!({"key": key, "operator": "In", "values": ["v"]});
        for key in ["spec.nodeName=n1,x", ",spec.nodeName", "x!", "x\\"] {
            assert_eq!(field_selector(&json!({"requirements": [one(key), one("a")]})), "a=v", "{key}");
        }
    }
}
