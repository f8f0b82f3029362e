//! FlowSchema: selects requests by user, verb and resource, and assigns them to a priority level.

use super::{change_only_status, defaults, validate_conditions};
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::lifecycle::{create_with_status, reset_with_metadata, update_with_status};
use crate::resources::value::{
    child, default_absent, default_zero, flag, has, int, items_mut, list, name, null_if_empty, same, text, texts,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use api_machinery::schema::Schema;
use jiff::Timestamp;
use serde_json::Value;

const PRECEDENCE_DEFAULT: i64 = 1000;
const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster("flowcontrol.apiserver.k8s.io", "FlowSchema", "flowschemas", "flowschema")
};

#[derive(Debug)]
pub struct FlowSchema;

impl Strategy for FlowSchema {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        let Some(spec) = child(object, "spec") else { return };
        if let Some(level) = child(spec, "priorityLevelConfiguration") {
            default_absent(level, "name", "");
        }
        default_zero(spec, "matchingPrecedence", PRECEDENCE_DEFAULT);
        for rule in items_mut(spec, "rules") {
            items_mut(rule, "resourceRules").for_each(|rule| null_if_empty(rule, "namespaces"));
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        create_with_status(object);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        change_only_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        validate_precedence(object, &path.child("matchingPrecedence"), &mut errors);
        if has(spec, "distinguisherMethod") {
            let (method, path) = (&spec["distinguisherMethod"], path.child("distinguisherMethod").child("type"));
            if !matches!(text(method, "type"), "ByNamespace" | "ByUser") {
                let shown = Schema::internal_line("FlowDistinguisherMethod", method);
                errors.push(Error::not_supported(&path, method.clone(), &["ByNamespace", "ByUser"]).shown(shown));
            }
        }
        let (level, level_path) = (&spec["priorityLevelConfiguration"], path.child("priorityLevelConfiguration"));
        match text(level, "name") {
            "" => errors.push(Error::required(&level_path.child("name"), "must reference a priority level")),
            name => check::subdomain(name, &level_path.child("name"), &mut errors),
        }
        for (index, rule) in list(spec, "rules").iter().enumerate() {
            validate_rule(rule, &path.child("rules").index(index), &mut errors);
        }
        let fixed = defaults::flow_schemas().into_iter().find(|fixed| fixed.mandatory && fixed.name == name(object));
        if let Some(fixed) = fixed.filter(|fixed| !same(spec, &fixed.spec)) {
            let text = format!("spec of '{}' must equal the fixed value", fixed.name);
            let shown = Schema::internal_line("FlowSchemaSpec", spec);
            errors.push(Error::invalid(&path, spec.clone(), text).shown(shown));
        }
        validate_conditions(object, &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_conditions(new, &mut errors);
        errors
    }

    fn table_order(&self) -> Option<&'static [&'static str]> {
        Some(&["spec", "matchingPrecedence"])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("PriorityLevel", "string"),
            Column::new("MatchingPrecedence", "string"),
            Column::new("DistinguisherMethod", "string"),
            Column::AGE,
            Column::new("MissingPL", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let conditions = list(&object["status"], "conditions");
        let dangling = conditions.iter().find(|condition| text(condition, "type") == "Dangling");
        vec![
            name(object).into(),
            text(&spec["priorityLevelConfiguration"], "name").into(),
            int(spec, "matchingPrecedence").unwrap_or(0).into(),
            spec["distinguisherMethod"]["type"].as_str().unwrap_or("<none>").into(),
            cells::age(object, now),
            dangling.map_or("?", |condition| text(condition, "status")).into(),
        ]
    }
}

fn validate_precedence(object: &Value, path: &Path, errors: &mut ErrorList) {
    let precedence = int(&object["spec"], "matchingPrecedence").unwrap_or(0);
    let problem = match precedence {
        ..=0 => "must be a positive value".to_owned(),
        1 if name(object) != "exempt" => "only the schema named 'exempt' may have matchingPrecedence 1".to_owned(),
        1..=PRECEDENCE_MAX => return,
        _ => format!("must not be greater than {PRECEDENCE_MAX}"),
    };
    errors.push(Error::invalid(path, precedence, problem));
}

fn validate_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let subjects = path.child("subjects");
    if list(rule, "subjects").is_empty() {
        errors.push(Error::required(&subjects, "subjects must contain at least one value"));
    }
    for (index, subject) in list(rule, "subjects").iter().enumerate() {
        validate_subject(subject, &subjects.index(index), errors);
    }
    let (resources, urls) = (list(rule, "resourceRules"), list(rule, "nonResourceRules"));
    if resources.is_empty() && urls.is_empty() {
        let text = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(Error::required(path, text));
    }
    for (index, rule) in resources.iter().enumerate() {
        validate_resources(rule, &path.child("resourceRules").index(index), errors);
    }
    for (index, rule) in urls.iter().enumerate() {
        validate_urls(rule, &path.child("nonResourceRules").index(index), errors);
    }
}

/// A subject has the field of its kind, and no other.
fn validate_subject(subject: &Value, path: &Path, errors: &mut ErrorList) {
    const FIELDS: [(&str, &str); 3] = [("ServiceAccount", "serviceAccount"), ("User", "user"), ("Group", "group")];
    let kind = text(subject, "kind");
    let Some((_, own)) = FIELDS.iter().find(|(known, _)| *known == kind) else {
        errors.push(Error::not_supported(&path.child("kind"), kind, &["Group", "ServiceAccount", "User"]));
        return;
    };
    let (value, own_path) = (&subject[*own], path.child(*own));
    if value.is_null() {
        errors.push(Error::required(&own_path, format!("{own} is required when subject kind is '{kind}'")));
    } else {
        let name = text(value, "name");
        check::required(name, &own_path.child("name"), errors);
        if kind == "ServiceAccount" {
            if !matches!(name, "" | "*") {
                check::subdomain(name, &own_path.child("name"), errors);
            }
            match text(value, "namespace") {
                "" => {
                    let text = "must specify namespace for service account";
                    errors.push(Error::required(&own_path.child("namespace"), text));
                }
                namespace => check::dns_label(namespace, &own_path.child("namespace"), errors),
            }
        }
    }
    for (other, field) in FIELDS.into_iter().filter(|(other, field)| *other != kind && has(subject, field)) {
        let text = format!("{field} is forbidden when subject kind is not '{other}'");
        errors.push(Error::forbidden(&path.child(field), text));
    }
}

fn has_wildcard(rule: &Value, key: &str) -> bool {
    texts(rule, key).any(|value| value == "*")
}

fn validate_verbs(rule: &Value, path: &Path, errors: &mut ErrorList) {
    if list(rule, "verbs").is_empty() {
        errors.push(Error::required(&path.child("verbs"), "verbs must contain at least one value"));
    } else if has_wildcard(rule, "verbs") {
        check::wildcard_alone(rule, "verbs", "verbs", path, errors);
    } else if texts(rule, "verbs").any(|verb| !VERBS.contains(&verb)) {
        errors.push(Error::not_supported(&path.child("verbs"), rule["verbs"].clone(), VERBS));
    }
}

fn validate_resources(rule: &Value, path: &Path, errors: &mut ErrorList) {
    validate_verbs(rule, path, errors);
    for (key, one, many) in [("apiGroups", "api group", "api groups"), ("resources", "resource", "resources")] {
        if list(rule, key).is_empty() {
            let text = format!("resource rules must supply at least one {one}");
            errors.push(Error::required(&path.child(key), text));
        }
        check::wildcard_alone(rule, key, many, path, errors);
    }
    let namespaces = path.child("namespaces");
    if list(rule, "namespaces").is_empty() && !flag(rule, "clusterScope") {
        let text = "resource rules that are not cluster scoped must supply at least one namespace";
        errors.push(Error::required(&namespaces, text));
    } else if has_wildcard(rule, "namespaces") {
        check::wildcard_alone(rule, "namespaces", "namespaces", path, errors);
    } else {
        for (index, namespace) in texts(rule, "namespaces").enumerate() {
            for problem in names::is_dns1123_label(namespace) {
                let text = format!("each member of this list must be '*' or a DNS-1123 label; {problem}");
                errors.push(Error::invalid(&namespaces.index(index), namespace, text));
            }
        }
    }
}

fn validate_urls(rule: &Value, path: &Path, errors: &mut ErrorList) {
    validate_verbs(rule, path, errors);
    let key = "nonResourceURLs";
    if list(rule, key).is_empty() {
        errors.push(Error::required(&path.child(key), "nonResourceURLs must contain at least one value"));
    } else if has_wildcard(rule, key) {
        check::wildcard_alone(rule, key, "non-resource URLs", path, errors);
    } else {
        for (index, url) in texts(rule, key).enumerate() {
            if let Some(problem) = url_problem(url) {
                errors.push(Error::invalid(&path.child(key).index(index), url, problem));
            }
        }
    }
}

fn url_problem(url: &str) -> Option<&'static str> {
    let wildcards = url.matches('*').count();
    match url {
        "" => Some("must not be empty"),
        "/" => None,
        url if !url.starts_with('/') => Some("must start with slash"),
        url if url.contains(' ') => Some("must not contain white-space"),
        url if url.contains("//") => Some("must not contain double slash"),
        url if wildcards > 1 || wildcards == 1 && !url.ends_with("/*") => Some("wildcard can only do suffix matching"),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
