//! Rules for names that refer to drivers, signers and other objects, and rules that tolerate invalid values of a stored
//! object.

use crate::resources::value::{list, same, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names::{self, DRIVER_NAME_BYTES_MAX};
use api_machinery::selector::validate_label_selector;
use serde_json::Value;
use std::collections::BTreeSet;

/// Longest domain in the name of a signer.
const SIGNER_DOMAIN_BYTES_MAX: usize = 253;
/// Longest path in the name of a signer: a DNS subdomain, a dot and a DNS label.
const SIGNER_PATH_BYTES_MAX: usize = 253 + 1 + 63;

/// Limits of a condition.
const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// A required field that must not be empty.
pub(crate) fn required(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.is_empty() {
        errors.push(Error::required(path, ""));
    }
}

/// The kind, resource or name of another object: one segment of a URL path. An empty value is not reported.
pub(crate) fn path_segment(value: &str, path: &Path, errors: &mut ErrorList) {
    super::add_invalid(names::is_path_segment_name(value), value, path, errors);
}

/// As [`path_segment`], and not empty.
pub(crate) fn required_path_segment(value: &str, path: &Path, errors: &mut ErrorList) {
    required(value, path, errors);
    path_segment(value, path, errors);
}

/// A domain and a path, as `acme.io/foo`.
pub(crate) fn domain_prefixed_path(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.is_empty() {
        errors.push(Error::required(path, ""));
        return;
    }
    let Some((domain, rest)) = value.split_once('/').filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty())
    else {
        errors.push(Error::invalid(path, value, "must be a domain-prefixed path (such as \"acme.io/foo\")"));
        return;
    };
    super::subdomain(domain, path, errors);
    if !rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte)) {
        let text = names::regex_error("Invalid path", r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+", &[]);
        errors.push(Error::invalid(path, rest, text));
    }
}

/// The name of a CSI driver: a DNS subdomain of any case.
pub(crate) fn driver_name(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.is_empty() {
        errors.push(Error::required(path, ""));
        return;
    }
    if value.len() > DRIVER_NAME_BYTES_MAX {
        errors.push(Error::too_long(path, DRIVER_NAME_BYTES_MAX));
    }
    super::add_invalid(names::is_dns1123_subdomain(&value.to_lowercase()), value, path, errors);
}

/// The name of a certificate signer, as `example.com/signer`.
pub(crate) fn signer_name(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.is_empty() {
        errors.push(Error::required(path, ""));
        return;
    }
    let Some((domain, name)) = value.split_once('/').filter(|(_, name)| !name.contains('/')) else {
        let text = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        errors.push(Error::invalid(path, value, text));
        return;
    };
    if domain.len() > SIGNER_DOMAIN_BYTES_MAX {
        errors.push(Error::too_long(path, SIGNER_DOMAIN_BYTES_MAX));
    }
    first_invalid_label(domain, names::is_dns1123_label, path, errors);
    if !domain.contains('.') {
        let text = "should be a domain with at least two segments separated by dots";
        errors.push(Error::invalid(path, domain, text));
    }
    first_invalid_label(name, names::is_dns1123_subdomain, path, errors);
    let bytes_max = SIGNER_DOMAIN_BYTES_MAX + 1 + SIGNER_PATH_BYTES_MAX;
    if value.len() > bytes_max {
        errors.push(Error::too_long(path, bytes_max));
    }
}

/// Reports the first part between dots that is invalid.
fn first_invalid_label(value: &str, check: fn(&str) -> names::Problems, path: &Path, errors: &mut ErrorList) {
    let invalid = value.split('.').map(|label| (label, check(label))).find(|(_, problems)| !problems.is_empty());
    if let Some((label, problems)) = invalid {
        let quoted = api_machinery::gotext::quote(label);
        errors.extend(
            problems
                .into_iter()
                .map(|problem| Error::invalid(path, value, format!("validating label {quoted}: {problem}"))),
        );
    }
}

/// A CIDR in canonical form.
pub(crate) fn canonical_cidr(value: &str, path: &Path, errors: &mut ErrorList) {
    let before = errors.len();
    super::cidr(value, path, errors);
    if let Ok(range) = value.parse::<ipnet::IpNet>()
        && errors.len() == before
        && range.to_string() != value
    {
        errors.push(Error::invalid(path, value, format!("must be in canonical form (\"{range}\")")));
    }
}

/// A label selector. If the selector `old` of the stored object has invalid values, the new one may have them too.
pub(crate) fn label_selector_update(selector: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    let tolerant = old.is_some_and(|old| !validate_label_selector(Some(old), path).is_empty());
    let found = validate_label_selector(Some(selector), path);
    errors.extend(found.iter().filter(|error| !(tolerant && error.path.contains(".values["))).cloned());
}

/// Errors of fields that may not change, in kube-apiserver's form for declared rules, which omits the value. Each field is a
/// path below the root.
pub(crate) fn declared_immutable(new: &Value, old: &Value, fields: &[&'static str], errors: &mut ErrorList) {
    for field in fields {
        if !same(&new[*field], &old[*field]) {
            errors.push(Error::invalid(&Path::root(*field), Value::Null, super::IMMUTABLE));
        }
    }
}

/// Validates the `metav1.Condition`s at `conditions`.
pub(crate) fn conditions(status: &Value, path: &Path, errors: &mut ErrorList) {
    let mut types = BTreeSet::new();
    for (index, condition) in list(status, "conditions").iter().enumerate() {
        let path = path.index(index);
        let kind = text(condition, "type");
        if !types.insert(kind) {
            errors.push(Error::duplicate(&path, kind));
        }
        match kind {
            "" => errors.push(Error::required(&path.child("type"), "is required")),
            kind => super::label_name(kind, &path.child("type"), errors),
        }
        let statuses = ["False", "True", "Unknown"];
        super::required_one_of(text(condition, "status"), &statuses, &path.child("status"), errors);
        if condition["observedGeneration"].as_i64().is_some_and(|generation| generation < 0) {
            let text = "must be greater than or equal to zero";
            errors.push(Error::invalid(
                &path.child("observedGeneration"),
                condition["observedGeneration"].clone(),
                text,
            ));
        }
        required(text(condition, "lastTransitionTime"), &path.child("lastTransitionTime"), errors);
        let reason = text(condition, "reason");
        required(reason, &path.child("reason"), errors);
        super::add_invalid(reason_problems(reason), reason, &path.child("reason"), errors);
        for (key, bytes_max) in [("reason", REASON_BYTES_MAX), ("message", MESSAGE_BYTES_MAX)] {
            if text(condition, key).len() > bytes_max {
                errors.push(Error::too_long(&path.child(key), bytes_max));
            }
        }
    }
}

/// Checks the reason of a condition, as `PodReady`. An empty one is not reported.
fn reason_problems(reason: &str) -> names::Problems {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b',' | b':');
    let is_valid = reason.bytes().next().is_none_or(|first| first.is_ascii_alphabetic())
        && reason.bytes().all(is_part)
        && !reason.ends_with([',', ':']);
    if is_valid {
        return names::Problems::new();
    }
    vec![names::regex_error(
        "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters \
         or '_,:', and must end with an alphanumeric character or '_'",
        "[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?",
        &["my_name", "MY_NAME", "MyName", "ReasonA,ReasonB", "ReasonA:ReasonB"],
    )]
}

/// True if a condition of this type exists in `status.conditions`.
pub(crate) fn has_condition(object: &Value, kind: &str) -> bool {
    list(&object["status"], "conditions").iter().any(|condition| text(condition, "type") == kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Check = fn(&str, &Path, &mut ErrorList);

    fn problems(check: Check, value: &str) -> String {
        let mut errors = ErrorList::new();
        check(value, &Path::root("a"), &mut errors);
        errors.iter().map(Error::body).collect::<Vec<_>>().join("; ")
    }

    // proves: AM-33
    #[test]
    fn names_of_drivers_signers_and_paths_are_checked() {
        let signer = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        let cases: [(Check, &str, &str); 11] = [
            (driver_name, "CSI.example.com", ""),
            (driver_name, "", "Required value"),
            (signer_name, "kubernetes.io/kubelet-serving", ""),
            (signer_name, "a.b/c/d", &format!("Invalid value: \"a.b/c/d\": {signer}")),
            (
                signer_name,
                "example/x",
                "Invalid value: \"example\": should be a domain with at least two segments separated by dots",
            ),
            (domain_prefixed_path, "acme.io/foo/bar", ""),
            (
                domain_prefixed_path,
                "acme.io",
                "Invalid value: \"acme.io\": must be a domain-prefixed path (such as \"acme.io/foo\")",
            ),
            (
                domain_prefixed_path,
                "acme.io/a b",
                "Invalid value: \"a b\": Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')",
            ),
            (required_path_segment, "a/b", "Invalid value: \"a/b\": may not contain '/'"),
            (
                canonical_cidr,
                "2001:DB8::/64",
                "Invalid value: \"2001:DB8::/64\": must be in canonical form (\"2001:db8::/64\")",
            ),
            (canonical_cidr, "10.0.0.0/8", ""),
        ];
        for (check, value, wanted) in cases {
            assert_eq!(problems(check, value), wanted, "{value}");
        }
    }

    #[test]
    fn invalid_selector_values_are_kept_only_if_they_existed() {
        let selector =
            |value: &str| serde_json::json!({"matchExpressions": [{"key": "a", "operator": "In", "values": [value]}]});
        let check = |old: Option<&Value>| {
            let mut errors = ErrorList::new();
            label_selector_update(&selector("-"), old, &Path::root("s"), &mut errors);
            errors.len()
        };
        assert_eq!([check(None), check(Some(&selector("b"))), check(Some(&selector("_")))], [1, 1, 0]);
    }
}
