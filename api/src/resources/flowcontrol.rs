//! Kinds of the flowcontrol.apiserver.k8s.io group: the shares of the server's capacity that groups of requests get.
//!
//! `fairness` applies them to requests.

pub(crate) mod defaults;
pub mod flow_schema;
pub mod priority_level;

use crate::registry::strategy::keep_all_but_status;
use crate::resources::check;
use crate::resources::lifecycle::keep_metadata;
use crate::resources::value::{keep, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;
use std::collections::BTreeSet;

/// Prepares an update of the status. Unlike for most kinds, kube-apiserver also restores `generateName`.
fn change_only_status(new: &mut Value, old: &Value) {
    keep_all_but_status(new, old);
    keep_metadata(new, old);
    if let Some(metadata) = new.get_mut("metadata") {
        keep(metadata, &old["metadata"], "generateName");
    }
}

/// Validates `status.conditions`: each type is set and occurs once.
fn validate_conditions(object: &Value, errors: &mut ErrorList) {
    let mut types = BTreeSet::new();
    for (index, condition) in list(&object["status"], "conditions").iter().enumerate() {
        let path = Path::of(&["status", "conditions"]).index(index).child("type");
        let kind = text(condition, "type");
        if !types.insert(kind) {
            errors.push(Error::duplicate(&path, kind));
        }
        check::required(kind, &path, errors);
    }
}
