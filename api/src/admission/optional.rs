//! Runs the plugins that are off by default. Those of a few lines are here, too.

use super::{Plugin, event_rate_limit, owner_references};
use crate::registry::{Cx, Kind, Registry};
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value::{self, items_at, items_mut, map_at, str_or_empty};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const CONTAINERS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Further extended resources get no toleration, which needs 700 bytes of memory. A pod with so many is too large to be stored.
const ADDED_TOLERATIONS_MAX: usize = 32_768;

/// Changes a new pod, or one whose containers can have changed.
pub(super) fn mutate_pod(registry: &Registry, pod: &mut Value, old: Option<&Value>) {
    if registry.plugins().has(Plugin::AlwaysPullImages) && has_new_image(pod, old) {
        always_pull(pod);
    }
    if registry.plugins().has(Plugin::ExtendedResourceToleration) && old.is_none() {
        tolerate_extended_resources(pod);
    }
}

/// Changes a pod in a write to `ephemeralcontainers`. kube-apiserver does not apply AlwaysPullImages to that subresource.
pub(super) fn mutate_ephemeral(registry: &Registry, pod: &mut Value, old: &Value) {
    if registry.plugins().has(Plugin::AlwaysPullImages) {
        always_pull_ephemeral(pod, old);
    }
}

pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let plugins = registry.plugins();
    let forbidden = |why: &str| Err(Status::forbidden(kind.resource(), meta::name(new), why));
    match kind.key() {
        ("", "pods") if plugins.has(Plugin::AlwaysPullImages) && avoids_pull(cx, new, old) => {
            return forbidden("the pull policy of all images must be \"Always\"");
        }
        ("", "pods") if plugins.has(Plugin::LimitPodHardAntiAffinityTopology) && old.is_none() => {
            let terms = items_at(
                new,
                &["spec", "affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution"],
            );
            if let Some(key) =
                terms.iter().map(|term| str_or_empty(term, &["topologyKey"])).find(|key| *key != HOSTNAME)
            {
                let field = "affinity.PodAntiAffinity.RequiredDuringScheduling";
                return forbidden(&format!("{field} has TopologyKey {key} but only key {HOSTNAME} is allowed"));
            }
        }
        ("", "services") if plugins.has(Plugin::DenyServiceExternalIPs) && has_new_external_ip(new, old) => {
            return forbidden("Use of external IPs is denied by admission control");
        }
        ("", "events") if plugins.has(Plugin::EventRateLimit) => {
            event_rate_limit::check(&plugins.event_limits, cx, new)?
        }
        _ => {}
    }
    if plugins.has(Plugin::OwnerReferencesPermissionEnforcement) {
        owner_references::check(registry, kind, cx, new, old).await?;
    }
    Ok(())
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    CONTAINERS.into_iter().flat_map(move |list| items_at(pod, &["spec", list]))
}

fn avoids_pull(cx: &Cx<'_>, new: &Value, old: Option<&Value>) -> bool {
    match (cx.subresource, old) {
        (Some("ephemeralcontainers"), Some(old)) => always_pull_ephemeral(&mut new.clone(), old),
        _ => has_new_image(new, old) && always_pull(&mut new.clone()),
    }
}

fn has_new_image(new: &Value, old: Option<&Value>) -> bool {
    let images = |pod| containers(pod).map(|container| str_or_empty(container, &["image"])).collect::<BTreeSet<_>>();
    old.is_none_or(|old| !images(new).is_subset(&images(old)))
}

fn has_new_external_ip(new: &Value, old: Option<&Value>) -> bool {
    let ips = |service| items_at(service, &["spec", "externalIPs"]).iter().map(Value::as_str).collect::<BTreeSet<_>>();
    !ips(new).is_subset(&old.map(ips).unwrap_or_default())
}

/// Sets the pull policy of all images, so that a pod needs credentials even for those on its node. Returns true for a change.
fn always_pull(pod: &mut Value) -> bool {
    let mut is_changed = false;
    let mut set = |owner: &mut Value, field: &str| {
        is_changed |= owner[field] != "Always";
        value::set(owner, &[field], "Always");
    };
    for list in CONTAINERS {
        items_mut(pod, &["spec", list]).iter_mut().for_each(|container| set(container, "imagePullPolicy"));
    }
    let volumes = items_mut(pod, &["spec", "volumes"]).iter_mut();
    volumes.filter_map(|volume| value::get_mut(volume, &["image"])).for_each(|image| set(image, "pullPolicy"));
    is_changed
}

/// As [`always_pull`], for the added ephemeral containers. The other containers are immutable.
fn always_pull_ephemeral(pod: &mut Value, old: &Value) -> bool {
    const LIST: [&str; 2] = ["spec", "ephemeralContainers"];
    let known: BTreeSet<&str> = items_at(old, &LIST).iter().map(|one| str_or_empty(one, &["name"])).collect();
    let mut is_changed = false;
    for added in items_mut(pod, &LIST).iter_mut().filter(|one| !known.contains(str_or_empty(one, &["name"]))) {
        is_changed |= added["imagePullPolicy"] != "Always";
        value::set(added, &["imagePullPolicy"], "Always");
    }
    is_changed
}

/// Lets a pod run on nodes that are tainted with the names of the devices that it requests.
fn tolerate_extended_resources(pod: &mut Value) {
    let requested = containers(pod)
        .filter_map(|container| map_at(container, &["resources", "requests"]))
        .flat_map(|map| map.keys());
    let mut names: BTreeSet<&str> =
        requested.map(String::as_str).filter(|name| name.contains('/') && !name.contains("kubernetes.io/")).collect();
    let mut tolerations = items_at(pod, &["spec", "tolerations"]).to_vec();
    for own in tolerations.iter().filter(|own| own["operator"] == "Exists" && own["effect"] == "NoSchedule") {
        names.remove(str_or_empty(own, &["key"]));
    }
    let toleration = |name: &str| json!({"key": name, "operator": "Exists", "effect": "NoSchedule"});
    let added: Vec<Value> = names.into_iter().take(ADDED_TOLERATIONS_MAX).map(toleration).collect();
    if !added.is_empty() {
        tolerations.extend(added);
        value::set(pod, &["spec", "tolerations"], tolerations);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_added_tolerations_is_limited() {
        let requests: Value = (0..=ADDED_TOLERATIONS_MAX).map(|index| (format!("a/{index}"), json!("1"))).collect();
        let mut pod = json!({"spec": {"containers": [{"resources": {"requests": requests}}]}});
        tolerate_extended_resources(&mut pod);
        assert_eq!(items_at(&pod, &["spec", "tolerations"]).len(), ADDED_TOLERATIONS_MAX);
    }
}
