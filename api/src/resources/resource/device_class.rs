//! DeviceClass: devices that claims can request by name, and their configuration.

use super::GROUP;
use super::rules::{self, CONFIGS_MAX, items};
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy};
use crate::resources::cells;
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::pod_spec::quantities::is_extended;
use crate::resources::value::{child, has, name, same, text};
use api_machinery::cel::Allowance;
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;

pub(crate) static INFO: KindInfo = KindInfo::cluster(GROUP, "DeviceClass", "deviceclasses", "deviceclass");

#[derive(Debug)]
pub struct DeviceClass;

impl Strategy for DeviceClass {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "spec");
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["spec"]);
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

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), cells::age(object, now)]
    }
}

fn validate(spec: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let is_stored = |field: &str| old.is_some_and(|old| same(&old[field], &spec[field]));
    if !is_stored("selectors") {
        rules::selectors(spec, &mut Allowance::small(), &path, &mut errors);
    }
    let is_config_stored = is_stored("config");
    items(spec, "config", CONFIGS_MAX, &path, &mut errors, |config, path, errors| {
        rules::configuration(config, is_config_stored, path, errors);
    });
    let resource = text(spec, "extendedResourceName");
    if has(spec, "extendedResourceName") && !is_extended(resource) {
        let path = path.child("extendedResourceName");
        errors.push(Error::invalid(&path, resource, "must be a valid extended resource name"));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, row};
    use serde_json::json;

    // proves: AG-22
    #[test]
    fn classes_are_validated() {
        let class =
            |spec: Value| json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec});
        let cases = [
            (json!({"selectors": [{"cel": {"expression": "device.driver == 'x.io'"}}]}), ""),
            (json!({"extendedResourceName": "x.io/gpu"}), ""),
            (
                json!({"extendedResourceName": "cpu", "config": [{}]}),
                "spec.config[0].opaque: Required value; spec.extendedResourceName: Invalid value: \"cpu\": must be a valid \
                 extended resource name",
            ),
            (json!({"config": [{"opaque": {"driver": "x.io"}}]}), "spec.config[0].opaque.parameters: Required value"),
        ];
        for (spec, wanted) in cases {
            assert_eq!(errors_of(&DeviceClass, class(spec)).join("; "), wanted);
        }
        assert_eq!(row(&DeviceClass, &class(json!({})), "2026-01-01T00:00:01Z"), "a | 1s");
    }

    fn selecting(expression: &str) -> Value {
        json!({"metadata": {"name": "a"}, "spec": {"selectors": [{"cel": {"expression": expression}}]}})
    }

    #[test]
    fn the_types_and_the_cost_of_a_selector_are_checked() {
        let loops = |depth: usize| format!("{}true{}", "device.attributes.all(a, ".repeat(depth), ")".repeat(depth));
        let errors = |expression: &str| errors_of(&DeviceClass, selecting(expression)).join("; ");
        for (expression, wanted) in [
            ("device.drivr == 'x.io'", "undefined field 'drivr'"),
            ("device.driver", "must evaluate to bool or the unknown type, not string"),
            ("device.capacity['x.io'].memory > 1", "applied to '(kubernetes.Quantity, int)'"),
            (&loops(4), "Forbidden: too complex, exceeds cost limit"),
        ] {
            assert!(errors(expression).contains(wanted), "{expression}: {}", errors(expression));
        }
        for expression in [
            "device.attributes['x.io'].healthy",
            "device.attributes['x.io'].version.isGreaterThan(semver('1.0.0')) && !device.allowMultipleAllocations",
            "device.capacity['x.io'].?memory.orValue(quantity('0')).compareTo(quantity('1Gi')) >= 0",
            "cel.bind(own, device.attributes['x.io'], 'model' in own && own.model.startsWith('a'))",
            &loops(3),
        ] {
            assert_eq!(errors(expression), "");
        }
    }

    #[test]
    fn an_update_may_keep_invalid_selectors_but_not_add_them() {
        let invalid = selecting("nothing");
        assert!(DeviceClass.validate_update(&invalid, &invalid).is_empty());
        assert!(!DeviceClass.validate_update(&invalid, &selecting("true")).is_empty());
    }
}
