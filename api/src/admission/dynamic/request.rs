//! The attributes of a request that webhooks and policies see.

use super::GROUP;
use super::config::Config;
use crate::admission::network_controller;
use crate::http::RequestContext;
use crate::registry::memory::Reserved;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, Kind, Kinds, Part, Registry};
use api_machinery::codec::memory_bytes;
use api_machinery::status::Status;
use api_storage::Stored;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};

/// The operation, with the stored object if there is one.
#[derive(Clone, Copy)]
pub(crate) enum Operation<'a> {
    Create,
    Update(&'a Value, Part),
    Delete(&'a Value, &'a DeleteOptions),
    Connect,
}

impl Operation<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update(..) => "UPDATE",
            Self::Delete(..) => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

pub(crate) struct Request<'a> {
    pub(super) registry: &'a Registry,
    pub(super) config: Arc<Config>,
    pub(super) cx: &'a Cx<'a>,
    pub(super) http: &'a RequestContext,
    /// The kind in which the write path has the objects.
    pub(super) kind: &'a Kind,
    /// The kind in the path of the request.
    pub(super) requested: &'a Kind,
    pub(super) operation: Operation<'a>,
    /// Memory of the object before its first mutation.
    unmutated_bytes: OnceLock<usize>,
}

impl<'a> Request<'a> {
    /// `None` if no webhook or policy can apply. The object of a deletion is null.
    pub(crate) fn new(
        registry: &'a Registry,
        kind: &'a Kind,
        cx: &'a Cx<'a>,
        operation: Operation<'a>,
        object: &Value,
    ) -> Option<Self> {
        let config = registry.dynamic_admission().config()?;
        let http = cx.request.filter(|_| !is_exempt(kind))?;
        let requested = http.kind(registry).map_or(kind, Arc::as_ref);
        let request = Self { registry, config, cx, http, kind, requested, operation, unmutated_bytes: OnceLock::new() };
        if network_controller::is_exempt(kind, cx, request.name(object)) { None } else { Some(request) }
    }

    pub(super) fn served(&self) -> &'a Kinds {
        self.http.routes(self.registry).kinds()
    }

    /// The stored object; null if there is none.
    pub(super) fn old(&self) -> &'a Value {
        match self.operation {
            Operation::Update(old, _) | Operation::Delete(old, _) => old,
            Operation::Create | Operation::Connect => &Value::Null,
        }
    }

    pub(super) fn subresource(&self) -> &'a str {
        self.cx.subresource.unwrap_or_default()
    }

    pub(super) fn is_for_namespace(&self) -> bool {
        self.kind.key() == ("", "namespaces")
    }

    /// The namespace of the request for the object `name`. As in kube-apiserver, that of a Namespace is its own name.
    pub(super) fn namespace_name<'n>(&'n self, name: &'n str) -> &'n str {
        if self.is_for_namespace() { name } else { self.cx.namespace }
    }

    /// The Namespace of the object; `None` for a cluster-scoped one.
    pub(super) async fn namespace(&self) -> Result<Option<Arc<Stored>>, Status> {
        match self.cx.namespace {
            "" => Ok(None),
            name => crate::admission::cluster_object(self.registry, "namespaces", name).await.map(Some),
        }
    }

    /// The decoded [`Self::namespace`] and its memory, which stays reserved while an evaluation waits, for example for the slow lane.
    pub(super) async fn decode_namespace(&self) -> Result<Option<(Value, Reserved)>, Status> {
        let Some(stored) = self.namespace().await? else { return Ok(None) };
        let kind = self.registry.kinds().stored("", "namespaces").ok_or_else(Status::unknown_resource)?;
        self.registry.decode(self.cx, kind, &stored).await.map(Some)
    }

    /// The options of the operation. Those of a patch appear as the options of the update or create that it causes.
    pub(super) fn options(&self) -> Value {
        let query = self.http.info.query();
        let written = |kind| json!({"kind": kind, "fieldManager": query.text("fieldManager"), "fieldValidation": query.text("fieldValidation")});
        let mut options = match self.operation {
            Operation::Connect => return Value::Null,
            Operation::Create => written("CreateOptions"),
            Operation::Update(..) => written("UpdateOptions"),
            Operation::Delete(_, options) => json!({
                "kind": "DeleteOptions",
                "gracePeriodSeconds": options.grace_period_seconds,
                "orphanDependents": options.orphan_dependents,
                "propagationPolicy": options.propagation.map(|policy| format!("{policy:?}")),
                "preconditions": without_empty(json!({"uid": options.uid, "resourceVersion": options.resource_version})),
            }),
        };
        options["apiVersion"] = "meta.k8s.io/v1".into();
        options["dryRun"] = json!(self.cx.dry_run.then_some(["All"]));
        without_empty(options)
    }

    /// Reserves the memory that all mutations so far have added to the object, until the HTTP request ends. It counts twice, because
    /// the next mutation works on a copy.
    ///
    /// # Errors
    /// 429 if the memory is used up.
    pub(super) fn reserve_growth(&self, before: &Value, after: &Value) -> Result<(), Status> {
        let unmutated_bytes = *self.unmutated_bytes.get_or_init(|| memory_bytes(before));
        let bytes = 2 * memory_bytes(after).saturating_sub(unmutated_bytes);
        let mut growth = self.http.growth.lock();
        // Released first, because the new amount includes it.
        *growth = None;
        *growth = Some(self.registry.memory().reserve(self.cx.user.owner(), bytes)?);
        Ok(())
    }

    /// Adds an annotation to the audit event. `make` returns its key and value.
    pub(super) fn annotate(&self, make: impl FnOnce() -> (String, String)) {
        if let Some(audit) = &self.http.audit {
            let (key, value) = make();
            audit.annotate(key, value);
        }
    }

    /// 403 for the object.
    pub(super) fn forbidden(&self, object: &Value, why: &str) -> Status {
        let name = Some(self.name(object)).filter(|name| !name.is_empty());
        Status::forbidden(self.requested.resource(), name.unwrap_or(crate::admission::name_of(object)), why)
    }
}

/// True for policies and their bindings, so that they can be repaired, and for reviews of tokens and of access, with
/// which kubelets and extension API servers check their clients.
fn is_exempt(kind: &Kind) -> bool {
    kind.custom().is_none()
        && matches!(kind.info.group.as_str(), GROUP | "authentication.k8s.io" | "authorization.k8s.io")
        && !configures_webhooks(kind)
}

/// True for the kinds that policies check but webhooks do not, so that a broken webhook can be removed.
pub(super) fn configures_webhooks(kind: &Kind) -> bool {
    matches!(kind.key(), (GROUP, "mutatingwebhookconfigurations" | "validatingwebhookconfigurations"))
}

/// Removes the fields that Go omits.
pub(super) fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && *value != "" && *value != json!({}));
    }
    object
}
