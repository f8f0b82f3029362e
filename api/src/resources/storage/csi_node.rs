//! CSINode: the storage drivers that are installed on a node. Kubelets write it.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::{keep_metadata, reset_with_metadata};
use crate::resources::value::{
    by_text, child, has, int, items_mut, keep, list, name, null_if_empty, remove, same, set, text, texts,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names::CSI_NODE_ID_BYTES_MAX;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;

static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster("storage.k8s.io", "CSINode", "csinodes", "csinode")
};

#[derive(Debug)]
pub struct CsiNode;

impl Strategy for CsiNode {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        let Some(spec) = child(object, "spec") else { return };
        null_if_empty(spec, "drivers");
        items_mut(spec, "drivers").for_each(|driver| null_if_empty(driver, "topologyKeys"));
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    /// The only field of the status belongs to a feature that is disabled by default in kube-apiserver.
    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
        if let Some(status) = child(new, "status").filter(|_| !has(&old["status"], "storageHealth")) {
            remove(status, "storageHealth");
        }
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let mut names = BTreeSet::new();
        for (index, driver) in list(&object["spec"], "drivers").iter().enumerate() {
            let path = Path::of(&["spec", "drivers"]).index(index);
            validate_driver(driver, &path, &mut names, &mut errors);
        }
        errors
    }

    /// Only the number of volumes of an installed driver can change.
    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        let drivers = by_text(&new["spec"], "drivers", "name");
        for before in list(&old["spec"], "drivers") {
            let Some(after) = drivers.get(text(before, "name")) else { continue };
            if ["nodeID", "topologyKeys"].iter().any(|key| !same(&before[*key], &after[*key])) {
                let shown = [
                    ("Name", after["name"].clone()),
                    ("NodeID", after["nodeID"].clone()),
                    ("TopologyKeys", after["topologyKeys"].clone()),
                    ("Allocatable", Value::Null),
                ];
                let path = Path::of(&["spec", "drivers"]);
                errors.push(Error::invalid(&path, (*after).clone(), check::IMMUTABLE).shown_as(&shown));
            }
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("Drivers", "integer"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), list(&object["spec"], "drivers").len().into(), cells::age(object, now)]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate_driver<'a>(driver: &'a Value, path: &Path, names: &mut BTreeSet<&'a str>, errors: &mut ErrorList) {
    let (name, id) = (text(driver, "name"), text(driver, "nodeID"));
    check::driver_name(name, &path.child("name"), errors);
    check::required(id, &path.child("nodeID"), errors);
    if id.len() > CSI_NODE_ID_BYTES_MAX {
        let text = format!("must be {CSI_NODE_ID_BYTES_MAX} characters or less");
        errors.push(Error::invalid(&path.child("nodeID"), id, text));
    }
    let count = int(&driver["allocatable"], "count").unwrap_or(0);
    check::not_negative(count, &path.child("allocatable").child("count"), errors);
    if !names.insert(name) {
        errors.push(Error::duplicate(&path.child("name"), name));
    }
    let mut keys = BTreeSet::new();
    for key in texts(driver, "topologyKeys") {
        check::required(key, path, errors);
        if !keys.insert(key) {
            errors.push(Error::duplicate(path, key));
        }
        check::qualified_name(key, path, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row, updated};

    fn node(drivers: Value) -> Value {
        json!({"metadata": {"name": "n", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"drivers": drivers}})
    }

    // proves: AG-12
    #[test]
    fn drivers_of_a_node_are_validated() {
        assert_eq!(
            errors_of(&CsiNode, node(json!([{"name": "x.io", "nodeID": "1", "topologyKeys": ["zone"]}]))),
            [""; 0]
        );
        let drivers = json!([{"name": "x.io", "allocatable": {"count": -1}}, {"name": "x.io", "nodeID": "1"}]);
        assert_eq!(
            errors_of(&CsiNode, node(drivers)),
            [
                "spec.drivers[0].nodeID: Required value",
                "spec.drivers[0].allocatable.count: Invalid value: -1: must be greater than or equal to 0",
                "spec.drivers[1].name: Duplicate value: \"x.io\"",
            ]
        );
    }

    // proves: AG-12
    #[test]
    fn only_the_number_of_volumes_can_change() {
        let driver = |id: &str, count: i64| json!([{"name": "x.io", "nodeID": id, "allocatable": {"count": count}}]);
        let old = created(&CsiNode, node(driver("1", 5)));
        assert_eq!(
            (&old["status"], &created(&CsiNode, node(json!([])))["spec"]),
            (&json!({}), &json!({"drivers": null}))
        );
        let check = |drivers| messages(CsiNode.validate_update(&updated(&CsiNode, node(drivers), &old), &old));
        assert_eq!(check(driver("1", 6)), [""; 0]);
        assert_eq!(
            check(driver("2", 5)),
            [
                "spec.drivers: Invalid value: {\"Name\":\"x.io\",\"NodeID\":\"2\",\"TopologyKeys\":null,\"Allocatable\":null}: \
              field is immutable"
            ]
        );
        assert_eq!(row(&CsiNode, &old, "2026-01-01T00:00:01Z"), "n | 1 | 1s");
    }
}
