//! ReplicationController: the predecessor of the ReplicaSet, with a selector of equal labels only.

use crate::registry::strategy::{Column, Cx, KindInfo, SelectableFields, Strategy, Subresource};
use crate::resources::apps::{REPLICAS_COLUMNS, replicas_row, validate_available, validate_counters};
use crate::resources::core::pod::warnings;
use crate::resources::lifecycle::{set_generation, update_with_status};
use crate::resources::pod_spec::default_template_of;
use crate::resources::pod_spec::template::{validate_endless, validate_selected, validate_template_spec};
use crate::resources::value::{child, default_absent, existing_mut, has, int, pairs, set, size};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};

static INFO: KindInfo = KindInfo {
    short_names: &["rc"],
    categories: &["all"],
    subresources: &[Subresource::SCALE, Subresource::STATUS],
    ..KindInfo::namespaced("", "ReplicationController", "replicationcontrollers", "replicationcontroller")
};

#[derive(Debug)]
pub struct ReplicationController;

impl Strategy for ReplicationController {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    /// The labels of the template are the default of the selector and of the object's labels.
    fn default(&self, object: &mut Value) {
        if let Some(status) = existing_mut(object, "status") {
            default_absent(status, "replicas", 0);
        }
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "replicas", 1);
        if has(spec, "template") {
            default_template_of(spec);
        }
        let labels = spec["template"]["metadata"]["labels"].clone();
        if labels.is_null() {
            return;
        }
        if size(spec, "selector") == 0 {
            set(spec, "selector", labels.clone());
        }
        if let Some(metadata) = child(object, "metadata").filter(|metadata| size(metadata, "labels") == 0) {
            set(metadata, "labels", labels);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({ "replicas": 0 }));
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        if size(spec, "selector") == 0 {
            errors.push(Error::required(&path.child("selector"), ""));
        }
        let (template, template_path) = (&spec["template"], path.child("template"));
        if template.is_null() {
            errors.push(Error::required(&template_path, ""));
        } else {
            validate_selected(template, &selector(spec), &template_path, &mut errors);
            validate_template_spec(template, &template_path, &mut errors);
            validate_endless(template, "ReplicationController", &template_path, &mut errors);
        }
        for key in ["replicas", "minReadySeconds"] {
            check::not_negative(int(spec, key).unwrap_or(0), &path.child(key), &mut errors);
        }
        errors
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        const COUNTERS: &[&str] =
            &["replicas", "fullyLabeledReplicas", "readyReplicas", "availableReplicas", "observedGeneration"];
        let mut errors = ErrorList::new();
        validate_counters(&new["status"], COUNTERS, &COUNTERS[1..4], &mut errors);
        validate_available(&new["status"], "readyReplicas", &mut errors);
        errors
    }

    /// An update that does not change the generation repeats no warnings.
    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let mut messages = Vec::new();
        match old {
            Some(old) if meta::generation(old) == meta::generation(object) => return messages,
            Some(_) => {}
            None => messages.extend(warnings::of_name(object)),
        }
        messages.extend(warnings::of_template(&object["spec"]["template"], &Path::of(&["spec", "template"])));
        messages
    }

    /// Dependents of a deleted controller are kept unless the client requests otherwise.
    fn orphans_by_default(&self) -> bool {
        true
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["status.replicas"]
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        SelectableFields::from([("status.replicas", int(&object["status"], "replicas").unwrap_or(0).to_string())])
    }

    fn columns(&self) -> &'static [Column] {
        REPLICAS_COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        replicas_row(object, now, cells::labels(&object["spec"], "selector"))
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        Some(selector(&object["spec"]).to_string())
    }
}

fn selector(spec: &Value) -> LabelSelector {
    let labels = pairs(spec, "selector").map(|(key, value)| (key, value.as_str().unwrap_or("")));
    LabelSelector::from_set(labels).unwrap_or_else(|_| LabelSelector::nothing())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row};

    fn controller(spec: Value) -> Value {
        let template =
            json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": "x"}]}});
        let mut object = json!({
            "metadata": {"name": "web", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"template": template},
        });
        for (key, value) in spec.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        object
    }

    // proves: AG-01, AM-33
    #[test]
    fn selector_and_labels_default_to_those_of_the_template() {
        let object = created(&ReplicationController, controller(json!({})));
        assert_eq!(object["spec"]["selector"], json!({"app": "web"}));
        assert_eq!(object["metadata"]["labels"], json!({"app": "web"}));
        assert_eq!((&object["spec"]["replicas"], &object["status"]), (&json!(1), &json!({"replicas": 0})));
        assert_eq!(errors_of(&ReplicationController, controller(json!({}))), [""; 0]);
        assert_eq!(
            row(&ReplicationController, &object, "2026-01-01T00:00:09Z"),
            "web | 1 | 0 | 0 | 9s | a | x | app=web"
        );
    }

    // proves: AG-01, AM-33
    #[test]
    fn invalid_controllers_get_the_error_messages_of_kube_apiserver() {
        for (spec, want) in [
            (json!({"template": null}), "spec.selector: Required value; spec.template: Required value"),
            (
                json!({"replicas": -1, "selector": {"app": "x"}}),
                "spec.template.metadata.labels: Invalid value: {\"app\":\"web\"}: `selector` does not match template \
                 `labels`; spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
        ] {
            assert_eq!(errors_of(&ReplicationController, controller(spec)).join("; "), want);
        }
        let old = created(&ReplicationController, controller(json!({})));
        let mut new = old.clone();
        new["status"] = json!({"replicas": 1, "readyReplicas": 2});
        assert_eq!(
            messages(ReplicationController.validate_status_update(&new, &old)),
            ["status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas"]
        );
    }
}
