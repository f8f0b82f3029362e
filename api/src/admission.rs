//! Admission plugins that are compiled into the server. They validate objects and set defaults for every request. There is
//! one file per plugin; they run in kube-apiserver's order.
//!
//! This is a part of step 4 of the path of a write (see the README). Mutating plugins run after the defaults are set and
//! before the kind prepares the object, so validation always sees the final object. Plugins that only accept or reject the
//! final object run after its validation ([`check`]). Webhooks and policies ([`dynamic`]) follow the plugins in both phases.

pub(crate) mod certificates;
mod cluster_config_maps;
mod declared_features;
mod default_class;
mod default_tolerations;
pub mod dynamic;
mod event_rate_limit;
mod kubernetes_service;
mod limit_ranger;
mod machine_volumes;
mod namespace_lifecycle;
mod network_controller;
mod node_restriction;
mod node_selector;
mod optional;
mod owner_references;
mod plugins;
mod pod_resize;
mod pod_security;
mod pod_security_config;
mod priority;
mod quota;
mod runtime_class;
mod scheduling_group;
mod service_account;
mod storage;
mod taint_nodes;
pub(crate) mod topology_labels;
mod webhook_users;

pub(crate) use machine_volumes::undo_annotations_of_machine;

use crate::registry::memory::Reserved;
use crate::registry::{Cx, Kind, Part, Registry};
use api_machinery::status::Status;
use api_machinery::{codec, meta};
use api_storage::{EncodingKey, ListOptions, ListRevision, ReadRevision, StorageError, Stored};
use serde_json::Value;
use std::sync::Arc;

pub(crate) use namespace_lifecycle::create as check_namespace;
pub(crate) use node_restriction::{check_binding, check_token};
pub(crate) use plugins::Plugin;
pub use plugins::Plugins;
pub(crate) use quota::{Charges, Quotas, charge};

/// Number and total length of the LimitRanges, ResourceQuotas or PodDisruptionBudgets of a namespace. Above this they are evaluated
/// in the slow lane.
const BRIEF_RULES_MAX: usize = 16;
const BRIEF_RULES_BYTES_MAX: usize = 64 * 1024;

/// Operation on an existing object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Update,
    Delete,
}

/// The name of a new object in error messages. A generated name is not known yet, so this can be a `generateName`.
fn name_of(object: &Value) -> &str {
    match meta::name(object) {
        "" => meta::generate_name(object),
        name => name,
    }
}

/// Runs the plugins for an object that is about to be created. Returns the memory for large additions, which the request
/// must keep as long as the object.
///
/// # Errors
/// The error of the first plugin that rejects the object.
pub(crate) async fn create(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    object: &mut Value,
) -> Result<Vec<Reserved>, Status> {
    let mut memory = Vec::new();
    let has = |plugin| registry.plugins().has(plugin);
    namespace_lifecycle::create(registry, kind, cx, name_of(object)).await?;
    scheduling_group::drop_if_disabled(registry, kind, object, None);
    match kind.key() {
        ("", "pods") => {
            if has(Plugin::LimitRanger) {
                memory.extend(limit_ranger::set_defaults(registry, cx, object).await?);
            }
            if has(Plugin::ServiceAccount) {
                memory.extend(service_account::create(registry, kind, cx, object).await?);
            }
            node_restriction::create(registry, kind, cx, object).await?;
            if has(Plugin::PodNodeSelector) {
                node_selector::create(registry, kind, cx, object).await?;
            }
            if has(Plugin::Priority) {
                priority::create_pod(registry, kind, object).await?;
            }
            if has(Plugin::DefaultTolerationSeconds) {
                default_tolerations::set(object);
            }
            optional::mutate_pod(registry, object, None);
            if has(Plugin::RuntimeClass) {
                runtime_class::create(registry, kind, object).await?;
            }
            // The labels that the class has added to the node selector must be allowed too.
            if has(Plugin::PodNodeSelector) && object["spec"]["runtimeClassName"].is_string() {
                node_selector::create(registry, kind, cx, object).await?;
            }
            topology_labels::create(registry, object).await?;
        }
        ("", "nodes") => {
            node_restriction::create(registry, kind, cx, object).await?;
            if has(Plugin::TaintNodesByCondition) {
                taint_nodes::create(object);
            }
        }
        ("", "persistentvolumeclaims") => {
            node_restriction::create(registry, kind, cx, object).await?;
            if has(Plugin::DefaultStorageClass) {
                default_class::set(registry, &default_class::CLAIM, object).await?;
            }
            if has(Plugin::StorageObjectInUseProtection) {
                storage::protect(kind, object);
            }
        }
        ("storage.k8s.io", "volumeattributesclasses") if has(Plugin::StorageObjectInUseProtection) => {
            storage::protect(kind, object)
        }
        ("networking.k8s.io", "ingresses") if has(Plugin::DefaultIngressClass) => {
            default_class::set(registry, &default_class::INGRESS, object).await?
        }
        ("", "persistentvolumes") => {
            machine_volumes::create(registry, kind, cx, object).await?;
            if has(Plugin::StorageObjectInUseProtection) {
                storage::protect(kind, object);
            }
        }
        ("certificates.k8s.io", "certificatesigningrequests") => {
            node_restriction::create(registry, kind, cx, object).await?;
            certificates::create_request(kind, object)?;
        }
        ("certificates.k8s.io", "clustertrustbundles") => {
            certificates::trust_bundle(registry, kind, cx, object, None).await?;
        }
        ("coordination.k8s.io", "leases")
        | ("storage.k8s.io", "csinodes")
        | ("certificates.k8s.io", "podcertificaterequests")
        | ("resource.k8s.io", "resourceslices") => node_restriction::create(registry, kind, cx, object).await?,
        ("scheduling.k8s.io", "priorityclasses") if has(Plugin::Priority) => {
            priority::check_class(registry, kind, object).await?
        }
        _ => {}
    }
    Ok(memory)
}

/// Checks access to an existing object, before a patch is applied or a precondition is compared, because their results would
/// reveal its content.
///
/// # Errors
/// The user may not access the object.
pub fn touch(kind: &Kind, cx: &Cx<'_>, operation: Operation, object: &Value) -> Result<(), Status> {
    machine_volumes::touch(kind, cx, object)?;
    node_restriction::touch(kind, cx, operation, object)
}

/// Runs the plugins for an object that is about to be updated.
///
/// # Errors
/// The error of the first plugin that rejects the update.
pub async fn update(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    part: Part,
    new: &mut Value,
    old: &Value,
) -> Result<(), Status> {
    scheduling_group::drop_if_disabled(registry, kind, new, Some(old));
    machine_volumes::update(kind, cx, new, old)?;
    let has = |plugin| registry.plugins().has(plugin);
    node_restriction::update(kind, cx, new, old)?;
    match (&*kind.info.group, &*kind.info.resource, part) {
        ("", "pods", Part::Main) => {
            priority::keep(new, old);
            if has(Plugin::DefaultTolerationSeconds) {
                default_tolerations::set(new);
            }
            optional::mutate_pod(registry, new, Some(old));
        }
        ("", "pods", Part::Status) if cx.subresource == Some("ephemeralcontainers") => {
            optional::mutate_ephemeral(registry, new, old);
        }
        ("", "pods", Part::Status)
            if cx.subresource == Some("resize")
                && meta::deletion_timestamp(old).is_none()
                && has(Plugin::LimitRanger) =>
        {
            // The memory reservation is dropped at once: validation rejects a resize that adds resources other than CPU and memory.
            limit_ranger::set_defaults(registry, cx, new).await?;
        }
        ("certificates.k8s.io", "certificatesigningrequests", Part::Status) => {
            certificates::update_request(registry, kind, cx, new, old).await?;
        }
        ("scheduling.k8s.io", "priorityclasses", Part::Main) if has(Plugin::Priority) => {
            priority::check_class(registry, kind, new).await?;
        }
        ("certificates.k8s.io", "clustertrustbundles", _) => {
            certificates::trust_bundle(registry, kind, cx, new, Some(old)).await?;
        }
        _ => {}
    }
    Ok(())
}

/// Repeats checks of [`create`] and [`update`] after the second call of a webhook or policy has changed the object. kube-apiserver
/// makes these checks on every final object. They are not in [`check`], so that other writes do not pay for them twice.
async fn recheck(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let has = |plugin| registry.plugins().has(plugin);
    match (kind.key(), old, cx.subresource) {
        (("", "pods"), None, None) => {
            if has(Plugin::ServiceAccount) {
                service_account::check(registry, kind, cx, new).await?;
            }
            if has(Plugin::PodNodeSelector) {
                // On a copy, because only conflicts count here.
                node_selector::create(registry, kind, cx, &mut new.clone()).await?;
            }
            if has(Plugin::RuntimeClass) {
                runtime_class::check(registry, kind, new).await?;
            }
            Ok(())
        }
        (("", "persistentvolumes"), None, _) => machine_volumes::create(registry, kind, cx, new).await,
        (("", "persistentvolumes"), Some(old), _) => machine_volumes::update(kind, cx, new, old),
        (("certificates.k8s.io", "certificatesigningrequests"), None, _) => certificates::create_request(kind, new),
        (("certificates.k8s.io", "certificatesigningrequests"), Some(old), Some(_)) => {
            certificates::update_request(registry, kind, cx, new, old).await
        }
        (("certificates.k8s.io", "clustertrustbundles"), ..) => {
            certificates::trust_bundle(registry, kind, cx, new, old).await
        }
        (("scheduling.k8s.io", "priorityclasses"), ..) if has(Plugin::Priority) => {
            priority::check_class(registry, kind, new).await
        }
        _ => Ok(()),
    }
}

/// Runs the plugins that accept or reject the final object, after its validation. Returns warnings for the client. `old` is
/// `None` for a create.
///
/// # Errors
/// The error of the first plugin that rejects the object.
pub async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<Vec<String>, Status> {
    let has = |plugin| registry.plugins().has(plugin);
    let is_deleting = old.is_some_and(|old| meta::deletion_timestamp(old).is_some());
    let is_limited = match kind.key() {
        ("", "pods") => old.is_none() || cx.subresource == Some("resize"),
        ("", "persistentvolumeclaims") => cx.subresource.is_none(),
        _ => false,
    };
    if is_limited && !is_deleting && has(Plugin::LimitRanger) {
        limit_ranger::check(registry, kind, cx, new).await?;
    }
    if kind.key() == ("", "pods") && cx.subresource == Some("ephemeralcontainers") && has(Plugin::ServiceAccount) {
        service_account::check_ephemeral(registry, kind, cx, new).await?;
    }
    let warnings =
        if has(Plugin::PodSecurity) { pod_security::check(registry, kind, cx, new, old).await? } else { Vec::new() };
    optional::check(registry, kind, cx, new, old).await?;
    kubernetes_service::check(registry, kind, cx, meta::name(new)).await?;
    cluster_config_maps::check(registry, kind, cx, meta::name(new), Some(new), old.is_none()).await?;
    match (kind.key(), old, cx.subresource) {
        (("", "persistentvolumeclaims"), Some(old), None) if has(Plugin::PersistentVolumeClaimResize) => {
            storage::check_resize(registry, kind, new, old).await?
        }
        // The generation stays the same if the resize changes nothing, or only the notation of amounts.
        (("", "pods"), Some(old), Some("resize")) if meta::generation(new) != meta::generation(old) => {
            if has(Plugin::NodeDeclaredFeatureValidator) {
                declared_features::check(registry, kind, cx, new, old).await?;
            }
            if has(Plugin::PodResizeValidator) {
                pod_resize::check(registry, kind, cx, new).await?;
            }
        }
        _ => {}
    }
    Ok(warnings)
}

/// Runs the plugins for an object that is about to be deleted.
///
/// # Errors
/// The error of the first plugin that rejects the deletion.
pub async fn delete(registry: &Registry, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<(), Status> {
    namespace_lifecycle::delete(kind, name)?;
    kubernetes_service::check(registry, kind, cx, name).await?;
    cluster_config_maps::check(registry, kind, cx, name, None, false).await?;
    priority::delete_class(kind, name)
}

/// A Namespace or a Node. The cache may not have one that was just created.
async fn cluster_object(registry: &Registry, resource: &str, name: &str) -> Result<Arc<Stored>, Status> {
    let kind = registry.kinds().stored("", resource).ok_or_else(Status::unknown_resource)?;
    let found = match kind.store()?.get(None, name, ReadRevision::Any).await {
        Err(StorageError::NotFound { .. }) => kind.store()?.get(None, name, ReadRevision::Consistent).await,
        found => found,
    };
    found.map_err(|error| kind.status(&error, name))
}

/// The top-level fields of an object that `needed` names. They are kept with its stored version, so that plugins do not decode the
/// whole object for each pod.
fn excerpt(
    stored: &Stored,
    key: EncodingKey,
    needed: fn(&Value) -> &'static [&'static str],
) -> Result<Value, StorageError> {
    let json = stored.encoded(key, |stored| {
        let Ok(mut object) = stored.decode() else { return bytes::Bytes::new() };
        let names = needed(&object);
        if let Some(fields) = object.as_object_mut() {
            fields.retain(|name, _| names.contains(&name.as_str()));
        }
        bytes::Bytes::copy_from_slice(&codec::encode(&object))
    });
    // An undecodable object has no excerpt; the second attempt returns its error.
    serde_json::from_slice::<Value>(&json).or_else(|_| stored.decode())
}

/// Runs `work`, which decodes the objects and compares each with that of the request. If they are many or large, it runs in the slow
/// lane.
pub(crate) async fn with_rules<T>(
    registry: &Registry,
    cx: &Cx<'_>,
    rules: &[Arc<Stored>],
    work: impl FnOnce() -> Result<T, Status>,
) -> Result<T, Status> {
    let is_brief = rules.len() <= BRIEF_RULES_MAX
        && rules.iter().map(|stored| stored.json_bytes_max()).sum::<usize>() <= BRIEF_RULES_BYTES_MAX;
    if is_brief { work() } else { registry.lane().run_for_write(cx, work).await? }
}

/// The objects of a core kind in a namespace, from the watch cache. Costs next to nothing if there are none.
async fn stored_in(registry: &Registry, resource: &str, namespace: &str) -> Result<Vec<Arc<Stored>>, Status> {
    let Some(kind) = registry.kinds().stored("", resource) else { return Ok(Vec::new()) };
    let store = kind.store()?;
    if let Some(stored) = store.cached_in(namespace) {
        return Ok(stored);
    }
    let namespace = Some(namespace.to_owned());
    let options = ListOptions { namespace, revision: ListRevision::Any, ..ListOptions::default() };
    Ok(store.list(options).await.map_err(|error| kind.status(&error, ""))?.items)
}

/// Joins the messages of several errors as `utilerrors.NewAggregate` of apimachinery does. `None` if there are none.
fn aggregate(mut errors: Vec<String>) -> Option<String> {
    let mut seen = std::collections::HashSet::new();
    errors.retain(|error| seen.insert(error.clone()));
    match errors.len() {
        0 => None,
        1 => errors.pop(),
        _ => Some(format!("[{}]", errors.join(", "))),
    }
}
