//! Capacities of devices: shared counters, and the amounts that claims can request.

use super::super::rules::{as_text, items, unique};
use crate::resources::check;
use crate::resources::value::{has, list, pairs, quantity, size, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::quantity::Quantity;
use serde_json::Value;

const COUNTERS_MAX: usize = 32;
const OPTIONS_MAX: usize = 10;

/// Validates a set of counters, whose name is at `key`.
pub(super) fn validate_counters(set: &Value, key: &'static str, path: &Path, errors: &mut ErrorList) {
    match text(set, key) {
        "" => errors.push(Error::required(&path.child(key), "")),
        name => check::dns_label(name, &path.child(key), errors),
    }
    let path = path.child("counters");
    match size(set, "counters") {
        0 => errors.push(Error::required(&path, "")),
        count if count > COUNTERS_MAX => errors.push(Error::too_many(&path, count, COUNTERS_MAX)),
        _ => pairs(set, "counters").for_each(|(name, _)| check::dns_label(name, &path, errors)),
    }
}

/// Validates the `requestPolicy` of a capacity, which lists amounts or sets a range.
pub(super) fn validate_policy(capacity: &Value, path: &Path, errors: &mut ErrorList) {
    let policy = &capacity["requestPolicy"];
    let all = quantity(&capacity["value"]).unwrap_or_else(|| Quantity::from_millis(0));
    let default = quantity(&policy["default"]);
    match (!list(policy, "validValues").is_empty(), has(policy, "validRange"), default) {
        (true, true, _) => {
            let text = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same \
                        time";
            errors.push(Error::forbidden(path, text));
        }
        (true, false, None) => {
            errors.push(Error::required(&path.child("default"), "required when validValues is defined"));
        }
        (false, true, None) => {
            errors.push(Error::required(&path.child("default"), "required when validRange is defined"));
        }
        (true, false, Some(default)) => validate_options(policy, default, all, path, errors),
        (false, true, Some(default)) => {
            validate_range(&policy["validRange"], default, all, &path.child("validRange"), errors);
        }
        (false, false, _) => {}
    }
}

fn validate_options(policy: &Value, default: Quantity, all: Quantity, path: &Path, errors: &mut ErrorList) {
    let options: Vec<Quantity> = list(policy, "validValues").iter().filter_map(quantity).collect();
    let options_path = path.child("validValues");
    for (index, pair) in options.windows(2).enumerate().filter(|(_, pair)| pair[0] > pair[1]) {
        // The path contains the name of the capacity, which can be as long as the request.
        if errors.is_full() {
            return;
        }
        let text = "values must be sorted in ascending order";
        errors.push(Error::invalid(&options_path.index(index + 1), pair[1].to_string(), text));
    }
    items(policy, "validValues", OPTIONS_MAX, path, errors, |option, path, errors| {
        if let Some(option) = quantity(option).filter(|option| *option > all) {
            let text = format!("option is larger than capacity value: {all}");
            errors.push(Error::invalid(path, option.to_string(), text));
        }
    });
    if list(policy, "validValues").len() <= OPTIONS_MAX {
        unique(policy, "validValues", path, errors, as_text);
    }
    if !options.contains(&default) {
        let text = "default value is not valid according to the requestPolicy";
        errors.push(Error::invalid(&options_path, default.to_string(), text));
    }
}

fn validate_range(range: &Value, default: Quantity, all: Quantity, path: &Path, errors: &mut ErrorList) {
    let Some(min) = quantity(&range["min"]) else {
        errors.push(Error::required(&path.child("min"), "required when validRange is defined"));
        return;
    };
    let mut report = |is_wrong: bool, key: &'static str, value: Quantity, text: String| {
        if is_wrong {
            errors.push(Error::invalid(&path.child(key), value.to_string(), text));
        }
    };
    report(min > all, "min", min, format!("min is larger than capacity value: {all}"));
    report(default < min, "min", default, format!("default is less than min: {min}"));
    let max = quantity(&range["max"]);
    if let Some(max) = max {
        report(min > max, "max", min, format!("min is larger than max: {max}"));
        report(max > all, "max", max, format!("max is larger than capacity value: {all}"));
        report(default > max, "max", default, format!("default is more than max: {max}"));
    }
    let Some(step) = quantity(&range["step"]) else { return };
    let first = min.plus(step);
    report(first > all, "step", step, format!("one step {first} is larger than capacity value: {all}"));
    for value in [Some(default), max].into_iter().flatten() {
        // With 64 bits, both the difference and the remainder can overflow.
        let millis = |amount: Quantity| i128::from(amount.milli_value());
        let (distance, step_millis) = (millis(value) - millis(min), millis(step));
        let is_multiple = step_millis != 0 && distance % step_millis == 0;
        report(!is_multiple, "step", value, format!("value is not a multiple of a given step ({step}) from ({min})"));
    }
}
