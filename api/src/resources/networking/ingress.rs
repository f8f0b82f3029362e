//! Ingress: rules that route HTTP requests from outside of the cluster to services. An ingress controller applies them.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::lifecycle::{create_with_status, update_with_status};
use crate::resources::value::{annotation, child, default_absent, has, int, list, name, text, texts};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The annotation that named the class before `spec.ingressClassName` existed.
const CLASS: &str = "kubernetes.io/ingress.class";
/// Number of hosts shown in a table cell.
const HOSTS_SHOWN: usize = 3;

static INFO: KindInfo = KindInfo {
    short_names: &["ing"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced("networking.k8s.io", "Ingress", "ingresses", "ingress")
};

#[derive(Debug)]
pub struct Ingress;

impl Strategy for Ingress {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "spec");
        if let Some(status) = child(object, "status") {
            default_absent(status, "loadBalancer", json!({}));
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        create_with_status(object);
        self.default(object);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_spec(&object["spec"], Tolerated::default(), &mut errors);
        if let (Some(class), Some(wanted)) = (annotation(object, CLASS), object["spec"]["ingressClassName"].as_str())
            && class != wanted
        {
            let path = Path::root("annotations").child(CLASS);
            errors.push(Error::invalid(&path, class, "must match `ingressClassName` when both are specified"));
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_spec(&new["spec"], Tolerated::in_stored(&old["spec"]), &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let points = |object: &Value| object["status"]["loadBalancer"].clone();
        let old = points(old);
        let known: BTreeSet<&str> = list(&old, "ingress").iter().map(|point| text(point, "ip")).collect();
        for (index, point) in list(&points(new), "ingress").iter().enumerate() {
            let path = Path::of(&["status", "loadBalancer", "ingress"]).index(index);
            let (ip, host) = (text(point, "ip"), text(point, "hostname"));
            if !ip.is_empty() && !known.contains(ip) {
                check::ip(ip, &path.child("ip"), &mut errors);
            }
            if !host.is_empty() {
                let path = path.child("hostname");
                check::subdomain(host, &path, &mut errors);
                no_address(host, &path, &mut errors);
            }
        }
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let is_old_style = annotation(object, CLASS).is_some() && !has(&object["spec"], "ingressClassName");
        let text = format!("annotation \"{CLASS}\" is deprecated, please use 'spec.ingressClassName' instead");
        (old.is_none() && is_old_style).then_some(text).into_iter().collect()
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Class", "string"),
            Column::new("Hosts", "string"),
            Column::new("Address", "string"),
            Column::new("Ports", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let address = |point| Some(text(point, "ip")).filter(|ip| !ip.is_empty()).unwrap_or(text(point, "hostname"));
        let addresses: BTreeSet<&str> = list(&object["status"]["loadBalancer"], "ingress")
            .iter()
            .map(address)
            .filter(|it| !it.is_empty())
            .collect();
        vec![
            name(object).into(),
            spec["ingressClassName"].as_str().unwrap_or("<none>").into(),
            hosts(list(spec, "rules")).into(),
            Vec::from_iter(addresses).join(",").into(),
            if list(spec, "tls").is_empty() { "80" } else { "80, 443" }.into(),
            cells::age(object, now),
        ]
    }
}

/// The first hosts of the rules, and the number of rules after them.
fn hosts(rules: &[Value]) -> String {
    let mut shown: Vec<&str> = Vec::new();
    for rule in rules {
        if shown.len() == HOSTS_SHOWN {
            return format!("{} + {} more...", shown.join(","), rules.len() - HOSTS_SHOWN);
        }
        shown.extend(Some(text(rule, "host")).filter(|host| !host.is_empty()));
    }
    cells::or(shown.join(","), "*")
}

/// Invalid values that the stored object already has, and that an update may therefore keep.
#[derive(Clone, Copy, Default)]
struct Tolerated {
    secret_names: bool,
    /// Rules whose host is a wildcard.
    wildcard_rules: bool,
}

impl Tolerated {
    fn in_stored(spec: &Value) -> Self {
        let invalid_secret = |tls| !names::is_dns1123_subdomain(text(tls, "secretName")).is_empty();
        let invalid_wildcard = |rule: &Value| {
            let mut errors = ErrorList::new();
            validate_http(&rule["http"], &Path::root("http"), &mut errors);
            text(rule, "host").contains('*') && !errors.is_empty()
        };
        Self {
            secret_names: list(spec, "tls")
                .iter()
                .any(|tls| !text(tls, "secretName").is_empty() && invalid_secret(tls)),
            wildcard_rules: list(spec, "rules").iter().any(invalid_wildcard),
        }
    }
}

fn validate_spec(spec: &Value, tolerated: Tolerated, errors: &mut ErrorList) {
    let path = Path::root("spec");
    if list(spec, "rules").is_empty() && !has(spec, "defaultBackend") {
        let text = "either `defaultBackend` or `rules` must be specified";
        errors.push(Error::invalid(&path, Value::Null, text));
    }
    if has(spec, "defaultBackend") {
        validate_backend(&spec["defaultBackend"], &path.child("defaultBackend"), errors);
    }
    for (index, rule) in list(spec, "rules").iter().enumerate() {
        let path = path.child("rules").index(index);
        let host = text(rule, "host");
        if !host.is_empty() {
            no_address(host, &path.child("host"), errors);
            validate_host(host, &path.child("host"), errors);
        }
        if !(tolerated.wildcard_rules && host.contains('*')) {
            validate_http(&rule["http"], &path.child("http"), errors);
        }
    }
    for (index, tls) in list(spec, "tls").iter().enumerate() {
        let path = path.child("tls").index(index);
        for (index, host) in texts(tls, "hosts").enumerate() {
            validate_host(host, &path.child("hosts").index(index), errors);
        }
        let secret = text(tls, "secretName");
        if !secret.is_empty() && !tolerated.secret_names {
            check::subdomain(secret, &path.child("secretName"), errors);
        }
    }
    if has(spec, "ingressClassName") {
        check::subdomain(text(spec, "ingressClassName"), &path.child("ingressClassName"), errors);
    }
}

fn no_address(host: &str, path: &Path, errors: &mut ErrorList) {
    if api_machinery::addresses::parse_ip(host).is_some() {
        errors.push(Error::invalid(path, host, "must be a DNS name, not an IP address"));
    }
}

fn validate_host(host: &str, path: &Path, errors: &mut ErrorList) {
    if host.contains('*') {
        check::add_invalid(names::is_wildcard_dns1123_subdomain(host), host, path, errors);
    } else {
        check::subdomain(host, path, errors);
    }
}

fn validate_http(http: &Value, path: &Path, errors: &mut ErrorList) {
    if http.is_null() {
        return;
    }
    if list(http, "paths").is_empty() {
        errors.push(Error::required(&path.child("paths"), ""));
    }
    for (index, item) in list(http, "paths").iter().enumerate() {
        validate_path(item, &path.child("paths").index(index), errors);
    }
}

fn validate_path(item: &Value, path: &Path, errors: &mut ErrorList) {
    let (value, value_path) = (text(item, "path"), path.child("path"));
    let not_absolute = || Error::invalid(&value_path, value, "must be an absolute path");
    match item["pathType"].as_str() {
        None => {
            errors.push(Error::required(&path.child("pathType"), "pathType must be specified"));
            return;
        }
        Some("Exact" | "Prefix") => {
            if !value.starts_with('/') {
                errors.push(not_absolute());
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| value.contains(part)) {
                errors.push(Error::invalid(&value_path, value, format!("must not contain '{part}'")));
            }
            for end in ["/..", "/."].into_iter().filter(|end| value.ends_with(end)) {
                errors.push(Error::invalid(&value_path, value, format!("cannot end with '{end}'")));
            }
        }
        Some("ImplementationSpecific") => {
            if !value.is_empty() && !value.starts_with('/') {
                errors.push(not_absolute());
            }
        }
        Some(other) => {
            let supported = ["Exact", "ImplementationSpecific", "Prefix"];
            errors.push(Error::not_supported(&path.child("pathType"), other, &supported));
        }
    }
    validate_backend(&item["backend"], &path.child("backend"), errors);
}

fn validate_backend(backend: &Value, path: &Path, errors: &mut ErrorList) {
    let (service, resource) = (&backend["service"], &backend["resource"]);
    match (service.is_null(), resource.is_null()) {
        (false, false) => errors.push(Error::invalid(path, "", "cannot set both resource and service backends")),
        (true, true) => errors.push(Error::invalid(path, "", "resource or service backend is required")),
        (true, false) => {
            let path = path.child("resource");
            if has(resource, "apiGroup") {
                check::subdomain(text(resource, "apiGroup"), &path.child("apiGroup"), errors);
            }
            check::required_path_segment(text(resource, "kind"), &path.child("kind"), errors);
            check::required_path_segment(text(resource, "name"), &path.child("name"), errors);
        }
        (false, true) => validate_service(service, path, errors),
    }
}

fn validate_service(service: &Value, path: &Path, errors: &mut ErrorList) {
    let service_path = path.child("service");
    match text(service, "name") {
        "" => errors.push(Error::required(&service_path.child("name"), "")),
        name => check::dns_label(name, &service_path.child("name"), errors),
    }
    let (name, number) = (text(&service["port"], "name"), int(&service["port"], "number").unwrap_or(0));
    let port_path = service_path.child("port");
    match (name, number) {
        ("", 0) => errors.push(Error::required(path, "port name or number is required")),
        ("", number) => check::port_number(number, &port_path.child("number"), errors),
        (name, 0) => check::port_name(name, &port_path.child("name"), errors),
        _ => errors.push(Error::invalid(path, "", "cannot set both port name & port number")),
    }
}

#[cfg(test)]
mod tests;
