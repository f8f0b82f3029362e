//! Validation of a ResourceClaimSpec, which claims and templates of claims share.

use super::super::rules::{self, CONFIGS_MAX, as_text, items, unique};
use crate::resources::check;
use crate::resources::value::{has, int, items_mut, list, remove, text};
use api_machinery::cel::Allowance;
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const REQUESTS_MAX: usize = 32;
const CONSTRAINTS_MAX: usize = 32;
const ALTERNATIVES_MAX: usize = 8;
/// Length of the selectors that are compiled in a few milliseconds.
const BRIEF_SELECTOR_BYTES_MAX: usize = 16 * 1024;

/// The names of requests, each with the names of its alternatives.
pub(super) type Names<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Drops fields of features that are disabled by default in kube-apiserver.
pub(in crate::resources::resource) fn drop_disabled(spec: &mut Value) {
    let Some(devices) = spec.get_mut("devices") else { return };
    for request in items_mut(devices, "requests") {
        items_mut(request, "firstAvailable").for_each(|request| remove(request, "derivedAttributes"));
        if let Some(exactly) = request.get_mut("exactly") {
            remove(exactly, "derivedAttributes");
        }
    }
}

pub(super) fn names(spec: &Value) -> Names<'_> {
    let alternatives = |request| list(request, "firstAvailable").iter().map(|request| text(request, "name")).collect();
    list(&spec["devices"], "requests").iter().map(|request| (text(request, "name"), alternatives(request))).collect()
}

pub(in crate::resources::resource) fn has_long_selectors(spec: &Value) -> bool {
    let requests = list(&spec["devices"], "requests").iter();
    let requests = requests.flat_map(|request| list(request, "firstAvailable").iter().chain(request.get("exactly")));
    let selectors = requests.flat_map(|request| list(request, "selectors"));
    selectors.map(|selector| text(&selector["cel"], "expression").len()).sum::<usize>() > BRIEF_SELECTOR_BYTES_MAX
}

pub(in crate::resources::resource) fn validate(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let (devices, path, names) = (&spec["devices"], path.child("devices"), names(spec));
    let name = |request: &Value| text(request, "name").to_owned();
    let mut allowance = Allowance::small();
    items(devices, "requests", REQUESTS_MAX, &path, errors, |request, path, errors| {
        validate_request(request, &mut allowance, path, errors);
    });
    unique(devices, "requests", &path, errors, name);
    items(devices, "constraints", CONSTRAINTS_MAX, &path, errors, |constraint, path, errors| {
        validate_references(constraint, &names, path, errors);
        let attributes = ["matchAttribute", "distinctAttribute"];
        match attributes.into_iter().find(|key| has(constraint, key)) {
            Some(key) => rules::full_name(text(constraint, key), &path.child(key), errors),
            None => {
                let text = "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are \
                            set";
                errors.push(Error::required(path, text));
            }
        }
    });
    items(devices, "config", CONFIGS_MAX, &path, errors, |config, path, errors| {
        validate_references(config, &names, path, errors);
        rules::configuration(config, false, path, errors);
    });
}

fn validate_request(request: &Value, allowance: &mut Allowance, path: &Path, errors: &mut ErrorList) {
    rules::device_name(request, "name", path, errors);
    let one_of = "exactly one of `exactly` or `firstAvailable` is required";
    match (has(request, "exactly"), !list(request, "firstAvailable").is_empty()) {
        (false, false) => errors.push(Error::required(path, one_of)),
        (true, true) => {
            let text = format!("{one_of}, but multiple fields are set");
            errors.push(Error::invalid(path, Value::Null, text));
        }
        (true, false) => validate_devices(&request["exactly"], allowance, &path.child("exactly"), errors),
        (false, true) => {
            items(request, "firstAvailable", ALTERNATIVES_MAX, path, errors, |request, path, errors| {
                rules::device_name(request, "name", path, errors);
                validate_devices(request, allowance, path, errors);
            });
            unique(request, "firstAvailable", path, errors, |request| text(request, "name").to_owned());
        }
    }
}

/// Validates the class, selectors and number of the requested devices.
fn validate_devices(request: &Value, allowance: &mut Allowance, path: &Path, errors: &mut ErrorList) {
    match text(request, "deviceClassName") {
        "" => errors.push(Error::required(&path.child("deviceClassName"), "")),
        class => check::subdomain(class, &path.child("deviceClassName"), errors),
    }
    rules::selectors(request, allowance, path, errors);
    let (mode, count) = (text(request, "allocationMode"), int(request, "count").unwrap_or(0));
    match mode {
        "All" if count != 0 => {
            let text = "must not be specified when allocationMode is 'All'";
            errors.push(Error::invalid(&path.child("count"), count, text));
        }
        "ExactCount" if count <= 0 => {
            errors.push(Error::invalid(&path.child("count"), count, "must be greater than zero"));
        }
        mode => check::one_of(mode, &["All", "ExactCount"], &path.child("allocationMode"), errors),
    }
    rules::tolerations(request, path, errors);
}

/// Validates `requests`: names of requests, or of requests and their alternatives.
pub(super) fn validate_references(object: &Value, names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    items(object, "requests", REQUESTS_MAX, path, errors, |name, path, errors| {
        validate_reference(name.as_str().unwrap_or(""), names, path, errors);
    });
    unique(object, "requests", path, errors, as_text);
}

pub(super) fn validate_reference(name: &str, names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    let parts: Vec<&str> = name.splitn(3, '/').collect();
    let is_known = match parts[..] {
        [request] => names.contains_key(request),
        [request, alternative] => names.get(request).is_some_and(|known| known.contains(alternative)),
        _ => false,
    };
    if parts.len() <= 2 {
        parts.iter().for_each(|part| check::dns_label(part, path, errors));
    }
    if !is_known {
        let text =
            "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        errors.push(Error::invalid(path, name, text));
    }
}
