//! `apidiscovery.k8s.io/v2` APIGroupDiscoveryList: everything below `/api` or `/apis` in one document.

use super::Group;
use crate::registry::Info;
use serde_json::{Value, json};

pub(super) const MEDIA_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The JSON document of the core group or of all others. It is joined as text, because the resources of extensions are encoded already.
pub(super) fn document(groups: &[Group], core: bool) -> String {
    let items = groups.iter().filter(|group| group.name.is_empty() == core).map(item).collect::<Vec<_>>().join(",");
    format!(
        r#"{{"apiVersion":"apidiscovery.k8s.io/v2","items":[{items}],"kind":"APIGroupDiscoveryList","metadata":{{}}}}"#
    )
}

fn item(group: &Group) -> String {
    let versions: Vec<String> = group.versions.iter().map(|(name, kinds)| version(group, name, kinds)).collect();
    let metadata = if group.name.is_empty() { json!({}) } else { json!({"name": group.name}) };
    format!(r#"{{"metadata":{metadata},"versions":[{}]}}"#, versions.join(","))
}

fn version(group: &Group, name: &str, kinds: &[&Info]) -> String {
    if let Some(extension) = group.extension(name) {
        let freshness = if extension.is_current() { "Current" } else { "Stale" };
        let resources = extension.findings.resources.as_deref().unwrap_or("[]");
        return format!(r#"{{"freshness":"{freshness}","resources":{resources},"version":{}}}"#, json!(name));
    }
    let resources: Vec<Value> = kinds.iter().map(|info| resource(info)).collect();
    json!({"version": name, "resources": resources, "freshness": "Current"}).to_string()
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
