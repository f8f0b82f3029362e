//! Limits the provisioner of a machine to local volumes of its own node. With other PersistentVolumes, a compromised machine
//! could attract pods, or gain access to Secrets and to the files of other nodes.

use crate::registry::{Cx, Kind, Registry};
use crate::resources::core::persistent_volume::{source_types, storage_class};
use api_machinery::machines::PROVISIONER;
use api_machinery::status::Status;
use api_machinery::{meta, value};
use api_storage::ReadRevision;
use serde_json::{Value, json};

/// The only annotation that a machine may set.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Undoes a machine's changes to all annotations except [`PROVISIONED_BY`], because controllers trust them. With `bound-by-controller`,
/// kube-controller-manager can offer the volume to all namespaces. With `migrated-to`, another provisioner deletes its path.
///
/// The request is not rejected, because agents of earlier releases set `bound-by-controller`. Unlike the plugins, this does not run
/// again after webhooks, whose annotations must stay.
pub(crate) fn undo_annotations_of_machine(kind: &Kind, cx: &Cx<'_>, new: &mut Value, old: Option<&Value>) {
    if node_of(kind, cx).is_none() {
        return;
    }
    let mut kept = old.and_then(|old| old["metadata"]["annotations"].as_object()).cloned().unwrap_or_default();
    kept.remove(PROVISIONED_BY);
    kept.extend(meta::annotation(new, PROVISIONED_BY).map(|name| (PROVISIONED_BY.to_owned(), name.into())));
    value::set(new, &["metadata", "annotations"], kept);
}

/// Checks a new volume: a claim must wait for it on this node.
pub(super) async fn create(registry: &Registry, kind: &Kind, cx: &Cx<'_>, volume: &Value) -> Result<(), Status> {
    let Some(node) = node_of(kind, cx) else { return Ok(()) };
    touch(kind, cx, volume)?;
    let [namespace, name] = ["namespace", "name"].map(|key| value::str_or_empty(volume, &["spec", "claimRef", key]));
    let claim = read(registry, cx, ("", "persistentvolumeclaims"), Some(namespace), name).await?;
    require(
        is_awaited(node, volume, &claim),
        kind,
        volume,
        "can only create volumes for claims that wait on its node",
    )?;
    // The owner of a claim can forge its annotations, but not the provisioner of its class.
    let class_name = storage_class(&claim).to_owned();
    drop(claim);
    let class = read(registry, cx, ("storage.k8s.io", "storageclasses"), None, &class_name).await?;
    require(class["provisioner"] == PROVISIONER, kind, volume, "can only create volumes for classes of its provisioner")
}

/// Checks that a volume belongs to the machine.
pub(super) fn touch(kind: &Kind, cx: &Cx<'_>, volume: &Value) -> Result<(), Status> {
    let is_allowed = node_of(kind, cx).is_none_or(|node| is_own(node, volume));
    require(is_allowed, kind, volume, "can only write provisioned local volumes of its own node")
}

/// Checks a change. The annotation of the provisioner must stay: it keeps the volume from being offered to other claims.
pub(super) fn update(kind: &Kind, cx: &Cx<'_>, new: &Value, old: &Value) -> Result<(), Status> {
    let is_allowed = node_of(kind, cx).is_none() || value::semantic_eq(new.get("spec"), old.get("spec"));
    require(is_allowed, kind, old, "cannot change the spec of a volume")?;
    touch(kind, cx, new)
}

/// The node of the machine that writes a volume; `None` for other users and kinds.
fn node_of<'a>(kind: &Kind, cx: &Cx<'a>) -> Option<&'a str> {
    let node = cx.user.node_of_machine()?;
    (kind.info.group.is_empty() && kind.info.resource == "persistentvolumes").then_some(node)
}

async fn read(
    registry: &Registry,
    cx: &Cx<'_>,
    (group, resource): (&str, &str),
    namespace: Option<&str>,
    name: &str,
) -> Result<Value, Status> {
    let kind = registry.kinds().stored(group, resource).ok_or_else(Status::unknown_resource)?;
    let fail = |error| kind.status(&error, name);
    let stored = kind.store()?.get(namespace, name, ReadRevision::Consistent).await.map_err(fail)?;
    registry.decode_in_turn(cx.user, &stored).await.map_err(fail)
}

fn require(is_allowed: bool, kind: &Kind, volume: &Value, rule: &str) -> Result<(), Status> {
    if is_allowed {
        return Ok(());
    }
    Err(Status::forbidden(kind.resource(), meta::name(volume), format!("a machine {rule}")))
}

fn is_own(node: &str, volume: &Value) -> bool {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    !node.is_empty()
        && source_types(&volume["spec"]).eq(["local"])
        && volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"] == json!([term])
        && volume["metadata"]["annotations"][PROVISIONED_BY] == PROVISIONER
}

/// The claim may already be bound to this volume, so that a repeated request of the provisioner gets 409.
fn is_awaited(node: &str, volume: &Value, claim: &Value) -> bool {
    let (annotations, uid) = (&claim["metadata"]["annotations"], value::str_or_empty(claim, &["metadata", "uid"]));
    annotations["volume.kubernetes.io/selected-node"] == node
        && annotations["volume.kubernetes.io/storage-provisioner"] == PROVISIONER
        && volume["spec"]["claimRef"]["uid"] == uid
        && meta::name(volume).strip_prefix("pvc-") == Some(uid)
        && ["", meta::name(volume)].contains(&value::str_or_empty(claim, &["spec", "volumeName"]))
}
