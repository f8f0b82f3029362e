//! Removes `schedulingGroup` from pods and their templates while PodGroups are not served.
//!
//! kube-apiserver does so unless the feature gate GenericWorkload is on. Here `--runtime-config` switches both on.

use crate::registry::{Kind, Registry};
use api_machinery::value;
use serde_json::Value;

/// An object that has the field already keeps it.
pub(super) fn drop_if_disabled(registry: &Registry, kind: &Kind, new: &mut Value, old: Option<&Value>) {
    let path: &[&str] = match kind.key() {
        ("", "pods") => &["spec", "schedulingGroup"],
        ("", "podtemplates") => &["template", "spec", "schedulingGroup"],
        ("", "replicationcontrollers")
        | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
        | ("batch", "jobs") => &["spec", "template", "spec", "schedulingGroup"],
        ("batch", "cronjobs") => &["spec", "jobTemplate", "spec", "template", "spec", "schedulingGroup"],
        _ => return,
    };
    let is_added = value::get(new, path).is_some() && old.is_none_or(|old| value::get(old, path).is_none());
    if is_added && registry.snapshot().kinds().stored("scheduling.k8s.io", "podgroups").is_none() {
        value::remove(new, path);
    }
}
