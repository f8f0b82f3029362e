//! Workload (beta): the templates for the PodGroups of an application.

use super::pod_group::{drop_disabled, validate_spec};
use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::value::{by_text, child, has, items_mut, list, remove, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::{meta, names};
use jiff::Timestamp;
use serde_json::Value;

const TEMPLATES: &str = "podGroupTemplates";
const TEMPLATES_MAX: usize = 8;

static INFO: KindInfo =
    KindInfo { version: "v1beta1", ..KindInfo::namespaced("scheduling.k8s.io", "Workload", "workloads", "workload") };

#[derive(Debug)]
pub struct Workload;

impl Strategy for Workload {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    /// Drops the fields of features that are disabled by default in kube-apiserver 1.37.
    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        remove(spec, "compositePodGroupTemplates");
        items_mut(spec, TEMPLATES).for_each(drop_disabled);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        self.validate_update(object, object)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let (spec, old, path, mut errors) = (&new["spec"], &old["spec"], Path::root("spec"), ErrorList::new());
        if let Some(owner) = spec.get("controllerRef") {
            validate_owner(owner, &path.child("controllerRef"), &mut errors);
        }
        check::immutable_fields(spec, old, &["controllerRef"], &path, &mut errors);
        let (templates, olds, path) = (list(spec, TEMPLATES), by_text(old, TEMPLATES, "name"), path.child(TEMPLATES));
        match templates.len() {
            0 => errors.push(Error::required(&path, "")),
            count if count > TEMPLATES_MAX => return Error::too_many(&path, count, TEMPLATES_MAX).into(),
            count if count < olds.len() => errors.push(Error::forbidden(&path, "items may not be removed")),
            _ => {}
        }
        for (index, template) in templates.iter().enumerate() {
            let (name, path) = (text(template, "name"), path.index(index));
            check::dns_label(name, &path.child("name"), &mut errors);
            match olds.get(name) {
                _ if templates[..index].iter().any(|other| other["name"] == name) => {
                    errors.push(Error::duplicate(&path, name))
                }
                Some(old) => validate_spec(template, old, &path, &mut errors),
                None => errors.push(Error::forbidden(&path, "items may not be added")),
            }
        }
        errors
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::NAME, Column::AGE]
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![meta::name(object).into(), cells::age(object, now)]
    }
}

fn validate_owner(owner: &Value, path: &Path, errors: &mut ErrorList) {
    if has(owner, "apiGroup") {
        check::subdomain(text(owner, "apiGroup"), &path.child("apiGroup"), errors);
    }
    for field in ["kind", "name"] {
        let (value, path) = (text(owner, field), path.child(field));
        check::required(value, &path, errors);
        check::add_invalid(names::is_path_segment_name(value), value, &path, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::row;
    use serde_json::json;

    #[test]
    fn a_row_shows_the_age_of_a_workload() {
        let workload = json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}});
        assert_eq!(row(&Workload, &workload, "2026-01-01T00:00:01Z"), "a | 1s");
    }
}
