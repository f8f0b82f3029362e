//! ResourceSlice: devices of a driver, usually on one node. Drivers write it, the scheduler reads it.

mod capacity;
mod device;

use super::GROUP;
use super::rules::{self, items, unique};
use crate::registry::strategy::{Column, Cx, KindInfo, SelectableFields, Strategy};
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::pod_spec::affinity::validate_node_selector;
use crate::resources::value::{by_text, child, default_absent, flag, has, int, list, name, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::Value;

const DEVICES_MAX: usize = 128;
/// Maximum number of devices if some have taints or shared counters.
const ADVANCED_DEVICES_MAX: usize = 64;
const COUNTER_SETS_MAX: usize = 8;

pub(crate) static INFO: KindInfo = KindInfo::cluster(GROUP, "ResourceSlice", "resourceslices", "resourceslice");

#[derive(Debug)]
pub struct ResourceSlice;

impl Strategy for ResourceSlice {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(pool) = child(object, "spec").and_then(|spec| child(spec, "pool")) {
            default_absent(pool, "generation", 0);
        }
    }

    fn prepare_for_create(&self, cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
        device::prepare(cx, &mut object["spec"]);
    }

    fn prepare_for_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        device::prepare(cx, &mut new["spec"]);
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

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let driver = text(&object["spec"], "driver");
        let is_mixed = driver.bytes().any(|byte| byte.is_ascii_uppercase());
        let text = format!("spec.driver: driver names should be lowercase; \"{driver}\" contains uppercase characters");
        is_mixed.then_some(text).into_iter().collect()
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["spec.driver", "spec.nodeName", "spec.pool.name"]
    }

    fn indexed_fields(&self) -> &'static [&'static str] {
        &["spec.nodeName"]
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        let spec = &object["spec"];
        SelectableFields::from([
            ("spec.driver", text(spec, "driver").to_owned()),
            ("spec.nodeName", text(spec, "nodeName").to_owned()),
            ("spec.pool.name", text(&spec["pool"], "name").to_owned()),
        ])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Node", "string"),
            Column::new("Driver", "string"),
            Column::new("Pool", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            name(object).into(),
            text(spec, "nodeName").into(),
            text(spec, "driver").into(),
            text(&spec["pool"], "name").into(),
            cells::age(object, now),
        ]
    }
}

fn validate(spec: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    check::driver_name(text(spec, "driver"), &path.child("driver"), &mut errors);
    let (pool, pool_path) = (&spec["pool"], path.child("pool"));
    rules::pool_name(text(pool, "name"), &pool_path.child("name"), &mut errors);
    let count = int(pool, "resourceSliceCount").unwrap_or(0);
    if count <= 0 {
        errors.push(Error::invalid(&pool_path.child("resourceSliceCount"), count, "must be greater than zero"));
    }
    let generation = int(pool, "generation").unwrap_or(0);
    if generation < 0 {
        let text = "must be greater than or equal to zero";
        errors.push(Error::invalid(&pool_path.child("generation"), generation, text));
    }
    if let Some(old) = old {
        check::immutable(&pool["name"], &old["pool"]["name"], &pool_path.child("name"), &mut errors);
        check::immutable(&spec["driver"], &old["driver"], &path.child("driver"), &mut errors);
        check::immutable(&spec["nodeName"], &old["nodeName"], &path.child("nodeName"), &mut errors);
    }
    let places = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    let required = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match validate_place(spec, &places, &path, &mut errors).as_slice() {
        [] => errors.push(Error::required(&path, required)),
        [_] => {}
        set => {
            let text = format!("{required}, but multiple fields are set");
            errors.push(Error::invalid(&path, format!("{{{}}}", set.join(", ")), text));
        }
    }
    if has(spec, "nodeSelector") && list(&spec["nodeSelector"], "nodeSelectorTerms").len() != 1 {
        let path = path.child("nodeSelector").child("nodeSelectorTerms");
        let value = spec["nodeSelector"]["nodeSelectorTerms"].clone();
        errors.push(Error::invalid(&path, value, "must have exactly one node selector term"));
    }
    if has(spec, "sharedCounters") && has(spec, "devices") {
        errors.push(Error::invalid(&path, "", "only one of `sharedCounters` or `devices` is allowed"));
    }
    validate_devices(spec, old, &path, &mut errors);
    items(spec, "sharedCounters", COUNTER_SETS_MAX, &path, &mut errors, |set, path, errors| {
        capacity::validate_counters(set, "name", path, errors);
    });
    unique(spec, "sharedCounters", &path, &mut errors, |set| text(set, "name").to_owned());
    errors
}

fn validate_devices(spec: &Value, old: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    let is_advanced = |device: &Value| ["taints", "consumesCounters"].iter().any(|key| !list(device, key).is_empty());
    let devices_max = if list(spec, "devices").iter().any(is_advanced) { ADVANCED_DEVICES_MAX } else { DEVICES_MAX };
    let known = old.map(|old| by_text(old, "devices", "name")).unwrap_or_default();
    let has_own_place = flag(spec, "perDeviceNodeSelection");
    items(spec, "devices", devices_max, path, errors, |device, path, errors| {
        let old = known.get(text(device, "name")).copied();
        device::validate(device, old, has_own_place, path, errors);
    });
    unique(spec, "devices", path, errors, |device| text(device, "name").to_owned());
}

/// Validates the fields that select the nodes with the devices. Returns those that are set, as in error messages.
fn validate_place(object: &Value, places: &[&'static str], path: &Path, errors: &mut ErrorList) -> Vec<String> {
    let mut set = Vec::new();
    for place in places.iter().filter(|place| has(object, place)) {
        let path = path.child(*place);
        match &object[*place] {
            Value::String(node) if node.is_empty() => {
                errors.push(Error::invalid(&path, "", "must be either unset or set to a non-empty string"));
                continue;
            }
            Value::String(node) => check::add_invalid(names::is_dns1123_subdomain(node), node, &path, errors),
            Value::Bool(false) => {
                errors.push(Error::invalid(&path, false, "must be either unset or set to true"));
                continue;
            }
            Value::Bool(true) => {}
            selector => validate_node_selector(selector, &path, errors),
        }
        set.push(format!("`{place}`"));
    }
    set
}

#[cfg(test)]
mod tests;
