//! The status of definitions: the names that each may use in its group, and its conditions.

use super::definitions::Definition;
use super::spec::Spec;
use crate::outbound::ca_bundle_error;
use crate::resources::apiextensions::{Approval, Condition, is_true};
use crate::resources::value::keep;
use api_machinery::gotext::quote;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Names of resources and names of kinds do not conflict with each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Space {
    Resources,
    Kinds,
}

/// The fields with names that must be unique in a group, and the reason of a conflict.
const UNIQUE: [(&str, Space, &str); 5] = [
    ("plural", Space::Resources, "PluralConflict"),
    ("singular", Space::Resources, "SingularConflict"),
    ("shortNames", Space::Resources, "ShortNamesConflict"),
    ("kind", Space::Kinds, "KindConflict"),
    ("listKind", Space::Kinds, "ListKindConflict"),
];

/// The definition that has a name in a group.
type Owners<'a> = HashMap<(&'a str, Space, &'a str), &'a str>;

/// The definitions whose status must change, with the new one. A free name goes to the definition that was written first, so
/// that all servers decide alike. Groups whose definitions are all settled are skipped.
pub(super) fn changes(all: &[Arc<Definition>], now: Timestamp) -> Vec<(&Definition, Value)> {
    let unsettled = all.iter().filter(|definition| !definition.is_settled.load(Relaxed));
    let groups: HashSet<&str> = unsettled.map(|definition| definition.spec.group.as_str()).collect();
    let mut all: Vec<&Definition> = all.iter().map(Arc::as_ref).collect();
    all.retain(|definition| groups.contains(definition.spec.group.as_str()));
    all.sort_by_key(|definition| definition.stored.resource_version());
    let mut owners = Owners::new();
    for &definition in &all {
        for (field, space, _) in UNIQUE {
            claim(&mut owners, definition, space, &definition.status["acceptedNames"][field]);
        }
    }
    let mut changes = Vec::new();
    for definition in all {
        let status = status(definition, &mut owners, now);
        let is_current = definition.status == status;
        definition.is_settled.store(is_current && is_true(&status, "NamesAccepted"), Relaxed);
        if !is_current {
            changes.push((definition, status));
        }
    }
    changes
}

/// True if a definition with accepted names belongs into discovery and OpenAPI. kube-apiserver lists only established ones. Here those
/// that are about to be established count too, so that a client that has waited for the condition finds them.
pub(super) fn is_published(spec: &Spec, status: &Value) -> bool {
    is_true(status, "Established") || !has_invalid_ca_bundle(spec)
}

fn has_invalid_ca_bundle(spec: &Spec) -> bool {
    ca_bundle_error(&spec.conversion["webhook"]["clientConfig"]).is_some()
}

fn status<'a>(definition: &'a Definition, owners: &mut Owners<'a>, now: Timestamp) -> Value {
    let (spec, mut status) = (&*definition.spec, definition.status.clone());
    let mut accepted = Condition::new("NamesAccepted", true, "NoConflicts", "no conflicts found");
    for (field, space, reason) in UNIQUE {
        let is_taken = |name: &&str| {
            let is_built_in = field == "plural" && definition.objects.is_none();
            is_built_in
                || owners.get(&(&*spec.group, space, *name)).is_some_and(|owner| *owner != definition.stored.name())
        };
        let taken = names(&spec.names[field]).find(is_taken);
        if let Some(name) = taken {
            accepted = Condition::new("NamesAccepted", false, reason, format!("{} is already in use", quote(name)));
        } else {
            keep(&mut status["acceptedNames"], &spec.names, field);
            claim(owners, definition, space, &spec.names[field]);
        }
    }
    keep(&mut status["acceptedNames"], &spec.names, "categories");
    accepted.set(&mut status, now);
    if !is_true(&status, "Established") {
        // Two steps: this server serves the kind as soon as it has read the accepted names, and only then reports so.
        const ACCEPTED: &str = "the initial names have been accepted";
        let (is_established, reason, message) =
            match [&definition.status, &status].map(|status| is_true(status, "NamesAccepted")) {
                [true, true] if has_invalid_ca_bundle(spec) => {
                    (false, "InvalidCABundle", "The conversion webhook CABundle is invalid")
                }
                [true, true] => (true, "InitialNamesAccepted", ACCEPTED),
                [false, true] => (false, "Installing", ACCEPTED),
                [_, false] => (false, "NotAccepted", "not all names are accepted"),
            };
        Condition::new("Established", is_established, reason, message).set(&mut status, now);
    }
    if let Some(approval) = Approval::of(&spec.group, &definition.approval) {
        approval.condition(&definition.approval).set(&mut status, now);
    }
    status
}

fn claim<'a>(owners: &mut Owners<'a>, definition: &'a Definition, space: Space, field: &'a Value) {
    for name in names(field) {
        owners.entry((&definition.spec.group, space, name)).or_insert(definition.stored.name());
    }
}

/// One name, or those of a list.
fn names(field: &Value) -> impl Iterator<Item = &str> {
    field.as_array().map_or(std::slice::from_ref(field), Vec::as_slice).iter().filter_map(Value::as_str)
}
