//! Server-side apply: merges a configuration into an object, or creates the object.

use super::create::set_scope;
use super::kind::Kind;
use super::strategy::Cx;
use super::subresource::{lacks_replicas, replicas_required, scale_config, with_applied_scale};
use super::update::{Part, enforce_patched_uid};
use super::{Registry, Written};
use api_machinery::meta;
use api_machinery::status::{Status, reason};
use futures::future::BoxFuture;
use serde_json::Value;

/// Attempts to apply while other clients create and delete the object.
const ATTEMPTS_MAX: u32 = 10;

impl Registry {
    /// Applies a configuration. `applied` returns the result for the stored object, or for none. `may_create` checks that the user may
    /// create the object; it is called only if there is none.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn apply<'c>(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        applied: impl Fn(Option<&Value>) -> Result<Value, Status> + Send + Sync,
        may_create: impl Fn() -> BoxFuture<'c, Result<(), Status>> + Send + Sync,
    ) -> Result<Written, Status> {
        let part = if cx.subresource.is_some() { Part::Status } else { Part::Main };
        for _ in 0..ATTEMPTS_MAX {
            let change = |live: &Value| {
                let mut object = applied(Some(live))?;
                set_scope(kind, cx.namespace, &mut object)?;
                enforce_patched_uid(kind, cx, &mut object, live)?;
                Ok(object)
            };
            match self.update(kind, cx, name, part, change).await {
                Err(status) if status.reason == reason::NOT_FOUND && cx.subresource.is_none() => {}
                outcome => return outcome,
            }
            self.write_threads.enter(cx.queue_owner()).await?;
            let mut object = applied(None)?;
            let uid = meta::uid(&object);
            if !uid.is_empty() {
                let why =
                    format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
                return Err(Status::conflict(kind.resource(), name, why));
            }
            may_create().await?;
            meta::set_resource_version(&mut object, "");
            match self.create(kind, cx, object).await {
                Err(status) if status.reason == reason::ALREADY_EXISTS => {}
                outcome => return outcome,
            }
        }
        Err(Status::conflict_modified(kind.resource(), name))
    }

    /// Applies a Scale, which owns `spec.replicas` of the object.
    ///
    /// # Errors
    /// The Status that kube-apiserver returns in the same case.
    pub async fn apply_scale(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        scale: &Value,
        force: bool,
    ) -> Result<Written, Status> {
        let config = scale_config(kind, scale)?;
        let written = self
            .update(kind, cx, name, Part::Main, |live| {
                if lacks_replicas(kind, live) && lacks_replicas(kind, &config) {
                    return Err(replicas_required(kind));
                }
                let applied = kind.apply(cx, Some(live), &config, force)?;
                Ok(with_applied_scale(kind, live, &applied))
            })
            .await?;
        self.written_scale(kind, cx, name, written).await
    }
}
