//! `apidiscovery.k8s.io/v2` APIGroupDiscoveryList: everything below `/api` or `/apis` in one document.

use super::Group;
use crate::registry::Info;
use serde_json::{Value, json};

pub(super) const MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The document of the core group or of all others.
pub(super) fn document(groups: &[Group], core: bool) -> Value {
    let items: Vec<Value> = groups.iter().filter(|group| group.name.is_empty() == core).map(item).collect();
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
}

fn item(group: &Group) -> Value {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|(version, kinds)| {
            if let Some(extension) = group.extension(version) {
                let freshness = if extension.is_current() { "Current" } else { "Stale" };
                let resources = extension.findings.resources.as_deref().unwrap_or_default();
                return json!({"version": version, "resources": resources, "freshness": freshness});
            }
            let resources: Vec<Value> = kinds.iter().map(|info| resource(info)).collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        })
        .collect();
    let metadata = if group.name.is_empty() { json!({}) } else { json!({"name": group.name}) };
    json!({"metadata": metadata, "versions": versions})
}

fn resource(info: &Info) -> Value {
    let mut value = json!({
        "resource": info.resource,
        "responseKind": response_kind(info, info.gvk()),
        "scope": if info.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": info.singular,
        "verbs": info.verbs,
    });
    if !info.short_names.is_empty() {
        value["shortNames"] = json!(info.short_names);
    }
    if !info.categories.is_empty() {
        value["categories"] = json!(info.categories);
    }
    let subresources: Vec<Value> = info
        .subresources
        .iter()
        .map(|subresource| {
            json!({
                "subresource": subresource.name,
                "responseKind": response_kind(info, subresource.body.unwrap_or(info.gvk())),
                "verbs": subresource.verbs,
            })
        })
        .collect();
    if !subresources.is_empty() {
        value["subresources"] = subresources.into();
    }
    value
}

/// For built-in resources, kube-apiserver leaves group and version empty if they are those of the enclosing document.
fn response_kind(info: &Info, (group, version, kind): (&str, &str, &str)) -> Value {
    let is_implied = info.definition.is_none() && (group, version) == (&*info.group, &*info.version);
    let (group, version) = if is_implied { ("", "") } else { (group, version) };
    json!({"group": group, "version": version, "kind": kind})
}
