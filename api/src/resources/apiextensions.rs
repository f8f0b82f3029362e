//! CustomResourceDefinition. [`crate::custom`] serves the kinds that it defines.

mod conditions;
mod validation;

use crate::custom::DEFINITIONS;
use crate::registry::strategy::{Cx, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle;
use crate::resources::value::{child, default_absent, default_zero, flag, items_mut, keep, list, set, text, texts};
use api_machinery::field::ErrorList;
use api_machinery::{gotext, meta, structural, time, value};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(crate) use conditions::{APPROVAL, Approval, Condition, is_true};

/// Keeps a deleted definition until its objects are gone.
pub(crate) const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The versions of ConversionReview that the server can send.
pub(crate) const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// Warnings about the formats of one write. Further ones are dropped.
const FORMAT_WARNINGS_MAX: usize = 32;
/// Characters of a format that a warning shows.
const FORMAT_CHARACTERS_MAX: usize = 100;

static INFO: KindInfo = KindInfo {
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster(DEFINITIONS.0, "CustomResourceDefinition", DEFINITIONS.1, "customresourcedefinition")
};

#[derive(Debug)]
pub struct CustomResourceDefinition;

impl Strategy for CustomResourceDefinition {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        let kind = text(&spec["names"], "kind").to_owned();
        if let Some(names) = child(spec, "names").filter(|_| !kind.is_empty()) {
            default_zero(names, "singular", kind.to_lowercase());
            default_zero(names, "listKind", format!("{kind}List"));
        }
        for version in items_mut(spec, "versions") {
            default_absent(version, "served", false);
            default_absent(version, "storage", false);
        }
        default_absent(spec, "conversion", json!({"strategy": "None"}));
        if let Some(service) = value::get_mut(spec, &["conversion", "webhook", "clientConfig", "service"]) {
            default_absent(service, "port", 443);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        lifecycle::create_with_status(object);
        default_status(object);
        add_stored_version(object);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
        // Empty values count here: `status: {}` adds a subresource.
        lifecycle::bump_generation_if(new["spec"] != old["spec"], new, old);
        add_stored_version(new);
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        lifecycle::keep_metadata(new, old);
        default_status(new);
        if list(&new["status"], "storedVersions").is_empty() {
            add_stored_version(new);
        }
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        lifecycle::reset_with_metadata(subresource)
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validation::definition(object, &Value::Null)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validation::definition(new, old)
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> ErrorList {
        validation::status(new)
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let (formats, stored) = (unrecognized_formats(object), old.map(unrecognized_formats).unwrap_or_default());
        let added = formats.difference(&stored).take(FORMAT_WARNINGS_MAX);
        let shown = added.map(|name| name.chars().take(FORMAT_CHARACTERS_MAX).collect::<String>());
        shown.map(|name| format!("unrecognized format {}", gotext::quote(&name))).collect()
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    /// The first deletion always marks the definition, and adds the finalizer.
    fn held(&self, object: &Value) -> bool {
        meta::deletion_timestamp(object).is_none()
    }

    fn has_content(&self) -> bool {
        true
    }

    fn counts_deletion(&self) -> bool {
        false
    }

    fn mark_deleting(&self, object: &mut Value) {
        value::remove(object, &["metadata", "deletionGracePeriodSeconds"]);
        meta::add_finalizer(object, FINALIZER);
        let now = meta::deletion_timestamp(object).and_then(time::parse).unwrap_or_default();
        let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
        Condition::new("Terminating", true, "InstanceDeletionPending", message).set(&mut object["status"], now);
    }
}

fn unrecognized_formats(definition: &Value) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for version in list(&definition["spec"], "versions") {
        structural::add_unrecognized_formats(&version["schema"]["openAPIV3Schema"], &mut found);
    }
    found
}

/// Adds the fields that Go writes even if they are empty.
fn default_status(object: &mut Value) {
    for field in ["plural", "kind"] {
        value::set_default(object, &["status", "acceptedNames", field], "");
    }
}

fn add_stored_version(object: &mut Value) {
    let storage = list(&object["spec"], "versions").iter().find(|version| flag(version, "storage"));
    let mut stored: Vec<&str> = texts(&object["status"], "storedVersions").collect();
    stored.extend(storage.map(|version| text(version, "name")).filter(|name| !stored.contains(name)));
    let stored = json!(stored);
    set(&mut object["status"], "storedVersions", stored);
}
