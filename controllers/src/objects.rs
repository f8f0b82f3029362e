//! Accessors and checks for objects that several controllers need.

use api_client::Cached;
use api_client::errors::is_denied_by_webhook;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, ObjectReference, Pod, PodCondition, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{DeleteParams, Preconditions};
use kube::{Api, Resource};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// Keys and values of a selector that take one unit of a task's budget in tokio. A task yields after 128 units.
const SELECTOR_SIZE_PER_UNIT: usize = 64;

pub(crate) type Labels = BTreeMap<String, String>;

/// Message of an error, as the server sent it if it sent one.
pub(crate) fn error_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// A selector as Go prints it in the messages of kube-controller-manager.
pub(crate) fn selector_text(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let mut text = "&LabelSelector{MatchLabels:map[string]string{".to_owned();
    text.extend(selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}: {value},")));
    text.push_str("},MatchExpressions:[]LabelSelectorRequirement{");
    text.extend(selector.match_expressions.iter().flatten().map(|one| {
        let values = one.values.as_deref().unwrap_or_default().join(" ");
        format!("LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},", one.key, one.operator)
    }));
    text + "},}"
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|name| name == finalizer)
}

/// True if the server rejected a create because the namespace is being deleted, which is not a failure.
pub(crate) fn is_namespace_terminating(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
}

/// Ignores the error of a write to an object that is gone, was replaced or has changed. There is nothing left to do then, or
/// the watch triggers another reconciliation.
pub(crate) fn ignore_gone_or_changed<T>(outcome: Result<T, kube::Error>) -> Result<(), kube::Error> {
    match outcome {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) && !is_denied_by_webhook(&status) => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// Deletes an object, unless it is gone or another one has taken its name.
pub(crate) async fn delete_exactly<K: Cached>(api: &Api<K>, meta: &ObjectMeta) -> Result<(), kube::Error> {
    let exactly = Preconditions { uid: meta.uid.clone(), resource_version: None };
    ignore_gone_or_changed(api.delete(name(meta), &DeleteParams::default().preconditions(exactly)).await)
}

/// The objects for which `selects` is true. Other tasks run meanwhile, because a selector can have tens of thousands of requirements.
pub(crate) async fn selected<K>(
    objects: Vec<Arc<K>>,
    selector_size: usize,
    selects: impl Fn(&K) -> bool,
) -> Vec<Arc<K>> {
    let mut kept = Vec::new();
    for object in objects {
        charge_comparison(selector_size).await;
        if selects(object.as_ref()) {
            kept.push(object);
        }
    }
    kept
}

/// Consumes tokio's cooperative budget for one selector match, and yields if it is used up.
pub(crate) async fn charge_comparison(selector_size: usize) {
    for _ in 0..=selector_size / SELECTOR_SIZE_PER_UNIT {
        tokio::task::coop::consume_budget().await;
    }
}

/// A number, or a percentage of `total`.
pub(crate) fn share_of(share: &IntOrString, total: i32, round_up: bool) -> i32 {
    let percent: i64 = match share {
        IntOrString::Int(number) => return *number,
        IntOrString::String(text) => text.trim_end_matches('%').parse().unwrap_or(0),
    };
    let scaled = percent.saturating_mul(i64::from(total));
    let rounded = if round_up { scaled.saturating_add(99) / 100 } else { scaled / 100 };
    i32::try_from(rounded).unwrap_or(i32::MAX)
}

/// The name; empty for an object that no server sent.
pub(crate) fn name(meta: &ObjectMeta) -> &str {
    meta.name.as_deref().unwrap_or_default()
}

/// The uid; empty for an object that no server sent.
pub(crate) fn uid(meta: &ObjectMeta) -> &str {
    meta.uid.as_deref().unwrap_or_default()
}

/// Reference to the pod behind an endpoint's address.
pub(crate) fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: Some(name(&pod.metadata).to_owned()),
        uid: Some(uid(&pod.metadata).to_owned()),
        ..ObjectReference::default()
    }
}

/// Creation time; the epoch for an object that no server sent.
pub(crate) fn created(meta: &ObjectMeta) -> Timestamp {
    meta.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

pub(crate) fn is_terminating(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

pub(crate) fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The number in an annotation. Longer text than any `i64` needs is ignored: it can have many leading zeros, and sorting parses it often.
pub(crate) fn number_annotation<T: std::str::FromStr>(meta: &ObjectMeta, key: &str) -> Option<T> {
    const NUMBER_BYTES_MAX: usize = 20;
    annotation(meta, key).filter(|text| text.len() <= NUMBER_BYTES_MAX)?.parse().ok()
}

/// Reference that makes `owner` the controller of an object.
pub(crate) fn controller_reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: name(owner.meta()).to_owned(),
        uid: uid(owner.meta()).to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Reference to the controller of an object.
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.as_deref()?.iter().find(|owner| owner.controller == Some(true))
}

/// True if a pod is neither finished nor being deleted.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && !is_terminating(&pod.metadata)
}

/// True if all containers of a pod have ended and will not be restarted.
pub(crate) fn is_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// A pod's phase; empty before the first status.
pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// The condition `Ready`, if it is true.
pub(crate) fn ready_condition(pod: &Pod) -> Option<&PodCondition> {
    true_condition(pod, "Ready")
}

/// The first condition of this type, if it is true. Repeated ones do not count, because patches change only the first.
pub(crate) fn true_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == type_).filter(|condition| condition.status == "True")
}

/// The init containers that run as long as the pod.
pub(crate) fn sidecars(spec: &PodSpec) -> impl Iterator<Item = &Container> + Clone {
    spec.init_containers.iter().flatten().filter(|container| container.restart_policy.as_deref() == Some("Always"))
}

pub(crate) fn sidecar_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let names: HashSet<&str> = pod.spec.iter().flat_map(sidecars).map(|sidecar| sidecar.name.as_str()).collect();
    let statuses = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    statuses.filter(move |status| names.contains(status.name.as_str()))
}

/// The node that a pod is bound to; empty while there is none.
pub(crate) fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

/// True if a pod has been ready for at least `min_ready_seconds`.
pub(crate) fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    let Some(ready) = ready_condition(pod) else { return false };
    if min_ready_seconds == 0 {
        return true;
    }
    let since = ready.last_transition_time.as_ref().map(|time| time.0);
    since.is_some_and(|since| now.as_second() - since.as_second() >= i64::from(min_ready_seconds))
}

/// Seconds until the next ready pod becomes available; `None` if no pod waits for that.
pub(crate) fn next_available_seconds(pods: &[Arc<Pod>], min_ready_seconds: i32, now: Timestamp) -> Option<u64> {
    let left = |pod: &Arc<Pod>| {
        let since = ready_condition(pod)?.last_transition_time.as_ref()?.0;
        u64::try_from(i64::from(min_ready_seconds) - (now.as_second() - since.as_second()))
            .ok()
            .filter(|left| *left > 0)
    };
    pods.iter().filter(|pod| is_active(pod)).filter_map(left).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube::core::Status;

    #[test]
    fn the_denial_of_a_webhook_does_not_count_as_a_changed_object() {
        let is_ignored = |code, message| {
            let status = Status::failure(message, "").with_code(code).boxed();
            ignore_gone_or_changed::<()>(Err(kube::Error::Api(status))).is_ok()
        };
        for code in [404, 409] {
            assert!(is_ignored(code, "the object has changed"));
            assert!(!is_ignored(code, r#"admission webhook "a" denied the request: the replica is still syncing"#));
        }
    }
}
