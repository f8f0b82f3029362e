//! DeviceTaintRule: adds a taint to devices, so that claims without a toleration do not get them.

use super::{GROUP, rules};
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::{create_with_status, keep_metadata, reset_with_metadata, update_with_status};
use crate::resources::value::{child, default_absent, has, list, name, set, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::time::format_seconds;
use jiff::Timestamp;
use serde_json::Value;

const CONDITIONS_MAX: usize = 8;

pub(crate) static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster(GROUP, "DeviceTaintRule", "devicetaintrules", "devicetaintrule")
};

#[derive(Debug)]
pub struct DeviceTaintRule;

impl Strategy for DeviceTaintRule {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        if let Some(taint) = child(object, "spec").and_then(|spec| child(spec, "taint")) {
            ["key", "effect"].iter().for_each(|key| default_absent(taint, key, ""));
        }
    }

    fn prepare_for_create(&self, cx: &Cx<'_>, object: &mut Value) {
        create_with_status(object);
        default_absent(&mut object["spec"]["taint"], "timeAdded", format_seconds(cx.now));
    }

    /// The time is that of the effect, so it changes with it.
    fn prepare_for_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        let (now, before) = (format_seconds(cx.now), &old["spec"]["taint"]);
        let taint = &mut new["spec"]["taint"];
        default_absent(taint, "timeAdded", now.as_str());
        if text(taint, "effect") != text(before, "effect") && text(taint, "timeAdded") == text(before, "timeAdded") {
            set(taint, "timeAdded", now);
        }
        update_with_status(new, old);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(&object["spec"], None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validate(&new["spec"], Some(&old["spec"]))
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let path = Path::of(&["status", "conditions"]);
        check::conditions(&new["status"], &path, &mut errors);
        let count = list(&new["status"], "conditions").len();
        if count > CONDITIONS_MAX {
            errors.push(Error::too_many(&path, count, CONDITIONS_MAX));
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Key", "string"),
            Column::new("Value", "string"),
            Column::new("Effect", "string"),
            Column::new("TimeAdded", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let taint = &object["spec"]["taint"];
        let added = taint["timeAdded"].as_str().map_or_else(String::new, |time| cells::since(time, now));
        let mut row = vec![name(object).into()];
        row.extend(["key", "value", "effect"].map(|key| Value::from(text(taint, key))));
        row.extend([added.into(), cells::age(object, now)]);
        row
    }
}

fn validate(spec: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let (selector, selector_path) = (&spec["deviceSelector"], path.child("deviceSelector"));
    if has(selector, "driver") {
        check::driver_name(text(selector, "driver"), &selector_path.child("driver"), &mut errors);
    }
    if has(selector, "pool") {
        rules::pool_name(text(selector, "pool"), &selector_path.child("pool"), &mut errors);
    }
    if has(selector, "device") {
        rules::device_name(selector, "device", &selector_path, &mut errors);
    }
    rules::taint(&spec["taint"], old.map(|old| &old["taint"]), &path.child("taint"), &mut errors);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, row, updated};
    use serde_json::json;

    fn rule(effect: &str) -> Value {
        json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"deviceSelector": {"driver": "x.io"}, "taint": {"key": "x.io/broken", "effect": effect}}})
    }

    // proves: AG-22
    #[test]
    fn the_time_of_a_taint_is_that_of_its_effect() {
        let mut old = created(&DeviceTaintRule, rule("NoSchedule"));
        assert_eq!(old["spec"]["taint"]["timeAdded"], "2026-01-01T00:00:00Z");
        assert_eq!(row(&DeviceTaintRule, &old, "2026-01-01T00:00:01Z"), "a | x.io/broken |  | NoSchedule | 1s | 1s");
        old["spec"]["taint"]["timeAdded"] = json!("2025-01-01T00:00:00Z");
        let mut new = rule("NoExecute");
        new["spec"]["taint"]["timeAdded"] = old["spec"]["taint"]["timeAdded"].clone();
        assert_eq!(updated(&DeviceTaintRule, new, &old)["spec"]["taint"]["timeAdded"], "2026-01-01T00:00:00Z");
        assert_eq!(
            errors_of(&DeviceTaintRule, rule("Never")),
            [
                "spec.taint.effect: Unsupported value: \"Never\": supported values: \"NoExecute\", \"NoSchedule\", \"None\""
            ]
        );
    }
}
