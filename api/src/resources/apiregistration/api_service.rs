//! APIService: names the server of a group version, which is this one or the one behind a Service.

use crate::registry::strategy::{Column, Cx, KindInfo, NameRule, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::{keep_metadata, reset_with_metadata};
use crate::resources::value::{
    base64_len, child, default_absent, existing_mut, flag, has, int, keep, list, name, set, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gotext::quote;
use api_machinery::{names, time, value};
use jiff::Timestamp;
use serde_json::{Value, json};

static INFO: KindInfo = KindInfo {
    categories: &["api-extensions"],
    subresources: &[Subresource::STATUS],
    name_rule: NameRule::PathSegment,
    ..KindInfo::cluster("apiregistration.k8s.io", "APIService", "apiservices", "apiservice")
};

#[derive(Debug)]
pub struct ApiService;

impl Strategy for ApiService {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(service) = child(object, "spec").and_then(|spec| existing_mut(spec, "service")) {
            default_absent(service, "port", 443);
        }
        child(object, "status");
    }

    fn prepare_for_create(&self, cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
        mark_if_local(object, cx.now);
    }

    fn prepare_for_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
        mark_if_local(new, cx.now);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let (mut errors, spec) = (ErrorList::new(), &object["spec"]);
        let (group, version) = (text(spec, "group"), text(spec, "version"));
        let required = format!("{version}.{group}");
        if name(object) != required {
            let rule = format!("must be `spec.version+\".\"+spec.group`: {}", quote(&required));
            errors.push(Error::invalid(&Path::of(&["metadata", "name"]), name(object), rule));
        }
        if !group.is_empty() {
            check::subdomain(group, &in_spec("group"), &mut errors);
        } else if version != "v1" {
            errors.push(Error::required(
                &in_spec("group"),
                "only v1 may have an empty group and it better be legacy kube",
            ));
        }
        check::add_invalid(names::is_dns1035_label(version), version, &in_spec("version"), &mut errors);
        for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
            let priority = int(spec, field).unwrap_or_default();
            if !(1..=max).contains(&priority) {
                errors.push(Error::invalid(&in_spec(field), priority, format!("must be positive and less than {max}")));
            }
        }
        validate_server(spec, &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        for (index, condition) in list(&new["status"], "conditions").iter().enumerate() {
            let path = Path::of(&["status", "conditions"]).index(index).child("status");
            check::one_of(text(condition, "status"), &["True", "False", "Unknown"], &path, &mut errors);
        }
        errors
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] =
            &[Column::NAME, Column::new("Service", "string"), Column::new("Available", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let service = match &object["spec"]["service"] {
            Value::Null => "Local".to_owned(),
            service => format!("{}/{}", text(service, "namespace"), text(service, "name")),
        };
        let state = match (text(available(object), "status"), text(available(object), "reason")) {
            ("", _) => "Unknown".to_owned(),
            (status @ "True", _) | (status, "") => status.to_owned(),
            (status, reason) => format!("{status} ({reason})"),
        };
        vec![name(object).into(), service.into(), state.into(), cells::age(object, now)]
    }
}

/// The content of the condition `Available`.
#[derive(Debug)]
pub(crate) struct Availability {
    pub(crate) status: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Availability {
    /// Sets the condition and keeps all others.
    pub(crate) fn set(&self, object: &mut Value, now: Timestamp) {
        let old = available(object);
        let since = if old["status"] == self.status {
            old["lastTransitionTime"].clone()
        } else {
            time::format_seconds(now).into()
        };
        let new = json!({"type": "Available", "status": self.status, "lastTransitionTime": since, "reason": self.reason,
            "message": self.message});
        let others = list(&object["status"], "conditions").iter().filter(|other| other["type"] != "Available");
        let all: Value = std::iter::once(new).chain(others.cloned()).collect();
        value::set(object, &["status", "conditions"], all);
    }
}

/// The condition `Available`, or null.
pub(crate) fn available(object: &Value) -> &Value {
    list(&object["status"], "conditions")
        .iter()
        .find(|condition| condition["type"] == "Available")
        .unwrap_or(&Value::Null)
}

fn mark_if_local(object: &mut Value, now: Timestamp) {
    if !has(&object["spec"], "service") {
        Availability { status: "True", reason: "Local", message: "Local APIServices are always available".into() }
            .set(object, now);
    }
}

fn in_spec(field: &'static str) -> Path {
    Path::root("spec").child(field)
}

fn validate_server(spec: &Value, errors: &mut ErrorList) {
    const INSECURE: &str = "insecureSkipTLSVerify";
    let (service, ca_bytes) = (&spec["service"], base64_len(&spec["caBundle"]));
    if service.is_null() {
        if ca_bytes > 0 {
            errors.push(Error::invalid(
                &in_spec("caBundle"),
                format!("{ca_bytes} bytes"),
                "local APIServices may not have a caBundle",
            ));
        }
        if flag(spec, INSECURE) {
            errors.push(Error::invalid(
                &in_spec(INSECURE),
                true,
                "local APIServices may not have insecureSkipTLSVerify",
            ));
        }
        return;
    }
    for field in ["namespace", "name"].into_iter().filter(|field| text(service, field).is_empty()) {
        errors.push(Error::required(&in_spec("service").child(field), ""));
    }
    if let Some(port) = int(service, "port").filter(|port| !(1..=65_535).contains(port)) {
        let rule = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(Error::invalid(&in_spec("service").child("port"), port, rule));
    }
    if flag(spec, INSECURE) && ca_bytes > 0 {
        errors.push(Error::invalid(&in_spec(INSECURE), true, "may not be true if caBundle is present"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::errors_of;

    // proves: AG-19
    #[test]
    fn name_priorities_and_server_are_validated() {
        for (field, value, expected) in [
            ("service", json!({"namespace": "n", "name": "s"}), ""),
            ("service", json!({"namespace": "n"}), "spec.service.name: Required value"),
            (
                "version",
                json!("v2"),
                r#"metadata.name: Invalid value: "v1.g": must be `spec.version+"."+spec.group`: "v2.g""#,
            ),
            (
                "versionPriority",
                json!(0),
                "spec.versionPriority: Invalid value: 0: must be positive and less than 1000",
            ),
            (
                "caBundle",
                json!("eA=="),
                r#"spec.caBundle: Invalid value: "1 bytes": local APIServices may not have a caBundle"#,
            ),
        ] {
            let mut spec = json!({"group": "g", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1});
            spec[field] = value;
            assert_eq!(
                errors_of(&ApiService, json!({"metadata": {"name": "v1.g"}, "spec": spec})).join("; "),
                expected
            );
        }
    }
}
