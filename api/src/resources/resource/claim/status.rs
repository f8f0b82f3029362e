//! The status of a ResourceClaim: allocated devices, the pods that use them, and what drivers report about them.

use super::super::rules::{self, CONFIGS_MAX, PARAMETERS_BYTES_MAX, as_text, items, unique};
use super::GROUP;
use super::spec::{Names, names, validate_reference, validate_references};
use crate::auth::authz::{Attributes, Authorizer};
use crate::registry::strategy::Cx;
use crate::resources::check;
use crate::resources::pod_spec::affinity::validate_node_selector;
use crate::resources::value::{has, items_mut, list, remove, same, set, text};
use api_machinery::addresses::parse_cidr;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::status::Status;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const CONSUMERS_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_BYTES_MAX: usize = 256;
const HARDWARE_ADDRESS_BYTES_MAX: usize = 128;

/// Driver, pool, device and share of an allocated device.
fn identity(device: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| text(device, key))
}

fn reference(consumer: &Value) -> [&str; 4] {
    ["apiGroup", "resource", "name", "uid"].map(|key| text(consumer, key))
}

fn allocated(claim: &Value) -> BTreeSet<[&str; 4]> {
    list(&claim["status"]["allocation"]["devices"], "results").iter().map(identity).collect()
}

/// As [`same`], but empty differs from absent: an empty allocation makes a claim allocated, and an empty selector matches no node.
fn same_allocation(a: &Value, b: &Value) -> bool {
    a.is_null() == b.is_null() && has(a, "nodeSelector") == has(b, "nodeSelector") && same(a, b)
}

/// Sets the default of tolerations, and removes `skipNodeOperations`, whose feature is disabled by default in kube-apiserver.
pub(super) fn prepare_allocation(new: &mut Value, old: &Value) {
    // An allocation cannot change, and earlier releases have stored it without these steps.
    if same_allocation(&new["status"]["allocation"], &old["status"]["allocation"]) {
        return;
    }
    let Some(devices) = new.pointer_mut("/status/allocation/devices") else { return };
    for result in items_mut(devices, "results") {
        remove(result, "skipNodeOperations");
        rules::default_tolerations(result);
    }
}

/// Removes the reports about devices that are no longer allocated.
pub(super) fn drop_deallocated(new: &mut Value, old: &Value) {
    let now = allocated(new);
    let gone: BTreeSet<[&str; 4]> = allocated(old).difference(&now).copied().collect();
    let devices = list(&new["status"], "devices");
    let kept: Vec<Value> = devices.iter().filter(|device| !gone.contains(&identity(device))).cloned().collect();
    let Some(status) = new.get_mut("status") else { return };
    if kept.is_empty() { remove(status, "devices") } else { set(status, "devices", kept) }
}

pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let (status, path) = (&new["status"], Path::root("status"));
    items(status, "reservedFor", CONSUMERS_MAX, &path, &mut errors, |consumer, path, errors| {
        ["resource", "name", "uid"]
            .iter()
            .for_each(|key| check::required(text(consumer, key), &path.child(*key), errors));
    });
    unique(status, "reservedFor", &path, &mut errors, |consumer| text(consumer, "uid").to_owned());
    let devices = allocated(new);
    items(status, "devices", usize::MAX, &path, &mut errors, |device, path, errors| {
        validate_device(device, &devices, path, errors);
    });
    unique(status, "devices", &path, &mut errors, |device| identity(device).join("/"));
    validate_reservations(new, old, &path.child("reservedFor"), &mut errors);
    let (allocation, path) = (&status["allocation"], path.child("allocation"));
    if has(&old["status"], "allocation") && !allocation.is_null() {
        if !same_allocation(allocation, &old["status"]["allocation"]) {
            errors.push(Error::invalid(&path, Value::Null, "field cannot be modified once set"));
        }
    } else if !allocation.is_null() {
        validate_allocation(allocation, &names(&new["spec"]), &path, &mut errors);
    }
    errors
}

fn validate_reservations(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let consumers = list(&new["status"], "reservedFor");
    if consumers.is_empty() {
        return;
    }
    if !has(&new["status"], "allocation") {
        errors.push(Error::forbidden(path, "may not be specified when `allocated` is not set"));
        return;
    }
    let known: BTreeSet<_> = list(&old["status"], "reservedFor").iter().map(reference).collect();
    let is_deleted = has(&new["metadata"], "deletionTimestamp");
    if is_deleted && consumers.iter().any(|consumer| !known.contains(&reference(consumer))) {
        let text = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.push(Error::forbidden(path, text));
    }
}

fn validate_allocation(allocation: &Value, names: &Names<'_>, path: &Path, errors: &mut ErrorList) {
    let (devices, devices_path) = (&allocation["devices"], path.child("devices"));
    items(devices, "results", RESULTS_MAX, &devices_path, errors, |result, path, errors| {
        validate_reference(text(result, "request"), names, &path.child("request"), errors);
        check::driver_name(text(result, "driver"), &path.child("driver"), errors);
        rules::pool_name(text(result, "pool"), &path.child("pool"), errors);
        rules::device_name(result, "device", path, errors);
        rules::binding_conditions(result, path, errors);
        rules::tolerations(result, path, errors);
        validate_share(result, path, errors);
    });
    items(devices, "config", 2 * CONFIGS_MAX, &devices_path, errors, |config, path, errors| {
        let sources = ["FromClaim", "FromClass"];
        check::required_one_of(text(config, "source"), &sources, &path.child("source"), errors);
        validate_references(config, names, path, errors);
        rules::configuration(config, false, path, errors);
    });
    if has(allocation, "nodeSelector") {
        validate_node_selector(&allocation["nodeSelector"], &path.child("nodeSelector"), errors);
    }
}

fn validate_share(device: &Value, path: &Path, errors: &mut ErrorList) {
    let share = text(device, "shareID");
    let is_normal = |id: uuid::Uuid| id.to_string() == share;
    if has(device, "shareID") && !share.parse().is_ok_and(is_normal) {
        let text = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase \
                    hexadecimal characters";
        errors.push(Error::invalid(&path.child("shareID"), share, text));
    }
}

fn validate_device(device: &Value, allocated: &BTreeSet<[&str; 4]>, path: &Path, errors: &mut ErrorList) {
    check::driver_name(text(device, "driver"), &path.child("driver"), errors);
    rules::pool_name(text(device, "pool"), &path.child("pool"), errors);
    rules::device_name(device, "device", path, errors);
    validate_share(device, path, errors);
    if !allocated.contains(&identity(device)) {
        let shown = identity(device).into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
        errors.push(Error::invalid(path, shown, "must be an allocated device in the claim"));
    }
    let conditions = list(device, "conditions").len();
    if conditions > CONDITIONS_MAX {
        errors.push(Error::too_many(&path.child("conditions"), conditions, CONDITIONS_MAX));
    }
    check::conditions(device, &path.child("conditions"), errors);
    if has(device, "data") {
        rules::raw_object(&device["data"], PARAMETERS_BYTES_MAX, &path.child("data"), errors);
    }
    let (network, path) = (&device["networkData"], path.child("networkData"));
    for (key, bytes_max) in [("interfaceName", INTERFACE_BYTES_MAX), ("hardwareAddress", HARDWARE_ADDRESS_BYTES_MAX)] {
        if text(network, key).len() > bytes_max {
            errors.push(Error::too_long(&path.child(key), bytes_max));
        }
    }
    items(network, "ips", ADDRESSES_MAX, &path, errors, |address, path, errors| {
        let address = address.as_str().unwrap_or("");
        match parse_cidr(address) {
            Some(parsed) if parsed.to_string() == address => {}
            Some(parsed) => {
                errors.push(Error::invalid(path, address, format!("must be in canonical form (\"{parsed}\")")));
            }
            None => {
                let text = "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
                errors.push(Error::invalid(path, address, text));
            }
        }
    });
    unique(network, "ips", &path, errors, as_text);
}

/// Checks that the user may allocate devices, and may report about devices of each driver whose reports change. A driver on
/// the node of the devices needs another permission than one on any node.
pub(super) async fn authorize(cx: &Cx<'_>, authorizer: &Authorizer, new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let (after, before) = (&new["status"], &old["status"]);
    let verb = cx.request.map_or("update", |request| request.info.verb().as_str());
    let version = cx.request.map_or("*", |request| request.info.version());
    let (associated, arbitrary) = (format!("associated-node:{verb}"), format!("arbitrary-node:{verb}"));
    let access = |verb, subresource, namespace, name| {
        let attributes = Attributes::on_object(cx.user, verb, GROUP, "resourceclaims", name).in_namespace(namespace);
        Attributes { version, subresource, ..attributes }
    };
    let is_bound = !same_allocation(&after["allocation"], &before["allocation"])
        || !same(&after["reservedFor"], &before["reservedFor"]);
    if is_bound && let Err(denial) = require(authorizer, &access(verb, "binding", "", "")).await {
        let text = format!(
            "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
             verb=\"{verb}\" permission: {denial}"
        );
        errors.push(Error::forbidden(&Path::of(&["status", "allocation"]), text));
    }
    if !has(after, "allocation") {
        return errors;
    }
    let verbs: &[&str] = match is_on_node(cx, &after["allocation"]) {
        true => &[associated.as_str(), arbitrary.as_str()],
        false => &[arbitrary.as_str()],
    };
    for driver in changed_drivers(after, before) {
        tokio::task::coop::consume_budget().await;
        if let Err(late) = cx.deadline.check() {
            return Error::forbidden(&Path::of(&["status", "devices"]), late.message).into();
        }
        let mut outcome = require(authorizer, &access(verbs[0], "driver", cx.namespace, driver)).await;
        for &verb in &verbs[1..] {
            if outcome.is_err() && authorizer.permits(&access(verb, "driver", cx.namespace, driver)).await {
                outcome = Ok(());
            }
        }
        if let Err(denial) = outcome {
            let text = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {denial}",
                verbs.join(" ")
            );
            errors.push(Error::forbidden(&Path::of(&["status", "devices"]), text));
        }
    }
    errors
}

/// Checks a permission. The error is the message of the 403 that a request without it would get.
async fn require(authorizer: &Authorizer, attributes: &Attributes<'_>) -> Result<(), String> {
    let decision = authorizer.decide(attributes).await;
    if decision.allowed {
        return Ok(());
    }
    let causes: Vec<String> = [decision.error, decision.reason].into_iter().filter(|cause| !cause.is_empty()).collect();
    Err(Status::not_authorized(&attributes.for_status(), &causes.join(": ")).message)
}

fn changed_drivers<'a>(after: &'a Value, before: &'a Value) -> BTreeSet<&'a str> {
    let index = |status: &'a Value| -> BTreeMap<[&'a str; 4], &'a Value> {
        list(status, "devices").iter().map(|device| (identity(device), device)).collect()
    };
    let (after, before) = (index(after), index(before));
    let changed = after.iter().filter(|(key, device)| before.get(*key).is_none_or(|old| !same(old, device)));
    let removed = before.keys().filter(|key| !after.contains_key(*key));
    changed.map(|(key, _)| key[0]).chain(removed.map(|key| key[0])).collect()
}

/// True if the user is a service account on the only node that the allocation is for.
fn is_on_node(cx: &Cx<'_>, allocation: &Value) -> bool {
    let [term] = list(&allocation["nodeSelector"], "nodeSelectorTerms") else { return false };
    let ([], [field]) = (list(term, "matchExpressions"), list(term, "matchFields")) else { return false };
    let [node] = list(field, "values") else { return false };
    let own = cx.user.extra.get("authentication.kubernetes.io/node-name").map(Vec::as_slice);
    text(field, "key") == "metadata.name"
        && text(field, "operator") == "In"
        && cx.user.name.starts_with("system:serviceaccount:")
        && matches!(own, Some([own]) if node == own.as_str())
}
