//! VolumeAttributesClass: parameters of a storage driver that can change during the life of a volume.

use super::{validate_driver, validate_parameters};
use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::value::{name, same, size, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;

static INFO: KindInfo = KindInfo {
    short_names: &["vac"],
    ..KindInfo::cluster("storage.k8s.io", "VolumeAttributesClass", "volumeattributesclasses", "volumeattributesclass")
};

#[derive(Debug)]
pub struct VolumeAttributesClass;

impl Strategy for VolumeAttributesClass {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (driver, path) = (text(object, "driverName"), Path::root("driverName"));
        check::required(driver, &path, &mut errors);
        validate_driver(driver, &path, &mut errors);
        validate_parameters(object, &mut errors);
        if size(object, "parameters") == 0 {
            errors.push(Error::required(&Path::root("parameters"), "must contain at least one key/value pair"));
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let changed = ["driverName", "parameters"].into_iter().filter(|key| !same(&new[*key], &old[*key]));
        let mut errors: ErrorList =
            changed.map(|key| Error::forbidden(&Path::root(key), format!("updates to {key} are forbidden."))).collect();
        errors.append(self.validate(new));
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("DriverName", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), text(object, "driverName").into(), cells::age(object, now)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, messages, row};
    use serde_json::json;

    fn class(driver: &str, parameters: Value) -> Value {
        json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "driverName": driver,
            "parameters": parameters})
    }

    // proves: AG-12
    #[test]
    fn a_class_needs_parameters_and_cannot_change() {
        let good = class("x.io", json!({"iops": "100"}));
        assert_eq!(errors_of(&VolumeAttributesClass, good.clone()), [""; 0]);
        assert_eq!(
            errors_of(&VolumeAttributesClass, class("", json!({}))),
            ["driverName: Required value", "parameters: Required value: must contain at least one key/value pair"]
        );
        let changed = class("x.io", json!({"iops": "200"}));
        assert_eq!(
            messages(VolumeAttributesClass.validate_update(&changed, &good)),
            ["parameters: Forbidden: updates to parameters are forbidden."]
        );
        assert_eq!(row(&VolumeAttributesClass, &good, "2026-01-01T00:00:01Z"), "a | x.io | 1s");
    }
}
