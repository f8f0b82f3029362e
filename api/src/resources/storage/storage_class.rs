//! StorageClass: a provisioner of volumes and its parameters.

use super::{validate_driver, validate_parameters};
use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::core::pod::warnings::deprecated;
use crate::resources::value::{annotation, default_absent, flag, list, name, text, texts};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Annotations that mark the class of claims that name none.
const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

static INFO: KindInfo = KindInfo {
    short_names: &["sc"],
    ..KindInfo::cluster("storage.k8s.io", "StorageClass", "storageclasses", "storageclass")
};

#[derive(Debug)]
pub struct StorageClass;

impl Strategy for StorageClass {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_absent(object, "reclaimPolicy", "Delete");
        default_absent(object, "volumeBindingMode", "Immediate");
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = validate(object);
        check::required(text(object, "provisioner"), &Path::root("provisioner"), &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        let fields = ["provisioner", "parameters", "reclaimPolicy", "volumeBindingMode"];
        check::declared_immutable(new, old, &fields, &mut errors);
        errors
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (at, term) in list(object, "allowedTopologies").iter().enumerate() {
            for (index, expression) in list(term, "matchLabelExpressions").iter().enumerate() {
                if let Some(message) = deprecated::of_label(text(expression, "key")) {
                    let path = Path::root("allowedTopologies").index(at).child("matchLabelExpressions").index(index);
                    warnings.push(format!("{}: {message}", path.child("key")));
                }
            }
        }
        warnings
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Provisioner", "string"),
            Column::new("ReclaimPolicy", "string"),
            Column::new("VolumeBindingMode", "string"),
            Column::new("AllowVolumeExpansion", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mark = if self.is_marked_default(object) { " (default)" } else { "" };
        vec![
            format!("{}{mark}", name(object)).into(),
            text(object, "provisioner").into(),
            text(object, "reclaimPolicy").into(),
            text(object, "volumeBindingMode").into(),
            flag(object, "allowVolumeExpansion").into(),
            cells::age(object, now),
        ]
    }

    fn has_default(&self) -> bool {
        true
    }

    fn is_marked_default(&self, object: &Value) -> bool {
        IS_DEFAULT.iter().any(|key| annotation(object, key) == Some("true"))
    }
}

fn validate(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    validate_driver(text(object, "provisioner"), &Path::root("provisioner"), &mut errors);
    validate_parameters(object, &mut errors);
    let policy = text(object, "reclaimPolicy");
    if !policy.is_empty() {
        check::one_of(policy, &["Delete", "Retain"], &Path::root("reclaimPolicy"), &mut errors);
    }
    let modes = ["Immediate", "WaitForFirstConsumer"];
    check::one_of(text(object, "volumeBindingMode"), &modes, &Path::root("volumeBindingMode"), &mut errors);
    validate_topologies(object, &mut errors);
    errors
}

fn validate_topologies(object: &Value, errors: &mut ErrorList) {
    // A term without expressions counts as a duplicate, as in kube-apiserver.
    let mut seen = BTreeSet::from([BTreeMap::new()]);
    for (index, term) in list(object, "allowedTopologies").iter().enumerate() {
        let path = Path::root("allowedTopologies").index(index).child("matchLabelExpressions");
        let mut keys: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (index, expression) in list(term, "matchLabelExpressions").iter().enumerate() {
            let path = path.index(index);
            let key = text(expression, "key");
            let mut values = BTreeSet::new();
            if list(expression, "values").is_empty() {
                errors.push(Error::required(&path.child("values"), ""));
            }
            for (index, value) in texts(expression, "values").enumerate() {
                if !values.insert(value) {
                    errors.push(Error::duplicate(&path.child("values").index(index), value));
                }
            }
            check::label_name(key, &path.child("key"), errors);
            if keys.insert(key, values).is_some() {
                errors.push(Error::duplicate(&path.child("key"), key));
            }
        }
        if !seen.insert(keys) {
            errors.push(Error::duplicate(&path, ""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};
    use serde_json::json;

    fn class(fields: Value) -> Value {
        let mut class =
            json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "provisioner": "x.io/p"});
        class.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        class
    }

    // proves: AG-12
    #[test]
    fn classes_are_validated() {
        let term = |values: Value| json!({"matchLabelExpressions": [{"key": "zone", "values": values}]});
        let cases = [
            (json!({}), ""),
            (json!({"provisioner": ""}), "provisioner: Required value"),
            (
                json!({"reclaimPolicy": "Recycle"}),
                "reclaimPolicy: Unsupported value: \"Recycle\": supported values: \"Delete\", \"Retain\"",
            ),
            (
                json!({"volumeBindingMode": "Late"}),
                "volumeBindingMode: Unsupported value: \"Late\": supported values: \"Immediate\", \"WaitForFirstConsumer\"",
            ),
            (
                json!({"allowedTopologies": [term(json!(["a", "a"])), term(json!(["a"]))]}),
                "allowedTopologies[0].matchLabelExpressions[0].values[1]: Duplicate value: \"a\"; \
                 allowedTopologies[1].matchLabelExpressions: Duplicate value: \"\"",
            ),
            (
                json!({"allowedTopologies": [term(json!([]))]}),
                "allowedTopologies[0].matchLabelExpressions[0].values: Required value",
            ),
        ];
        for (fields, wanted) in cases {
            assert_eq!(errors_of(&StorageClass, class(fields)).join("; "), wanted);
        }
    }

    // proves: AG-12
    #[test]
    fn a_class_cannot_change() {
        let old = created(&StorageClass, class(json!({})));
        let new = created(&StorageClass, class(json!({"parameters": {"a": "b"}, "reclaimPolicy": "Retain"})));
        assert_eq!(
            messages(StorageClass.validate_update(&new, &old)),
            [
                "parameters: Invalid value: null: field is immutable",
                "reclaimPolicy: Invalid value: null: field is immutable",
            ]
        );
    }

    // proves: AG-12, AM-30
    #[test]
    fn a_row_shows_the_settings() {
        let object = created(&StorageClass, class(json!({})));
        assert_eq!(row(&StorageClass, &object, "2026-01-01T00:00:01Z"), "a | x.io/p | Delete | Immediate | false | 1s");
        let mut default = class(json!({}));
        default["metadata"]["annotations"] = json!({IS_DEFAULT[0]: "true"});
        let default = row(&StorageClass, &created(&StorageClass, default), "2026-01-01T00:00:01Z");
        assert!(default.starts_with("a (default) | "), "{default}");
    }
}
