//! ServiceAccount: ensures that the service account of a pod exists, and mounts a token unless that is disabled. An account can
//! limit the Secrets of its pods.

mod mountable;

use crate::auth::authz::node::MIRROR_ANNOTATION;
use crate::auth::tokens::POD_TOKEN_SECONDS;
use crate::registry::memory::Reserved;
use crate::registry::metadata::generate_name;
use crate::registry::{Cx, Kind, Registry};
use crate::resources::core::pod::references::{Referenced, references};
use api_machinery::codec::memory_bytes;
use api_machinery::gotext::quote;
use api_machinery::meta;
use api_machinery::names::is_dns1123_label;
use api_machinery::status::Status;
use api_machinery::value;
use api_storage::{EncodingKey, ReadRevision, StorageError, Stored};
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

const DEFAULT: &str = "default";
/// Directory in which clients look for the token.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Maximum number of attempts to find the default account, because a controller creates it shortly after the namespace.
const DEFAULT_ATTEMPTS_MAX: u32 = 10;
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Approximate memory of the token mount of one container.
const MOUNT_BYTES: usize = 1024;
const POD_SETTINGS: EncodingKey = EncodingKey("admission/pod-settings");
/// Longer accounts are decoded for each pod, which may have to wait for its turn.
const EXCERPTED_BYTES_MAX: usize = 2048;

/// Returns the memory for the token mounts and the pull secrets that the pod got. They can be far larger than the request.
pub(super) async fn create(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    pod: &mut Value,
) -> Result<Vec<Reserved>, Status> {
    let Some(accounts) = registry.kinds().stored("", "serviceaccounts") else { return Ok(Vec::new()) };
    if meta::annotation(pod, MIRROR_ANNOTATION).is_some() {
        return check_mirror(kind, pod).map(|()| Vec::new());
    }
    if value::str_or_empty(pod, &["spec", "serviceAccountName"]).is_empty() {
        value::set(pod, &["spec", "serviceAccountName"], DEFAULT);
    }
    let name = value::str_or_empty(pod, &["spec", "serviceAccountName"]).to_owned();
    value::set(pod, &["spec", "serviceAccount"], name.clone());
    let account = find(accounts, cx.namespace, &name, kind, pod).await?;
    let (account, memory) = pod_settings(registry, cx, accounts, &account).await?;
    let automount = value::bool_at(pod, &["spec", "automountServiceAccountToken"])
        .or_else(|| value::bool_at(&account, &["automountServiceAccountToken"]))
        .unwrap_or(true);
    let mut reserved = Vec::new();
    if automount {
        let containers = value::items_at(pod, &["spec", "containers"]).len()
            + value::items_at(pod, &["spec", "initContainers"]).len();
        reserved.push(registry.memory().reserve(cx.user.owner(), containers * MOUNT_BYTES)?);
        mount_token(pod);
    }
    let secrets = value::items_at(&account, &["imagePullSecrets"]);
    let gets_secrets = !secrets.is_empty() && value::items_at(pod, &["spec", "imagePullSecrets"]).is_empty();
    if gets_secrets {
        value::set(pod, &["spec", "imagePullSecrets"], secrets.to_vec());
    }
    if mountable::is_enforced(&account) {
        let allowed = mountable::check_pod(pod, &account);
        allowed.map_err(|why| Status::forbidden(kind.resource(), super::name_of(pod), why))?;
    }
    reserved.extend(gets_secrets.then_some(memory));
    Ok(reserved)
}

/// Checks a new pod without changing it.
pub(super) async fn check(registry: &Registry, kind: &Kind, cx: &Cx<'_>, pod: &Value) -> Result<(), Status> {
    if meta::annotation(pod, MIRROR_ANNOTATION).is_some() {
        return check_mirror(kind, pod);
    }
    let Some((account, _memory)) = enforcing_account(registry, kind, cx, pod).await? else { return Ok(()) };
    mountable::check_pod(pod, &account).map_err(|why| Status::forbidden(kind.resource(), super::name_of(pod), why))
}

/// Checks the Secrets that ephemeral containers use.
pub(super) async fn check_ephemeral(registry: &Registry, kind: &Kind, cx: &Cx<'_>, pod: &Value) -> Result<(), Status> {
    let Some((account, _memory)) = enforcing_account(registry, kind, cx, pod).await? else { return Ok(()) };
    // kube-apiserver returns this as a server error.
    mountable::check_containers("ephemeral container", pod, "ephemeralContainers", &account)
        .map_err(|why| Status::failure(500, "", why))
}

/// The account of a pod if it limits the pod's Secrets. A missing account is an error.
async fn enforcing_account(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    pod: &Value,
) -> Result<Option<(Value, Reserved)>, Status> {
    let Some(accounts) = registry.kinds().stored("", "serviceaccounts") else { return Ok(None) };
    let name = value::str_or_empty(pod, &["spec", "serviceAccountName"]);
    if name.is_empty() {
        let why = format!("no service account specified for pod {}/{}", cx.namespace, meta::name(pod));
        return Err(Status::forbidden(kind.resource(), super::name_of(pod), why));
    }
    let account = find(accounts, cx.namespace, name, kind, pod).await?;
    let (account, memory) = pod_settings(registry, cx, accounts, &account).await?;
    Ok(mountable::is_enforced(&account).then_some((account, memory)))
}

/// Decodes at least those fields of an account that affect its pods.
async fn pod_settings(
    registry: &Registry,
    cx: &Cx<'_>,
    accounts: &Kind,
    stored: &Stored,
) -> Result<(Value, Reserved), Status> {
    if stored.json_bytes_max() > EXCERPTED_BYTES_MAX {
        return registry.decode(cx, accounts, stored).await;
    }
    cx.deadline.check()?;
    let account = super::excerpt(stored, POD_SETTINGS, fields_for_pods);
    let account = account.map_err(|error| accounts.status(&error, stored.name()))?;
    // Twice, because the pod gets a copy of the pull secrets.
    let memory = registry.memory().reserve(cx.user.owner(), 2 * memory_bytes(&account))?;
    Ok((account, memory))
}

fn fields_for_pods(account: &Value) -> &'static [&'static str] {
    if mountable::is_enforced(account) {
        return &["automountServiceAccountToken", "imagePullSecrets", "metadata", "secrets"];
    }
    &["automountServiceAccountToken", "imagePullSecrets"]
}

/// Reads the account of a pod. Unlike in kube-apiserver, a failed read is a server error, because clients do not retry a 403.
async fn find(accounts: &Kind, namespace: &str, name: &str, pods: &Kind, pod: &Value) -> Result<Arc<Stored>, Status> {
    let forbidden = |why: String| {
        let why = format!("error looking up service account {namespace}/{name}: {why}");
        Status::forbidden(pods.resource(), super::name_of(pod), why)
    };
    let store = accounts.store()?;
    let attempts = if name == DEFAULT { DEFAULT_ATTEMPTS_MAX } else { 1 };
    for attempt in 1.. {
        let revision = if attempt == 1 { ReadRevision::Any } else { ReadRevision::Consistent };
        match store.get(Some(namespace), name, revision).await {
            Ok(stored) => return Ok(stored),
            Err(StorageError::NotFound { .. }) if attempt > attempts => break,
            Err(StorageError::NotFound { .. }) if attempt == 1 => {}
            Err(StorageError::NotFound { .. }) => tokio::time::sleep(RETRY_AFTER).await,
            Err(StorageError::BadRequest(why)) => return Err(forbidden(why)),
            Err(error) => return Err(accounts.status(&error, name)),
        }
    }
    Err(forbidden(format!("serviceaccount {} not found", quote(name))))
}

/// Validates a mirror pod, which represents a static pod in the API. It must not get permissions that the static pod does
/// not have.
fn check_mirror(kind: &Kind, pod: &Value) -> Result<(), Status> {
    let reject = |why: &str| Err(Status::forbidden(kind.resource(), super::name_of(pod), why));
    if !value::str_or_empty(pod, &["spec", "serviceAccountName"]).is_empty() {
        return reject("a mirror pod may not reference service accounts");
    }
    if references(pod).iter().any(|(kind, _)| *kind == Referenced::Secret) {
        return reject("a mirror pod may not reference secrets");
    }
    let projects_token = value::items_at(pod, &["spec", "volumes"]).iter().any(|volume| {
        value::items_at(volume, &["projected", "sources"])
            .iter()
            .any(|source| source.get("serviceAccountToken").is_some())
    });
    if projects_token {
        return reject("a mirror pod may not use ServiceAccountToken volume projections");
    }
    Ok(())
}

fn mount_token(pod: &mut Value) {
    let existing = value::items_at(pod, &["spec", "volumes"]).iter().find_map(|volume| {
        let name = volume["name"].as_str()?;
        // An invalid name can be very long, and would be copied to each container before the validation rejects it.
        (name.starts_with("kube-api-access-") && is_dns1123_label(name).is_empty()).then(|| name.to_owned())
    });
    let name = existing.clone().unwrap_or_else(|| generate_name("kube-api-access-"));
    let mut is_mounted = false;
    for list in ["initContainers", "containers"] {
        for container in value::items_mut(pod, &["spec", list]) {
            if has_mount(container) {
                continue;
            }
            let mount = json!({"mountPath": MOUNT_PATH, "name": name, "readOnly": true});
            push(container, &[], "volumeMounts", mount);
            is_mounted = true;
        }
    }
    if is_mounted && existing.is_none() {
        push(pod, &["spec"], "volumes", token_volume(&name));
    }
}

fn has_mount(container: &Value) -> bool {
    value::items_at(container, &["volumeMounts"]).iter().any(|mount| mount["mountPath"] == MOUNT_PATH)
}

fn push(object: &mut Value, path: &[&str], list: &str, item: Value) {
    match value::map_mut(object, path).entry(list).or_insert_with(|| json!([])) {
        Value::Array(items) => items.push(item),
        other => *other = json!([item]),
    }
}

fn token_volume(name: &str) -> Value {
    // A copy of a map needs no comparisons of names.
    static PROJECTED: LazyLock<Value> = LazyLock::new(|| {
        json!({"defaultMode": 420, "sources": [
            {"serviceAccountToken": {"expirationSeconds": POD_TOKEN_SECONDS, "path": "token"}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [
                {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
        ]})
    });
    let mut volume = json!({"name": name});
    value::set(&mut volume, &["projected"], Value::clone(&PROJECTED));
    volume
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_mounted_into_every_container_that_has_none() {
        let mut pod = json!({"spec": {"containers": [{"name": "a"},
            {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]}], "initContainers": [{"name": "i"}]}});
        mount_token(&mut pod);
        let volume = &pod["spec"]["volumes"][0];
        let name = volume["name"].as_str().expect("a name");
        assert!(name.starts_with("kube-api-access-") && name.len() == 21, "{name}");
        assert_eq!(volume["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"], 3607);
        assert_eq!(pod["spec"]["containers"][0]["volumeMounts"][0]["name"], *name);
        assert_eq!(pod["spec"]["initContainers"][0]["volumeMounts"][0]["readOnly"], true);
        assert_eq!(pod["spec"]["containers"][1]["volumeMounts"].as_array().map(Vec::len), Some(1));
    }
}
