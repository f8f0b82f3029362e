//! Validation functions that several kinds share. Each appends to `errors`. The messages are those of kube-apiserver.

mod notation;
mod references;

use crate::resources::value::{list, quantity, same, texts};
use api_machinery::addresses::{parse_cidr, parse_ip};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::quantity::Quantity;
use api_machinery::schema::Schema;
use api_machinery::selector::{LabelSelector, validate_label_selector};
use api_machinery::{meta, names};
use serde_json::Value;
use std::net::IpAddr;

pub(crate) use notation::ipv6_notation;
pub(crate) use references::*;

/// Message for a negative number.
pub(crate) const NOT_NEGATIVE: &str = "must be greater than or equal to 0";
/// Message for an amount that is not positive.
pub(crate) const POSITIVE: &str = "must be greater than zero";
/// Message for a change of an immutable field.
pub(crate) const IMMUTABLE: &str = "field is immutable";

/// The part of a label that is compared with a selector. It is longer than any valid value.
const COMPARED_BYTES_MAX: usize = 256;

/// Adds one Invalid error for each message about `value`.
pub(crate) fn add_invalid(problems: names::Problems, value: &str, path: &Path, errors: &mut ErrorList) {
    errors.extend(problems.into_iter().map(|problem| Error::invalid(path, value, problem)));
}

/// Does nothing if the list is full, because a request can have millions of invalid names and their messages are long.
fn check_name(problems: fn(&str) -> names::Problems, value: &str, path: &Path, errors: &mut ErrorList) {
    if !errors.is_full() {
        add_invalid(problems(value), value, path, errors);
    }
}

pub(crate) fn dns_label(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_dns1123_label, value, path, errors);
}

pub(crate) fn subdomain(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_dns1123_subdomain, value, path, errors);
}

/// A DNS-1123 subdomain whose labels may contain underscores, as allowed for DNS search domains.
pub(crate) fn subdomain_with_underscore(value: &str, path: &Path, errors: &mut ErrorList) {
    if errors.is_full() {
        return;
    }
    if value.len() > names::SUBDOMAIN_BYTES_MAX {
        errors.push(Error::invalid(path, value, names::max_length_error(names::SUBDOMAIN_BYTES_MAX)));
    }
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_label = |label: &str| {
        let rest = label.strip_prefix('_').unwrap_or(label);
        rest.starts_with(is_alphanumeric)
            && rest.ends_with(is_alphanumeric)
            && rest.chars().all(|c| is_alphanumeric(c) || matches!(c, '-' | '_'))
    };
    if !value.split('.').all(is_label) {
        let text = names::regex_error(
            "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and \
             must start and end with an alphanumeric character",
            "_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*",
            &["example.com"],
        );
        errors.push(Error::invalid(path, value, text));
    }
}

pub(crate) fn qualified_name(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_qualified_name, value, path, errors);
}

pub(crate) fn label_value(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_label_value, value, path, errors);
}

pub(crate) fn label_name(value: &str, path: &Path, errors: &mut ErrorList) {
    qualified_name(value, path, errors);
}

pub(crate) fn labels(labels: &Value, path: &Path, errors: &mut ErrorList) {
    errors.append(meta::validate_labels(labels.as_object(), path));
}

pub(crate) fn annotations(annotations: &Value, path: &Path, errors: &mut ErrorList) {
    errors.append(meta::validate_annotations(annotations.as_object(), path));
}

pub(crate) fn label_selector(selector: &Value, path: &Path, errors: &mut ErrorList) {
    errors.append(validate_label_selector(Some(selector), path));
}

/// True if the selector matches these labels. Also true for an empty selector, which is reported elsewhere.
pub(crate) fn selects(selector: &LabelSelector, labels: &Value) -> bool {
    // The labels have not been validated yet, and each requirement can hash a value.
    let label = |key: &str| labels[key].as_str().map(|value| &value[..value.floor_char_boundary(COMPARED_BYTES_MAX)]);
    selector.is_everything() || selector.matches(label)
}

/// Reports a list that has other values besides `*`.
pub(crate) fn wildcard_alone(rule: &Value, key: &'static str, what: &str, path: &Path, errors: &mut ErrorList) {
    if list(rule, key).len() > 1 && texts(rule, key).any(|value| value == "*") {
        let text = format!("if '*' is present, must not specify other {what}");
        errors.push(Error::invalid(&path.child(key), rule[key].clone(), text));
    }
}

/// An observed generation must not be negative.
pub(crate) fn observed_generation(value: i64, path: &Path, errors: &mut ErrorList) {
    if value < 0 {
        errors.push(Error::invalid(path, value, "must be a non-negative integer"));
    }
}

pub(crate) fn not_negative(value: i64, path: &Path, errors: &mut ErrorList) {
    errors.append(meta::validate_nonnegative(value, path));
}

/// The value must be one of `allowed`, which the message lists in this order.
pub(crate) fn one_of(value: &str, allowed: &[&str], path: &Path, errors: &mut ErrorList) {
    if !allowed.contains(&value) && !errors.is_full() {
        errors.push(Error::not_supported(path, value, allowed));
    }
}

/// As [`one_of`], with a separate message for an empty value.
pub(crate) fn required_one_of(value: &str, allowed: &[&str], path: &Path, errors: &mut ErrorList) {
    if value.is_empty() {
        errors.push(Error::required(path, ""));
    } else {
        one_of(value, allowed, path, errors);
    }
}

pub(crate) fn port_number(value: i64, path: &Path, errors: &mut ErrorList) {
    errors.extend(names::is_port_number(value).into_iter().map(|problem| Error::invalid(path, value, problem)));
}

pub(crate) fn port_name(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_port_name, value, path, errors);
}

/// A port number or name. An absent port counts as number 0.
pub(crate) fn port(value: &Value, path: &Path, errors: &mut ErrorList) {
    match value {
        Value::String(name) => port_name(name, path, errors),
        value => port_number(value.as_i64().unwrap_or(0), path, errors),
    }
}

pub(crate) fn env_name(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_relaxed_env_var_name, value, path, errors);
}

pub(crate) fn config_key(value: &str, path: &Path, errors: &mut ErrorList) {
    check_name(names::is_config_map_key, value, path, errors);
}

/// A number that is not negative, or a percentage.
pub(crate) fn share(value: &Value, path: &Path, errors: &mut ErrorList) {
    match value {
        Value::String(percent) => add_invalid(names::is_percent(percent), percent, path, errors),
        number => not_negative(number.as_i64().unwrap_or(0), path, errors),
    }
}

/// A percentage must not exceed 100%.
pub(crate) fn share_of_all(value: &Value, path: &Path, errors: &mut ErrorList) {
    if value.is_string() && share_number(value) > 100 {
        errors.push(Error::invalid(path, value.clone(), "must not be greater than 100%"));
    }
}

/// The number of a share, or that of its percentage; 0 if it is invalid.
pub(crate) fn share_number(value: &Value) -> i64 {
    match value {
        Value::String(percent) => percent.trim_end_matches('%').parse().unwrap_or(0),
        number => number.as_i64().unwrap_or(0),
    }
}

/// An amount that is not negative, with the message for volumes.
pub(crate) fn basic_amount(amount: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(units) = quantity(amount).map(Quantity::value).filter(|units| *units < 0) {
        errors.push(Error::invalid(path, units, "must be a valid resource quantity"));
    }
}

/// An error about a label selector, which the message shows with its fields in the order of the type.
pub(crate) fn selector_error(selector: &Value, text: impl Into<String>, path: &Path) -> Error {
    Error::invalid(path, selector.clone(), text).shown(Schema::internal_line("LabelSelector", selector))
}

/// The label selector of an existing object cannot change.
pub(crate) fn immutable_selector(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    immutable_shown(&new["selector"], &old["selector"], "LabelSelector", &path.child("selector"), errors);
}

/// Rejects a change of one of these fields of a spec.
pub(crate) fn immutable_fields(new: &Value, old: &Value, keys: &[&'static str], path: &Path, errors: &mut ErrorList) {
    for &key in keys {
        immutable(&new[key], &old[key], &path.child(key), errors);
    }
}

/// An IP address that all parsers read in the same way: without leading zeros, and not IPv4-mapped.
pub(crate) fn ip(value: &str, path: &Path, errors: &mut ErrorList) {
    match (value.parse::<IpAddr>(), parse_ip(value)) {
        (Ok(address), _) if is_mapped(address) => {
            errors.push(Error::invalid(path, value, "must not be an IPv4-mapped IPv6 address"));
        }
        (Ok(_), _) => {}
        (Err(_), Some(_)) => errors.push(Error::invalid(path, value, "must not have leading 0s")),
        (Err(_), None) => {
            let text = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
            errors.push(Error::invalid(path, value, text));
        }
    }
}

/// An IP address in canonical form.
pub(crate) fn canonical_ip(value: &str, path: &Path, errors: &mut ErrorList) {
    let before = errors.len();
    ip(value, path, errors);
    if let Ok(address) = value.parse::<IpAddr>()
        && errors.len() == before
        && address.to_string() != value
    {
        errors.push(Error::invalid(path, value, format!("must be in canonical form (\"{address}\")")));
    }
}

fn is_mapped(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.to_ipv4_mapped().is_some())
}

/// An address that can belong to a host: not unspecified, loopback or link-local.
pub(crate) fn ordinary_ip(value: &str, path: &Path, errors: &mut ErrorList) {
    let Some(address) = parse_ip(value) else {
        errors.push(Error::invalid(path, value, "must be a valid IP address"));
        return;
    };
    let (link_local, link_local_multicast) = match address {
        IpAddr::V4(address) => (address.is_link_local(), address.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(address) => (address.segments()[0] & 0xffc0 == 0xfe80, address.segments()[0] & 0xff0f == 0xff02),
    };
    if address.is_unspecified() {
        errors.push(Error::invalid(path, value, format!("may not be unspecified ({value})")));
    }
    if address.is_loopback() {
        let text = "may not be in the loopback range (127.0.0.0/8, ::1/128)";
        errors.push(Error::invalid(path, value, text));
    }
    if link_local {
        let text = "may not be in the link-local range (169.254.0.0/16, fe80::/10)";
        errors.push(Error::invalid(path, value, text));
    }
    if link_local_multicast {
        let text = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";
        errors.push(Error::invalid(path, value, text));
    }
}

/// A CIDR that all parsers read in the same way: without leading zeros, and not IPv4-mapped.
pub(crate) fn cidr(value: &str, path: &Path, errors: &mut ErrorList) {
    if errors.is_full() {
        return;
    }
    let (address, length) = value.split_once('/').unwrap_or((value, ""));
    let has_zeros = length.len() > 1 && length.starts_with('0') || address.parse::<IpAddr>().is_err();
    let strict = value.parse::<ipnet::IpNet>().ok().filter(|_| !has_zeros);
    let text = match strict {
        Some(net) if is_mapped(net.addr()) => "must not have an IPv4-mapped IPv6 address",
        Some(net) if net != net.trunc() => "must not have bits set beyond the prefix length",
        Some(_) => return,
        None if parse_cidr(value).is_some() => "must not have leading 0s in IP or prefix length",
        None => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
    };
    errors.push(Error::invalid(path, value, text));
}

/// A relative path without `..`.
pub(crate) fn descending_path(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.starts_with('/') {
        errors.push(Error::invalid(path, value, "must be a relative path"));
    }
    no_backsteps(value, path, errors);
}

/// A path without `..`.
pub(crate) fn no_backsteps(value: &str, path: &Path, errors: &mut ErrorList) {
    if value.split('/').any(|part| part == "..") {
        errors.push(Error::invalid(path, value, "must not contain '..'"));
    }
}

/// A relative path without `..`, whose first segment does not begin with two dots either.
pub(crate) fn local_path(value: &str, path: &Path, errors: &mut ErrorList) {
    descending_path(value, path, errors);
    if value.starts_with("..") && !value.starts_with("../") {
        errors.push(Error::invalid(path, value, "must not start with '..'"));
    }
}

pub(crate) fn immutable(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    errors.append(meta::validate_immutable_field(Some(new), Some(old), path));
}

/// As [`immutable`], for a value that kube-apiserver shows as its internal type `kind`. An empty struct differs from an absent one.
pub(crate) fn immutable_shown(new: &Value, old: &Value, kind: &str, path: &Path, errors: &mut ErrorList) {
    if kind.is_empty() {
        immutable(new, old, path, errors);
    } else if new.is_object() != old.is_object() || !same(new, old) {
        // The value is not copied into the error: with its defaults it can occupy 100 MB.
        errors.push(Error::invalid(path, Value::Null, IMMUTABLE).shown(Schema::internal_line(kind, new)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(check: fn(&str, &Path, &mut ErrorList), value: &str) -> String {
        let mut errors = ErrorList::new();
        check(value, &Path::root("a"), &mut errors);
        errors.iter().map(|error| error.detail.clone()).collect::<Vec<_>>().join("; ")
    }

    // proves: AM-33
    #[test]
    fn ambiguous_ip_addresses_are_rejected() {
        let invalid = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
        let cases = [
            ("10.0.0.1", ""),
            ("2001:DB8::1", ""),
            ("010.0.0.1", "must not have leading 0s"),
            ("::ffff:10.0.0.1", "must not be an IPv4-mapped IPv6 address"),
            ("::ffff:010.0.0.1", "must not have leading 0s"),
            ("10.0.0", invalid),
            ("", invalid),
            ("x", invalid),
        ];
        for (value, wanted) in cases {
            assert_eq!(problems(ip, value), wanted, "{value}");
        }
        assert_eq!(problems(canonical_ip, "2001:DB8::1"), "must be in canonical form (\"2001:db8::1\")");
        assert_eq!(problems(canonical_ip, "x"), invalid);
        assert_eq!(problems(ordinary_ip, "010.0.0.1"), "", "leading zeros are reported by `ip`");
    }

    // proves: AM-33
    #[test]
    fn ambiguous_cidrs_are_rejected() {
        let invalid = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
        let cases = [
            ("10.0.0.0/8", ""),
            ("1.2.3.4/8", "must not have bits set beyond the prefix length"),
            ("010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            ("10.0.0.0/08", "must not have leading 0s in IP or prefix length"),
            ("::ffff:10.0.0.0/104", "must not have an IPv4-mapped IPv6 address"),
            ("10.0.0.0/33", invalid),
            ("10.0.0.0", invalid),
            ("x", invalid),
        ];
        for (value, wanted) in cases {
            assert_eq!(problems(cidr, value), wanted, "{value}");
        }
    }

    /// Takes minutes if the whole label is hashed for each requirement.
    #[test]
    fn a_selector_is_compared_with_a_long_label_in_linear_time() {
        let values: Vec<String> = (0..20).map(|number| number.to_string()).collect();
        let requirement = serde_json::json!({"key": "a", "operator": "NotIn", "values": values});
        let selector = serde_json::json!({"matchExpressions": vec![requirement; 5_000]});
        let selector = LabelSelector::from_object(Some(&selector)).unwrap();
        assert!(selects(&selector, &serde_json::json!({"a": "x".repeat(30_000_000)})));
    }

    #[test]
    fn an_error_that_shows_an_internal_type_keeps_no_copy_of_the_value() {
        let (new, mut errors) = (serde_json::json!({"matchLabels": {"a": "b"}}), ErrorList::new());
        immutable_shown(&new, &Value::Null, "LabelSelector", &Path::root("s"), &mut errors);
        let error = errors.iter().next().expect("an error");
        assert_eq!(error.to_string(), format!("s: Invalid value: {new}: field is immutable"));
        assert_eq!(error.bad_value, Some(Value::Null));
    }

    #[test]
    fn names_are_not_checked_when_the_list_of_errors_is_full() {
        let path = Path::root("a");
        let mut errors: ErrorList = (0..2_000).map(|_| Error::required(&path, "")).collect();
        check_name(|_| panic!("the name was checked"), "", &path, &mut errors);
    }
}
