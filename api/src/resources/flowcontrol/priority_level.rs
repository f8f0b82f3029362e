//! PriorityLevelConfiguration: the share of the server's capacity for a group of requests, and the queues in which requests
//! wait when it is used up.

use super::{change_only_status, defaults, validate_conditions};
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::lifecycle::{create_with_status, reset_with_metadata, update_with_status};
use crate::resources::value::{
    annotation, child, default_absent, default_zero, existing_mut, has, int, name, same, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::schema::Schema;
use jiff::Timestamp;
use serde_json::Value;

const QUEUES_MAX: i64 = 10_000_000;
/// Bits of the hash of a flow, from which its candidate queues are drawn.
const HASH_BITS_MAX: f64 = 60.0;
/// An annotation of the version v1beta3, which cannot be set.
const ZERO_SHARES: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster(
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
        "prioritylevelconfiguration",
    )
};

#[derive(Debug)]
pub struct PriorityLevelConfiguration;

impl Strategy for PriorityLevelConfiguration {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "type", "");
        if let Some(exempt) = existing_mut(spec, "exempt") {
            default_absent(exempt, "nominalConcurrencyShares", 0);
            default_absent(exempt, "lendablePercent", 0);
        }
        let Some(limited) = existing_mut(spec, "limited") else { return };
        default_absent(limited, "nominalConcurrencyShares", 30);
        default_absent(limited, "lendablePercent", 0);
        if let Some(queuing) = child(limited, "limitResponse").and_then(|response| existing_mut(response, "queuing")) {
            default_zero(queuing, "handSize", 8);
            default_zero(queuing, "queues", 64);
            default_zero(queuing, "queueLengthLimit", 50);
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
        if annotation(object, ZERO_SHARES).is_some() {
            let text = format!("annotation '{ZERO_SHARES}' is forbidden");
            errors.push(Error::forbidden(&Path::of(&["metadata", "annotations"]), text));
        }
        let (spec, path) = (&object["spec"], Path::root("spec"));
        let kind = text(spec, "type");
        if (name(object) == "exempt") != (kind == "Exempt") {
            let text = "must be 'Exempt' if and only if `name` is 'exempt'";
            errors.push(Error::invalid(&path.child("type"), kind, text));
        }
        match kind {
            "Exempt" => validate_shares(&spec["exempt"], &path.child("exempt"), &mut errors),
            "Limited" if has(spec, "limited") => {
                validate_limited(&spec["limited"], &path.child("limited"), &mut errors)
            }
            "Limited" | "" => {}
            other => errors.push(Error::not_supported(&path.child("type"), other, &["Exempt", "Limited"])),
        }
        validate_fixed(object, &path, &mut errors);
        validate_conditions(object, &mut errors);
        validate_union(spec, &path, &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_conditions(new, &mut errors);
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Type", "string"),
            Column::new("NominalConcurrencyShares", "string"),
            Column::new("Queues", "string"),
            Column::new("HandSize", "string"),
            Column::new("QueueLengthLimit", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let limited = &object["spec"]["limited"];
        let queuing = &limited["limitResponse"]["queuing"];
        let shown = |of: &Value, key: &str| int(of, key).map_or_else(|| "<none>".into(), Value::from);
        vec![
            name(object).into(),
            text(&object["spec"], "type").into(),
            shown(limited, "nominalConcurrencyShares"),
            shown(queuing, "queues"),
            shown(queuing, "handSize"),
            shown(queuing, "queueLengthLimit"),
            cells::age(object, now),
        ]
    }
}

/// Validates that `exempt`, `limited` and `queuing` are set only for their `type`.
fn validate_union(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let kind = text(spec, "type");
    if has(spec, "exempt") && kind != "Exempt" {
        errors.push(Error::forbidden(&path.child("exempt"), ""));
    }
    match (has(spec, "limited"), kind) {
        (false, "Limited") => errors.push(Error::required(&path.child("limited"), "")),
        (true, kind) if kind != "Limited" => errors.push(Error::forbidden(&path.child("limited"), "")),
        _ => {}
    }
    check::required(kind, &path.child("type"), errors);
    if has(spec, "limited") {
        let (response, path) = (&spec["limited"]["limitResponse"], path.child("limited").child("limitResponse"));
        match (has(response, "queuing"), text(response, "type")) {
            (false, "Queue") => errors.push(Error::required(&path.child("queuing"), "")),
            (true, kind) if kind != "Queue" => errors.push(Error::forbidden(&path.child("queuing"), "")),
            _ => {}
        }
        check::required(text(response, "type"), &path.child("type"), errors);
    }
}

/// Validates that a mandatory level (`exempt`, `catch-all`) keeps its built-in spec.
fn validate_fixed(object: &Value, path: &Path, errors: &mut ErrorList) {
    let fixed = defaults::priority_levels().into_iter().find(|fixed| fixed.mandatory && fixed.name == name(object));
    let Some(fixed) = fixed else { return };
    let spec = &object["spec"];
    let is_free = |key: &str| fixed.name == "exempt" && key == "exempt";
    if ["type", "limited", "exempt"].iter().any(|key| !is_free(key) && !same(&spec[*key], &fixed.spec[*key])) {
        let exception = if fixed.name == "exempt" { " except the 'spec.exempt' field" } else { "" };
        let text = format!("spec of '{}'{exception} must equal the fixed value", fixed.name);
        let shown = Schema::internal_line("PriorityLevelConfigurationSpec", spec);
        errors.push(Error::invalid(path, spec.clone(), text).shown(shown));
    }
}

fn validate_shares(level: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(shares) = int(level, "nominalConcurrencyShares").filter(|shares| *shares < 0) {
        let path = path.child("nominalConcurrencyShares");
        errors.push(Error::invalid(&path, shares, "must be a non-negative integer"));
    }
    if let Some(percent) = int(level, "lendablePercent").filter(|percent| !(0..=100).contains(percent)) {
        errors.push(Error::invalid(&path.child("lendablePercent"), percent, "must be between 0 and 100, inclusive"));
    }
}

fn validate_limited(limited: &Value, path: &Path, errors: &mut ErrorList) {
    let (response, response_path) = (&limited["limitResponse"], path.child("limitResponse"));
    let mut queuing = ErrorList::new();
    match text(response, "type") {
        "Queue" if has(response, "queuing") => {
            validate_queuing(&response["queuing"], &response_path.child("queuing"), &mut queuing);
        }
        "Queue" | "Reject" | "" => {}
        other => queuing.push(Error::not_supported(&response_path.child("type"), other, &["Queue", "Reject"])),
    }
    let mut shares = ErrorList::new();
    validate_shares(limited, path, &mut shares);
    // kube-apiserver reports the errors of the queues between those of the shares and of the percentages.
    let (first, rest): (Vec<_>, Vec<_>) =
        shares.iter().cloned().partition(|error| error.path.ends_with("nominalConcurrencyShares"));
    errors.extend(first);
    errors.append(queuing);
    errors.extend(rest);
    if let Some(percent) = int(limited, "borrowingLimitPercent").filter(|percent| *percent < 0) {
        let path = path.child("borrowingLimitPercent");
        errors.push(Error::invalid(&path, percent, "if specified, must be a non-negative integer"));
    }
}

fn validate_queuing(queuing: &Value, path: &Path, errors: &mut ErrorList) {
    let number = |key| int(queuing, key).unwrap_or(0);
    let (length, queues, hand) = (number("queueLengthLimit"), number("queues"), number("handSize"));
    if length <= 0 {
        errors.push(Error::invalid(&path.child("queueLengthLimit"), length, "must be positive"));
    }
    if queues <= 0 {
        errors.push(Error::invalid(&path.child("queues"), queues, "must be positive"));
    } else if queues > QUEUES_MAX {
        errors.push(Error::invalid(&path.child("queues"), queues, format!("must not be greater than {QUEUES_MAX}")));
    }
    let problem = if hand <= 0 {
        "must be positive".to_owned()
    } else if hand > queues {
        format!("should not be greater than queues ({queues})")
    } else if ((queues as f64).log2() * hand as f64).ceil() > HASH_BITS_MAX {
        format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS_MAX}"
        )
    } else {
        return;
    };
    errors.push(Error::invalid(&path.child("handSize"), hand, problem));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, row};
    use serde_json::json;

    fn level(name: &str, spec: Value) -> Value {
        json!({"metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    fn queued(queuing: Value) -> Value {
        json!({"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": queuing}}})
    }

    // proves: AG-21
    #[test]
    fn the_default_levels_are_valid_and_the_mandatory_ones_fixed() {
        for default in defaults::priority_levels() {
            let object = created(&PriorityLevelConfiguration, level(default.name, default.spec.clone()));
            assert_eq!(errors_of(&PriorityLevelConfiguration, object.clone()), [""; 0], "{}", default.name);
            assert_eq!(object["spec"], default.spec, "defaults change nothing");
        }
        let other = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
        assert_eq!(
            errors_of(&PriorityLevelConfiguration, level("catch-all", other)),
            [
                "spec: Invalid value: {\"Type\":\"Limited\",\"Limited\":{\"NominalConcurrencyShares\":30,\"LimitResponse\":\
              {\"Type\":\"Reject\",\"Queuing\":null},\"LendablePercent\":0,\"BorrowingLimitPercent\":null},\"Exempt\":null}: \
              spec of 'catch-all' must equal the fixed value"
            ]
        );
        let shares = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 9}});
        assert_eq!(errors_of(&PriorityLevelConfiguration, level("exempt", shares)), [""; 0]);
    }

    // proves: AG-21
    #[test]
    fn levels_are_validated() {
        let cases = [
            (queued(json!({})), ""),
            (
                queued(json!({"queues": 4, "handSize": 5})),
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 5: should not be greater than queues (4)",
            ),
            (
                queued(json!({"queues": 1024, "handSize": 7})),
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 7: required entropy bits of deckSize 1024 and \
                 handSize 7 should not be greater than 60",
            ),
            (json!({"type": "Limited"}), "spec.limited: Required value"),
            (
                json!({"type": "Limited", "limited": {"lendablePercent": 101, "limitResponse": {"type": "Reject", "queuing": {}}}}),
                "spec.limited.lendablePercent: Invalid value: 101: must be between 0 and 100, inclusive; \
                 spec.limited.limitResponse.queuing: Forbidden",
            ),
            (
                json!({"type": "Exempt"}),
                "spec.type: Invalid value: \"Exempt\": must be 'Exempt' if and only if `name` is 'exempt'",
            ),
            (json!({}), "spec.type: Required value"),
        ];
        for (spec, wanted) in cases {
            assert_eq!(errors_of(&PriorityLevelConfiguration, level("a", spec.clone())).join("; "), wanted, "{spec}");
        }
    }

    // proves: AG-21, AM-30
    #[test]
    fn a_row_shows_shares_and_queues() {
        let at = "2026-01-01T00:00:01Z";
        let object = created(&PriorityLevelConfiguration, level("a", queued(json!({}))));
        assert_eq!(row(&PriorityLevelConfiguration, &object, at), "a | Limited | 30 | 64 | 8 | 50 | 1s");
        let exempt = level("exempt", json!({"type": "Exempt"}));
        assert_eq!(
            row(&PriorityLevelConfiguration, &exempt, at),
            "exempt | Exempt | <none> | <none> | <none> | <none> | 1s"
        );
    }
}
