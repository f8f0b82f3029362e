//! Validation functions that several kinds of this group share.

use crate::resources::check;
use crate::resources::value::{child, default_absent, has, items_mut, list, null_if_empty, text, texts};
use api_machinery::cel::{Allowance, Program};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use serde_json::Value;
use std::collections::BTreeSet;

const SELECTORS_MAX: usize = 32;
pub(super) const CONFIGS_MAX: usize = 32;
pub(super) const BINDING_CONDITIONS_MAX: usize = 4;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
pub(super) const PARAMETERS_BYTES_MAX: usize = 10 * 1024;
const POOL_BYTES_MAX: usize = 253;
const IDENTIFIER_BYTES_MAX: usize = 32;
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Validates each item of the list at `key`. A list that is too long gets only that error.
pub(super) fn items<'a>(
    object: &'a Value,
    key: &'static str,
    items_max: usize,
    path: &Path,
    errors: &mut ErrorList,
    mut validate: impl FnMut(&'a Value, &Path, &mut ErrorList),
) {
    let (items, path) = (list(object, key), path.child(key));
    if items.len() > items_max {
        errors.push(Error::too_many(&path, items.len(), items_max));
        return;
    }
    for (index, item) in items.iter().enumerate() {
        validate(item, &path.index(index), errors);
    }
}

/// Reports items of the list at `key` that have the same identity as an earlier one.
pub(super) fn unique<K: Ord + Into<Value> + Clone>(
    object: &Value,
    key: &'static str,
    path: &Path,
    errors: &mut ErrorList,
    identity: impl Fn(&Value) -> K,
) {
    let mut seen = BTreeSet::new();
    for (index, item) in list(object, key).iter().enumerate() {
        let identity = identity(item);
        if !seen.insert(identity.clone()) {
            errors.push(Error::duplicate(&path.child(key).index(index), identity));
        }
    }
}

/// The item itself, for lists of strings.
pub(super) fn as_text(item: &Value) -> String {
    item.as_str().unwrap_or("").to_owned()
}

/// A required DNS label or subdomain at `key`.
pub(super) fn device_name(object: &Value, key: &'static str, path: &Path, errors: &mut ErrorList) {
    check::dns_label(text(object, key), &path.child(key), errors);
}

/// The name of a pool: DNS subdomains, separated by slashes.
pub(super) fn pool_name(name: &str, path: &Path, errors: &mut ErrorList) {
    if name.is_empty() {
        errors.push(Error::required(path, ""));
        return;
    }
    if name.len() > POOL_BYTES_MAX {
        errors.push(Error::too_long(path, POOL_BYTES_MAX));
    }
    name.split('/').for_each(|part| check::subdomain(part, path, errors));
}

/// The name of an attribute or capacity: an identifier as in C, with an optional domain before it.
pub(super) fn qualified_name(name: &str, path: &Path, errors: &mut ErrorList) {
    let parts: Vec<&str> = name.splitn(3, '/').collect();
    match parts[..] {
        [name] => identifier(name, path, errors),
        [domain, name] => {
            if domain.is_empty() {
                errors.push(Error::invalid(path, "", "the domain must not be empty"));
            } else {
                check::driver_name(domain, path, errors);
            }
            if name.is_empty() {
                errors.push(Error::invalid(path, "", "the name must not be empty"));
            } else {
                identifier(name, path, errors);
            }
        }
        // kube-apiserver accepts names with several slashes.
        _ => {}
    }
}

/// As [`qualified_name`], with a domain.
pub(super) fn full_name(name: &str, path: &Path, errors: &mut ErrorList) {
    qualified_name(name, path, errors);
    if !name.contains('/') {
        let text = "a fully qualified name must be a domain and a name separated by a slash";
        errors.push(Error::invalid(path, name, text));
    }
}

fn identifier(name: &str, path: &Path, errors: &mut ErrorList) {
    if name.len() > IDENTIFIER_BYTES_MAX {
        errors.push(Error::too_long(path, IDENTIFIER_BYTES_MAX));
    }
    let is_part = |byte: u8| byte == b'_' || byte.is_ascii_alphanumeric();
    if name.is_empty() || !name.bytes().all(is_part) || name.as_bytes()[0].is_ascii_digit() {
        let text = names::regex_error(
            "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric \
             characters or '_'",
            "[A-Za-z_][A-Za-z0-9_]*",
            &["my_name", "MY_NAME", "MyName"],
        );
        errors.push(Error::invalid(path, name, text));
    }
}

/// CEL expressions that select devices.
pub(super) fn selectors(object: &Value, allowance: &mut Allowance, path: &Path, errors: &mut ErrorList) {
    items(object, "selectors", SELECTORS_MAX, path, errors, |selector, path, errors| {
        if !has(selector, "cel") {
            errors.push(Error::required(&path.child("cel"), ""));
            return;
        }
        let (expression, path) = (text(&selector["cel"], "expression"), path.child("cel").child("expression"));
        if expression.len() > EXPRESSION_BYTES_MAX {
            errors.push(Error::too_long(&path, EXPRESSION_BYTES_MAX));
            return;
        }
        match Program::compile_device_selector(expression, allowance) {
            Ok(program) if program.is_too_complex_for_devices() => {
                errors.push(Error::forbidden(&path, "too complex, exceeds cost limit"))
            }
            Ok(_) => {}
            Err(message) => errors.push(Error::invalid(&path, expression, message)),
        }
    });
}

/// Parameters for a driver. `is_stored` is true if they have not changed, so that their size is not limited.
pub(super) fn configuration(config: &Value, is_stored: bool, path: &Path, errors: &mut ErrorList) {
    let (opaque, path) = (&config["opaque"], path.child("opaque"));
    if opaque.is_null() {
        errors.push(Error::required(&path, ""));
        return;
    }
    check::driver_name(text(opaque, "driver"), &path.child("driver"), errors);
    let bytes_max = if is_stored { usize::MAX } else { PARAMETERS_BYTES_MAX };
    if has(opaque, "parameters") {
        raw_object(&opaque["parameters"], bytes_max, &path.child("parameters"), errors);
    } else {
        errors.push(Error::required(&path.child("parameters"), ""));
    }
}

/// An object of any content.
pub(super) fn raw_object(value: &Value, bytes_max: usize, path: &Path, errors: &mut ErrorList) {
    if value.to_string().len() > bytes_max {
        errors.push(Error::too_long(path, bytes_max));
    } else if !value.is_object() {
        errors.push(Error::invalid(path, "<value omitted>", "must be a valid JSON object"));
    }
}

pub(super) fn taint(taint: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    check::label_name(text(taint, "key"), &path.child("key"), errors);
    let value = text(taint, "value");
    check::add_invalid(names::is_label_value(value), value, &path.child("value"), errors);
    let effect = text(taint, "effect");
    if old.is_none_or(|old| text(old, "effect") != effect) {
        check::required_one_of(effect, EFFECTS, &path.child("effect"), errors);
    }
}

pub(super) fn tolerations(object: &Value, path: &Path, errors: &mut ErrorList) {
    for (index, toleration) in list(object, "tolerations").iter().enumerate() {
        let path = path.child("tolerations").index(index);
        let (key, value) = (text(toleration, "key"), text(toleration, "value"));
        if !key.is_empty() {
            check::label_name(key, &path.child("key"), errors);
        }
        match text(toleration, "operator") {
            "Exists" if !value.is_empty() => {
                errors.push(Error::invalid(&path.child("value"), value, "must be empty for operator `Exists`"));
            }
            "Equal" => check::add_invalid(names::is_label_value(value), value, &path.child("value"), errors),
            operator => check::required_one_of(operator, &["Equal", "Exists"], &path.child("operator"), errors),
        }
        if !text(toleration, "effect").is_empty() {
            check::one_of(text(toleration, "effect"), EFFECTS, &path.child("effect"), errors);
        }
    }
}

/// Conditions that a driver sets before a pod is bound to a node: both lists or none.
pub(super) fn binding_conditions(object: &Value, path: &Path, errors: &mut ErrorList) {
    const KEYS: [&str; 2] = ["bindingConditions", "bindingFailureConditions"];
    for key in KEYS {
        items(object, key, BINDING_CONDITIONS_MAX, path, errors, |condition, path, errors| {
            check::label_name(&as_text(condition), path, errors);
        });
        unique(object, key, path, errors, as_text);
    }
    let [conditions, failures] = KEYS.map(|key| list(object, key));
    let known: BTreeSet<&str> = texts(object, KEYS[0]).collect();
    for (index, failure) in texts(object, KEYS[1]).enumerate().filter(|(_, failure)| known.contains(failure)) {
        let text = "bindingFailureConditions must not overlap with bindingConditions";
        errors.push(Error::invalid(&path.child(KEYS[1]).index(index), failure, text));
    }
    for (own, other, is_missing) in [
        (KEYS[0], KEYS[1], conditions.is_empty() && !failures.is_empty()),
        (KEYS[1], KEYS[0], failures.is_empty() && !conditions.is_empty()),
    ] {
        if is_missing {
            let text = format!("{own} are required to use {other}");
            errors.push(Error::invalid(&path.child(own), object[own].clone(), text));
        }
    }
}

/// Sets the defaults of a ResourceClaimSpec.
pub(super) fn default_claim(spec: &mut Value) {
    let Some(devices) = child(spec, "devices") else { return };
    null_if_empty(devices, "requests");
    for request in items_mut(devices, "requests") {
        items_mut(request, "firstAvailable").for_each(default_request);
        if let Some(exactly) = request.get_mut("exactly").filter(|exactly| exactly.is_object()) {
            default_request(exactly);
        }
    }
}

fn default_request(request: &mut Value) {
    default_absent(request, "allocationMode", "ExactCount");
    if text(request, "allocationMode") == "ExactCount" {
        default_absent(request, "count", 1);
    }
    default_tolerations(request);
}

pub(super) fn default_tolerations(object: &mut Value) {
    items_mut(object, "tolerations").for_each(|toleration| default_absent(toleration, "operator", "Equal"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;
    use serde_json::json;

    // proves: AG-22
    #[test]
    fn names_of_pools_and_attributes_are_checked() {
        let check = |check: fn(&str, &Path, &mut ErrorList), name: &str| {
            let mut errors = ErrorList::new();
            check(name, &Path::root("a"), &mut errors);
            messages(errors).len()
        };
        assert_eq!([check(pool_name, "a/b.c"), check(pool_name, ""), check(pool_name, "a//b")], [0, 1, 1]);
        assert_eq!(
            [check(qualified_name, "model"), check(qualified_name, "x.io/model"), check(qualified_name, "x.io/")],
            [0, 0, 1]
        );
        assert_eq!([check(full_name, "x.io/a"), check(full_name, "a"), check(full_name, "1a")], [0, 1, 2]);
    }

    // proves: AG-22
    #[test]
    fn binding_conditions_need_failure_conditions() {
        let check = |object: Value| {
            let mut errors = ErrorList::new();
            binding_conditions(&object, &Path::root("d"), &mut errors);
            messages(errors).join("; ")
        };
        assert_eq!(check(json!({"bindingConditions": ["a"], "bindingFailureConditions": ["b"]})), "");
        assert_eq!(
            check(json!({"bindingConditions": ["a"]})),
            "d.bindingFailureConditions: Invalid value: null: bindingFailureConditions are required to use bindingConditions"
        );
    }
}
