//! Eviction of a pod: a deletion that respects PodDisruptionBudgets (`EvictionREST` in kube-apiserver). It first sets a
//! condition in the pod's status.

mod budget;

use super::Registry;
use super::delete::check_preconditions;
use super::kind::Kind;
use super::options::DeleteOptions;
use super::strategy::Cx;
use super::update::Part;
use crate::admission::{self, Operation};
use crate::http::usage::Usage;
use api_machinery::meta;
use api_machinery::status::{Details, Status, reason};
use api_machinery::value;
use api_storage::{ReadRevision, Stored};
use serde_json::{Value, json};
use std::sync::Arc;

/// Attempts to evict a pod that changes at the same time.
const ATTEMPTS_MAX: u32 = 20;

impl Registry {
    /// Evicts a pod if its PodDisruptionBudget allows it. Returns the Status for the response, which is that of a failure if
    /// the pod has several budgets.
    ///
    /// # Errors
    /// 429 if the budget does not allow the eviction now; otherwise the Status that kube-apiserver returns in the same case.
    /// An error, such as the deadline, can leave the budget reduced and the condition set. The disruption controller reverts both.
    pub(crate) async fn evict(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        connection: Option<&Usage>,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Status, Status> {
        for attempt in 1.. {
            let pod = self.pod_to_evict(kind, cx, name).await?;
            if pod.state == State::Running {
                let budgets = self.budgets_of(cx, connection, &pod.stored).await?;
                return self.evict_guarded(kind, cx, name, &pod, &budgets, options).await;
            }
            // A pod that is still pending may become ready, and then its budget applies.
            let pinned = if pod.state == State::Over { options.clone() } else { pinned(options, &pod) };
            match self.disrupt(kind, cx, name, &pinned).await {
                Err(status) if can_retry(&status, options) && attempt < ATTEMPTS_MAX => {}
                outcome => return outcome.map(|()| success()),
            }
        }
        Err(Status::conflict_modified(kind.resource(), name))
    }

    /// Rejects the eviction of another node's pod. This precedes webhooks, which can act on an eviction that is denied later.
    ///
    /// # Errors
    /// The user is a node, and the pod is missing or not its own.
    pub async fn check_eviction_by_node(&self, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<(), Status> {
        if cx.user.node_name().is_some() {
            self.pod_to_evict(kind, cx, name).await?;
        }
        Ok(())
    }

    async fn pod_to_evict(&self, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<Pod, Status> {
        let stored = kind.store()?.get(kind.scope(cx.namespace), name, ReadRevision::Consistent).await;
        let stored = stored.map_err(|error| kind.status(&error, name))?;
        self.wait_to_parse(cx.user, &stored).await;
        cx.deadline.check()?;
        Pod::admit(kind, cx, stored)
    }

    /// Evicts a running pod, after its budget has been reduced. An unhealthy pod may not count.
    async fn evict_guarded(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        name: &str,
        pod: &Pod,
        budgets: &[budget::Budget],
        options: &DeleteOptions,
    ) -> Result<Status, Status> {
        let budget = match budgets {
            [] => return self.disrupt(kind, cx, name, options).await.map(|()| success()),
            [budget] => budget,
            _ => {
                let text =
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Ok(Status::failure(500, "", text));
            }
        };
        let is_free = budget.has_free_evictions && !pod.is_ready;
        if !is_free {
            self.reduce_budget(cx, &budget.name, name).await?;
        }
        // A free pod must not have become healthy in the meantime.
        let pinned = if is_free { pinned(options, pod) } else { options.clone() };
        match self.disrupt(kind, cx, name, &pinned).await {
            Err(status) if is_free && can_retry(&status, options) => Err(budget::busy(&budget.name)),
            outcome => outcome.map(|()| success()),
        }
    }

    /// Sets the condition `DisruptionTarget` and deletes the pod.
    async fn disrupt(&self, kind: &Kind, cx: &Cx<'_>, name: &str, options: &DeleteOptions) -> Result<(), Status> {
        let mut options = options.clone();
        if !cx.dry_run {
            let written = self.update(kind, cx, name, Part::Exact, |pod| {
                check_preconditions(kind, name, meta::uid(pod), meta::resource_version(pod), &options)?;
                let mut new = pod.clone();
                set_disruption(&mut new, cx);
                Ok(new)
            });
            let written = written.await?.object.decode().map_err(|error| kind.status(&error, name))?;
            // The update has just replaced the requested resourceVersion.
            if let Some(wanted) = &mut options.resource_version {
                *wanted = meta::resource_version(&written).to_owned();
            }
        }
        self.delete(kind, cx, name, &options).await.map(drop)
    }
}

fn success() -> Status {
    let mut status = Status::success(Details::default());
    status.details = None;
    status.code = 201;
    status
}

/// True if the client has not requested a resourceVersion, so that a conflict is no error for it.
fn can_retry(status: &Status, options: &DeleteOptions) -> bool {
    status.reason == reason::CONFLICT && options.resource_version.is_none()
}

/// Options that delete the pod only if it has not changed, unless the client requests another resourceVersion.
fn pinned(options: &DeleteOptions, pod: &Pod) -> DeleteOptions {
    let mut options = options.clone();
    options.resource_version.get_or_insert_with(|| pod.stored.resource_version().to_string());
    options
}

/// The pod to evict, without its decoded form, which would occupy much memory while the eviction waits for the store.
struct Pod {
    stored: Arc<Stored>,
    state: State,
    /// True if the condition `Ready` is true.
    is_ready: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The pod has ended or is being deleted. No budget applies.
    Over,
    /// The pod has not started. No budget applies yet.
    Pending,
    Running,
}

impl Pod {
    /// Checks that the user may delete this pod. That comes first, because the budget is reduced before the pod is written.
    fn admit(kind: &Kind, cx: &Cx<'_>, stored: Arc<Stored>) -> Result<Self, Status> {
        let pod = stored.decode().map_err(|error| kind.status(&error, stored.name()))?;
        admission::touch(kind, cx, Operation::Delete, &pod)?;
        let conditions = value::items_at(&pod, &["status", "conditions"]);
        let is_ready = conditions.iter().find(|one| one["type"] == "Ready").is_some_and(|one| one["status"] == "True");
        let state = match value::str_or_empty(&pod, &["status", "phase"]) {
            "Succeeded" | "Failed" => State::Over,
            _ if stored.is_deleting() => State::Over,
            "Pending" => State::Pending,
            _ => State::Running,
        };
        Ok(Self { stored, state, is_ready })
    }
}

fn set_disruption(pod: &mut Value, cx: &Cx<'_>) {
    let mut condition = json!({"type": "DisruptionTarget", "status": "True", "lastProbeTime": null,
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
        "lastTransitionTime": api_machinery::time::format_seconds(cx.now)});
    let status = value::map_mut(pod, &["status"]);
    let Some(conditions) = status.entry("conditions").or_insert_with(|| json!([])).as_array_mut() else { return };
    match conditions.iter_mut().find(|condition| condition["type"] == "DisruptionTarget") {
        Some(existing) => {
            if existing["status"] == "True" {
                condition["lastTransitionTime"] = existing["lastTransitionTime"].clone();
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }
}
