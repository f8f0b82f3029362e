//! Writes to the subresources `scale`, `binding` and `finalize`. `status` is an ordinary update of another part.

use super::kind::Kind;
use super::strategy::Cx;
use super::update::Part;
use super::{Object, Registry, Written};
use crate::admission::topology_labels;
use crate::resources::check;
use crate::resources::core::pod::validate_changed_annotations;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::GroupKind;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value;
use serde_json::{Value, json};

const SCALE: GroupKind<'static> = GroupKind { group: "autoscaling", kind: "Scale" };
/// The replicas that a patch of the Scale sees if a custom object has none (kube-apiserver's value).
const UNSET_REPLICAS: i64 = i32::MIN as i64;

/// The Scale of an object.
pub fn scale_of(kind: &Kind, object: &Value) -> Value {
    let [wanted, present] = replicas_paths(kind);
    let mut scale = json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": {}, "spec": {},
        "status": {"replicas": value::i64_at(object, &present).unwrap_or(0)}});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(text) = value::get(object, &["metadata", field]) {
            scale["metadata"][field] = text.clone();
        }
    }
    match value::i64_at(object, &wanted) {
        Some(replicas) if replicas != 0 => scale["spec"]["replicas"] = replicas.into(),
        _ => {}
    }
    if let Some(selector) = kind.strategy.scale_selector(object).filter(|selector| !selector.is_empty()) {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

pub(crate) fn replicas_paths(kind: &Kind) -> [Vec<&str>; 2] {
    kind.strategy.replicas_paths().map(|path| path.split('.').skip(1).collect())
}

/// True for a custom object without replicas in its spec. In a built-in one that means 0.
pub(crate) fn lacks_replicas(kind: &Kind, object: &Value) -> bool {
    kind.custom().is_some() && value::i64_at(object, &replicas_paths(kind)[0]).is_none()
}

pub(super) fn replicas_required(kind: &Kind) -> Status {
    let [path, _] = kind.strategy.replicas_paths();
    Status::bad_request(format!("the spec replicas field {path:?} cannot be empty"))
}

impl Registry {
    /// Changes `spec.replicas` through a Scale; `change` returns the wanted Scale for the current one.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn update_scale(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        mut change: impl FnMut(&Value) -> Result<Value, Status> + Send,
    ) -> Result<Written, Status> {
        let written = self
            .update(kind, cx, name, Part::Main, |object| {
                let mut current = scale_of(kind, object);
                if lacks_replicas(kind, object) {
                    current["spec"]["replicas"] = UNSET_REPLICAS.into();
                }
                let scale = change(&current)?;
                if kind.custom().is_some() && scale["spec"]["replicas"] == UNSET_REPLICAS {
                    return Err(replicas_required(kind));
                }
                check_scale(kind, &scale)?;
                let mut new = object.clone();
                let [wanted, _] = replicas_paths(kind);
                value::set(&mut new, &wanted, value::i64_at(&scale, &["spec", "replicas"]).unwrap_or(0));
                if !meta::resource_version(&scale).is_empty() {
                    meta::set_resource_version(&mut new, meta::resource_version(&scale));
                }
                let uid = meta::uid(&scale);
                if !uid.is_empty() {
                    value::set(&mut new, &["metadata", "uid"], uid);
                }
                Ok(new)
            })
            .await?;
        self.written_scale(kind, cx, name, written).await
    }

    /// The response to a write of a Scale, from the result of the update of its object.
    pub(super) async fn written_scale(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        written: Written,
    ) -> Result<Written, Status> {
        // At the deadline, the client has got 504 anyway. An error would hide the update from the audit log.
        let _ = self.write_threads.enter(cx.queue_owner()).await;
        let object = written.object.decode().map_err(|error| kind.status(&error, name))?;
        Ok(Written { object: Object::Unstored(scale_of(kind, &object)), ..written })
    }

    /// Binds a pod to a node (`pods/binding`).
    ///
    /// # Errors
    /// 409 with kube-apiserver's messages if the pod cannot be bound, 500 for an invalid binding.
    pub async fn bind(&self, kind: &Kind, cx: &Cx<'_>, name: &str, binding: &Value) -> Result<(), Status> {
        let mut errors = ErrorList::new();
        let target = Path::root("target");
        let node = value::str_or_empty(binding, &["target", "name"]);
        let target_kind = value::str_or_empty(binding, &["target", "kind"]);
        if !matches!(target_kind, "" | "Node") {
            errors.push(Error::not_supported(&target.child("kind"), target_kind, &["Node", "<empty>"]));
        }
        if node.is_empty() {
            errors.push(Error::required(&target.child("name"), ""));
        } else {
            check::subdomain(node, &target.child("name"), &mut errors);
        }
        if let Some(text) = errors.aggregate() {
            // kube-apiserver returns these validation errors as a server error.
            return Err(Status::failure(500, "", text));
        }
        let conflict = |why: String| {
            Status::conflict(api_machinery::gvk::GroupResource { group: "", resource: "pods/binding" }, name, why)
        };
        let topology = topology_labels::of_node(self, node).await?;
        let written = self.update(kind, cx, name, Part::Exact, |pod| {
            if meta::deletion_timestamp(pod).is_some() {
                return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
            }
            let bound = value::str_or_empty(pod, &["spec", "nodeName"]);
            if !bound.is_empty() {
                return Err(conflict(format!(
                    "pod {name} is already assigned to node {}",
                    api_machinery::gotext::quote(bound)
                )));
            }
            if !value::items_at(pod, &["spec", "schedulingGates"]).is_empty() {
                return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
            }
            let (uid, revision) = (meta::uid(binding), meta::resource_version(binding));
            let mut new = pod.clone();
            if !uid.is_empty() {
                value::set(&mut new, &["metadata", "uid"], uid);
            }
            if !revision.is_empty() && revision != meta::resource_version(pod) {
                return Err(Status::conflict_modified(kind.resource(), name));
            }
            value::set(&mut new, &["spec", "nodeName"], node);
            for (key, text) in meta::annotations(binding).into_iter().flatten() {
                meta::set_annotation(&mut new, key, text.as_str().unwrap_or_default());
            }
            if meta::annotations(binding).is_some() {
                let errors = validate_changed_annotations(&new, pod);
                if !errors.is_empty() {
                    return Err(kind.invalid(name, &errors));
                }
            }
            for (key, text) in meta::labels(binding).into_iter().flatten() {
                meta::set_label(&mut new, key, text.as_str().unwrap_or_default());
            }
            topology.iter().for_each(|(key, text)| meta::set_label(&mut new, key, text));
            set_scheduled(&mut new, cx);
            Ok(new)
        });
        written.await.map(|_| ())
    }

    /// Sets a namespace's `spec.finalizers` (`namespaces/finalize`). Without any left, a namespace that is
    /// being deleted is removed.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn finalize(&self, kind: &Kind, cx: &Cx<'_>, name: &str, wanted: &Value) -> Result<Written, Status> {
        self.update(kind, cx, name, Part::Exact, |old| {
            let mut new = old.clone();
            let finalizers = value::get(wanted, &["spec", "finalizers"]).cloned().unwrap_or_else(|| json!([]));
            // The metadata is that of the client, as in any update.
            if let Some(metadata) = value::get(wanted, &["metadata"]) {
                value::set(&mut new, &["metadata"], metadata.clone());
                kind.strategy.default(&mut new);
            }
            value::set(&mut new, &["spec", "finalizers"], finalizers);
            if value::items_at(&new, &["spec", "finalizers"]).is_empty() {
                value::remove(&mut new, &["spec", "finalizers"]);
            }
            let revision = meta::resource_version(wanted);
            if !revision.is_empty() {
                meta::set_resource_version(&mut new, revision);
            }
            Ok(new)
        })
        .await
    }
}

fn set_scheduled(pod: &mut Value, cx: &Cx<'_>) {
    let condition = json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null,
        "lastTransitionTime": api_machinery::time::format_seconds(cx.now)});
    let status = value::map_mut(pod, &["status"]);
    status.retain(|field, _| field != "nominatedNodeName");
    let Some(conditions) = status.entry("conditions").or_insert_with(|| json!([])).as_array_mut() else { return };
    match conditions.iter_mut().find(|condition| condition["type"] == "PodScheduled") {
        Some(existing) if existing["status"] == "True" => {}
        Some(existing) => *existing = condition,
        None => conditions.push(condition),
    }
}

/// The part of an object that a Scale configures, for server-side apply.
///
/// # Errors
/// 422 if the Scale of a built-in kind is invalid.
pub(super) fn scale_config(kind: &Kind, scale: &Value) -> Result<Value, Status> {
    check_scale(kind, scale)?;
    let mut config = json!({"apiVersion": kind.api_version, "kind": kind.info.kind, "metadata": {}});
    for field in ["name", "uid", "resourceVersion"] {
        if let Some(text) = value::get(scale, &["metadata", field]) {
            config["metadata"][field] = text.clone();
        }
    }
    if let Some(replicas) = value::get(scale, &["spec", "replicas"]) {
        let [wanted, _] = replicas_paths(kind);
        value::set(&mut config, &wanted, replicas.clone());
    }
    Ok(config)
}

/// The stored object with the replicas, preconditions and field owners of `applied`, the result of applying a [`scale_config`].
///
/// An apply can change more: it replaces atomic maps, and removes the fields that `managedFields` lists for its manager. The
/// permission for `scale` does not cover that, and webhooks and policies see only the Scale.
pub(super) fn with_applied_scale(kind: &Kind, live: &Value, applied: &Value) -> Value {
    let mut object = live.clone();
    let mut copy = |path: &[&str]| match value::get(applied, path) {
        Some(found) => value::set(&mut object, path, found.clone()),
        None => drop(value::remove(&mut object, path)),
    };
    let [wanted, _] = replicas_paths(kind);
    copy(wanted.as_slice());
    for field in ["uid", "resourceVersion", "managedFields"] {
        copy(&["metadata", field]);
    }
    object
}

/// Validates the Scale of a built-in kind. For a custom kind, kube-apiserver validates only the changed object.
fn check_scale(kind: &Kind, scale: &Value) -> Result<(), Status> {
    if kind.custom().is_some() {
        return Ok(());
    }
    let mut errors = meta::validate(scale, kind.info.namespaced, kind.name_check(), &Path::root("metadata"));
    let replicas = value::i64_at(scale, &["spec", "replicas"]).unwrap_or(0);
    errors.append(meta::validate_nonnegative(replicas, &Path::of(&["spec", "replicas"])));
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(SCALE, meta::name(scale), &errors)) }
}
