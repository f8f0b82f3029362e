//! Admission by webhooks and policies, which administrators configure at run time.
//!
//! A write passes mutating policies and then mutating webhooks. If one of them changes the object, the built-in plugins run a
//! second time, and so do the policies and webhooks that ask for it. The plugins only check the changes of that second call.
//! After validation the write passes validating policies and then validating webhooks.
//!
//! If none is configured or the write is exempt, [`Request::new`] returns `None` and the write does no further work here.

mod activation;
mod config;
pub(crate) mod environment;
mod feed;
mod matching;
mod mutating_policy;
mod policy;
mod request;
mod response;
mod type_check;
mod validating_policy;
mod view;
mod webhook;

use super::network_controller;
use crate::registry::metadata::dedup_owners;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, Kind, Part, Registry};
use crate::resources::value::child;
use api_machinery::meta;
use api_machinery::status::Status;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use serde_json::Value;
use std::collections::HashMap;
use std::time::Duration;
use view::View;

pub(crate) use feed::Dynamic;
pub(crate) use request::{Operation, Request};

pub(crate) const GROUP: &str = "admissionregistration.k8s.io";
/// Longest wait of a connection for the admission of earlier ones of its user. Then it gets 429.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(30);

/// Admits the body of a request that stores no object of its kind, such as a Binding or an Eviction.
///
/// # Errors
/// The error of the first webhook or policy that rejects the request.
pub(crate) async fn admit_body(registry: &Registry, kind: &Kind, cx: &Cx<'_>, body: &mut Value) -> Result<(), Status> {
    let Some(request) = Request::new(registry, kind, cx, Operation::Create, body) else { return Ok(()) };
    request.admit(body).await
}

/// Admits `exec`, `attach`, `portforward` or `proxy`. The options are an object such as a PodExecOptions; changes of them have
/// no effect.
///
/// # Errors
/// The error of the first webhook or policy that rejects the request.
pub(crate) async fn connect(registry: &Registry, kind: &Kind, cx: &Cx<'_>, options: Value) -> Result<(), Status> {
    let Some(request) = Request::new(registry, kind, cx, Operation::Connect, &options) else { return Ok(()) };
    // These requests take no seats, so one user could fill the queue of a webhook.
    let turn = registry.dynamic_admission().connections.take(cx.user, CONNECT_WAIT_MAX).await;
    let _turn = turn.map_err(|_| Status::too_many_requests("Too many requests, please try again later.", 1))?;
    request.mutate(&mut options.clone()).await?;
    request.validate(&options).await
}

/// Admits the deletion of an object.
///
/// # Errors
/// The error of the first webhook or policy that rejects the request.
pub(crate) async fn delete(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    old: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let Some(request) = Request::new(registry, kind, cx, Operation::Delete(old, options), &Value::Null) else {
        return Ok(());
    };
    request.admit(&mut Value::Null).await
}

// The futures are boxed, so that those of writes stay small.
impl Request<'_> {
    async fn admit(&self, object: &mut Value) -> Result<(), Status> {
        self.mutate(object).await?;
        self.validate(object).await
    }

    /// Runs the mutating policies and webhooks. The object of a deletion is null.
    pub(crate) fn mutate<'f>(&'f self, object: &'f mut Value) -> BoxFuture<'f, Result<(), Status>> {
        async move {
            if self.has_implicit_status() {
                child(object, "status");
            }
            let mut rounds = Rounds::default();
            self.round(object, &mut rounds).await?;
            if rounds.changes > 0 {
                let before = object.clone();
                self.repeat_built_in(object).await?;
                if before != *object {
                    self.reserve_growth(&before, object)?;
                    rounds.changes += 1;
                }
                // The second round can wait for a long time.
                drop(before);
                rounds.is_second = true;
                let checked_changes = rounds.changes;
                self.round(object, &mut rounds).await?;
                if rounds.changes > checked_changes {
                    let old = Some(self.old()).filter(|old| !old.is_null());
                    super::recheck(self.registry, self.kind, self.cx, object, old).await?;
                }
                // The write was not exempt before. With the new name it would skip validating admission.
                if network_controller::is_exempt(self.kind, self.cx, self.name(object)) {
                    return Err(self.forbidden(object, "a mutating webhook or policy may not set this name"));
                }
                dedup_owners(self.http, object, true);
            }
            Ok(())
        }
        .boxed()
    }

    /// Runs the validating policies, and then all validating webhooks at once.
    pub(crate) fn validate<'f>(&'f self, object: &'f Value) -> BoxFuture<'f, Result<(), Status>> {
        async move {
            let (mut outcome, mut audited) = (Ok(()), validating_policy::AuditedFailures::default());
            for policy in &self.config.validating_policies {
                // Later policies still add their warnings and audit annotations.
                outcome = outcome.and(validating_policy::run(self, policy, object, &mut audited).await);
            }
            audited.annotate(self);
            outcome?;
            // The webhooks of one version share its view, because a conversion copies both objects.
            let (mut views, mut selected) = (Vec::<View<'_>>::new(), Vec::new());
            for (index, hook) in self.config.validating_webhooks.iter().enumerate() {
                let Some(kind) = hook.select(self, object).await? else { continue };
                let at = views.iter().position(|view| std::ptr::eq(view.kind, kind)).unwrap_or(views.len());
                if at == views.len() {
                    views.push(View::new(self, kind, object).await?);
                }
                if hook.matches_conditions(&views[at]).await? {
                    selected.push((hook, at, index));
                }
            }
            let calls: Vec<_> =
                selected.into_iter().map(|(hook, at, index)| hook.validate(&views[at], index)).collect();
            join_all(calls).await.into_iter().try_for_each(|(outcome, _memory)| outcome)
        }
        .boxed()
    }

    async fn round(&self, object: &mut Value, rounds: &mut Rounds) -> Result<(), Status> {
        mutating_policy::run_all(self, &self.config.mutating_policies, object, rounds).await?;
        for (index, hook) in self.config.mutating_webhooks.iter().enumerate() {
            if rounds.is_due(&hook.id)
                && let Some(kind) = hook.select(self, object).await?
            {
                let view = View::new(self, kind, object).await?;
                if !hook.matches_conditions(&view).await? {
                    continue;
                }
                let changed = hook.mutate(view, (rounds.is_second.into(), index)).await?;
                rounds.record(&hook.id, hook.reinvokes, object, changed);
            }
        }
        Ok(())
    }

    /// True if kube-apiserver would send a `status` even if the client has sent none. Expressions and patches rely on it.
    fn has_implicit_status(&self) -> bool {
        matches!(self.operation, Operation::Create | Operation::Update(_, Part::Main))
            && self.cx.subresource.is_none()
            && self.kind.custom().is_none()
            && self.kind.info.subresource("status").is_some()
    }

    /// Lets the built-in plugins see the changes, for example to mount the token into an added container.
    async fn repeat_built_in(&self, object: &mut Value) -> Result<(), Status> {
        match self.operation {
            Operation::Create if self.kind.info.stored && self.cx.subresource.is_none() => {
                // The caller reserves the additions as a part of the growth of the object.
                super::create(self.registry, self.kind, self.cx, object).await.map(drop)
            }
            Operation::Update(old, part) => super::update(self.registry, self.kind, self.cx, part, object, old).await,
            _ => Ok(()),
        }
    }

    /// The name of the object; empty if it will be generated.
    fn name<'n>(&'n self, object: &'n Value) -> &'n str {
        let names = [self.http.info.name(), meta::name(self.old()), meta::name(object)];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
    }
}

/// Decides which mutating policies and webhooks run a second time: those that ask for it, if the object has changed since
/// their first call.
#[derive(Default)]
struct Rounds {
    is_second: bool,
    changes: usize,
    /// The number of changes that each of them has seen.
    seen: HashMap<String, usize>,
}

impl Rounds {
    fn is_due(&self, id: &str) -> bool {
        !self.is_second || self.seen.get(id).is_some_and(|seen| *seen < self.changes)
    }

    /// Records a call, and replaces the object with its result.
    fn record(&mut self, id: &str, reinvokes: bool, object: &mut Value, result: Option<Value>) {
        if let Some(changed) = result.filter(|result| result != object) {
            *object = changed;
            self.changes += 1;
        }
        if reinvokes {
            self.seen.insert(id.to_owned(), self.changes);
        }
    }
}
