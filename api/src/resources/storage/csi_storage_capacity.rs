//! CSIStorageCapacity: free capacity of a storage class in a part of the cluster. The scheduler reads it.

use crate::registry::strategy::{KindInfo, Strategy};
use crate::resources::check;
use crate::resources::core::pod::warnings::deprecated;
use crate::resources::value::{has, list, pairs, quantity, same_field, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;

static INFO: KindInfo =
    KindInfo::namespaced("storage.k8s.io", "CSIStorageCapacity", "csistoragecapacities", "csistoragecapacity");

#[derive(Debug)]
pub struct CsiStorageCapacity;

impl Strategy for CsiStorageCapacity {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate(new, Some(old));
        for key in ["nodeTopology", "storageClassName"].into_iter().filter(|key| !same_field(new, old, key)) {
            errors.push(Error::invalid(&Path::root(key), new[key].clone(), check::IMMUTABLE));
        }
        errors
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let (topology, path) = (&object["nodeTopology"], Path::root("nodeTopology"));
        let expressions = list(topology, "matchExpressions").iter().enumerate().filter_map(|(index, expression)| {
            let key = text(expression, "key");
            let path = path.child("matchExpressions").index(index).child("key");
            deprecated::of_label(key).map(|message| format!("{path}: {key} is {message}"))
        });
        let labels = pairs(topology, "matchLabels").filter_map(|(label, _)| {
            let path = path.child("matchLabels").child(label.to_owned());
            deprecated::of_label(label).map(|message| format!("{path}: {message}"))
        });
        expressions.chain(labels).collect()
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    if has(object, "nodeTopology") {
        let old = old.map(|old| &old["nodeTopology"]);
        check::label_selector_update(&object["nodeTopology"], old, &Path::root("nodeTopology"), &mut errors);
    }
    check::subdomain(text(object, "storageClassName"), &Path::root("storageClassName"), &mut errors);
    if quantity(&object["capacity"]).is_some_and(|capacity| capacity.milli_value() < 0) {
        errors.push(Error::invalid(&Path::root("capacity"), object["capacity"].clone(), check::NOT_NEGATIVE));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, messages, row};
    use serde_json::json;

    fn capacity(class: &str, amount: &str) -> Value {
        json!({"metadata": {"name": "a", "namespace": "b"}, "storageClassName": class, "capacity": amount})
    }

    // proves: AG-12
    #[test]
    fn the_class_cannot_change_and_the_capacity_is_not_negative() {
        let old = capacity("fast", "1Gi");
        assert_eq!(errors_of(&CsiStorageCapacity, old.clone()), [""; 0]);
        assert_eq!(
            errors_of(&CsiStorageCapacity, capacity("fast", "-1")),
            ["capacity: Invalid value: \"-1\": must be greater than or equal to 0"]
        );
        assert_eq!(
            messages(CsiStorageCapacity.validate_update(&capacity("slow", "2Gi"), &old)),
            ["storageClassName: Invalid value: \"slow\": field is immutable"]
        );
    }

    #[test]
    fn a_row_has_the_default_columns() {
        let object = json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}});
        assert_eq!(row(&CsiStorageCapacity, &object, "2026-01-01T00:00:01Z"), "a | 2026-01-01T00:00:00Z");
    }

    #[test]
    fn deprecated_node_labels_cause_warnings() {
        let mut object = capacity("fast", "1Gi");
        object["nodeTopology"] = json!({"matchLabels": {"beta.kubernetes.io/os": "linux"}});
        assert_eq!(
            CsiStorageCapacity.warnings(&object, None),
            [
                "nodeTopology.matchLabels.beta.kubernetes.io/os: deprecated since v1.14; use \"kubernetes.io/os\" instead"
            ]
        );
    }
}
