//! Stops containers and pods with their hooks and grace periods, and removes what they leave behind.

use super::{Failure, Outcome, RETRY, Shared, Worker, grace};
use crate::api_request::API_MAX;
use crate::container_setup::fields::find;
use crate::hooks;
use crate::pods::decoded::Decoded;
use crate::pods::observed::{Observed, uid};
use crate::pods::overdue::enforce_stop;
use crate::pods::plan;
use crate::pods::termination_order::TerminationOrder;
use crate::probes::handler::Target;
use crate::probes::{self, Probes};
use crate::static_pods::is_static;
use crate::volumes::users;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use kube::api::{DeleteParams, Preconditions};
use node_cri::{ContainerStatus, Error};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Shortest time that a container gets to end, also after its hook or the wait for its turn used up the grace period
/// (kubelet: `minimumGracePeriodInSeconds`).
const GRACE_MIN: Duration = Duration::from_secs(2);
/// Longest wait between two attempts to remove what a deleted pod left in the runtime.
const CLEAN_UP_RETRY_MAX: Duration = Duration::from_secs(60);

struct FailedStop {
    error: Error,
    /// The ID of the container, if its preStop hook has failed too.
    unfinished_hook: Option<String>,
}

impl Worker {
    /// Stops containers at the same time, except for sidecars, which are stopped after the app containers. Returns early
    /// if the pod is deleted or evicted, or its grace period is shortened meanwhile: the next sync stops the rest.
    pub(super) async fn stop(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        stopping: &[(&ContainerStatus, Duration)],
    ) -> Result<bool, Failure> {
        let longest = stopping.iter().map(|(_, grace)| *grace).max().unwrap_or_default();
        let mut needs_hook = |id: &String| self.stopping.insert(id.clone()) || self.unfinished_hooks.remove(id);
        let hooks: Vec<bool> = stopping.iter().map(|(one, _)| needs_hook(&one.id)).collect();
        let order = TerminationOrder::new(pod, stopping.iter().map(|(one, _)| one.name.as_str()));
        let mut changes = self.pod.clone();
        let runs_others = observed.running().any(|one| stopping.iter().all(|(other, _)| other.id != one.id));
        let stops = stopping
            .iter()
            .zip(hooks)
            .map(|((one, grace), runs_hook)| self.stop_one(pod, observed, one, *grace, runs_hook, &order));
        // An eviction interrupts this call only if it stops further containers, or has a shorter grace period.
        let evicted = async {
            let failure = self.shared.roster.termination(uid(pod)).await;
            if !runs_others && grace(pod, failure.grace_seconds) >= longest {
                std::future::pending::<()>().await;
            }
        };
        let results = tokio::select! {
            // If one fails, the hooks and grace periods of the others continue.
            results = futures::future::join_all(stops) => Some(results),
            () = outdated(&mut changes, longest, runs_others) => None,
            () = evicted => None,
            never = self.report_readiness(pod, observed) => match never {},
        };
        match results {
            Some(results) => {
                let failures: Vec<FailedStop> = results.into_iter().filter_map(Result::err).collect();
                self.unfinished_hooks.extend(failures.iter().filter_map(|failure| failure.unfinished_hook.clone()));
                if let Some(first) = failures.into_iter().next() {
                    return Err(first.error.into());
                }
            }
            // All containers are stopped together now, each with its hook.
            None if runs_others => {
                for (one, _) in stopping {
                    self.stopping.remove(&one.id);
                }
            }
            None => {}
        }
        Ok(true)
    }

    /// Stops the pod's running containers or, if there are none, its sandboxes. `special` shortens the pod's grace
    /// period.
    pub(super) async fn stop_pod(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        special: Option<i64>,
    ) -> Result<bool, Failure> {
        let period = grace(pod, special).min(grace(pod, None));
        let running: Vec<_> = observed.running().map(|one| (one, period)).collect();
        if !running.is_empty() {
            for (one, _) in running.iter().filter(|(one, _)| !self.stopping.contains(&one.id)) {
                let message = format!("Stopping container {}", one.name);
                self.shared.recorder.pod(pod, Some(&one.name), false, "Killing", message);
            }
            // If the agent restarts before it reports an eviction or a shutdown, exit code 0 must not count as success.
            let is_retried =
                pod.spec.iter().any(|spec| spec.containers.iter().any(|one| plan::policy(spec, one) == "OnFailure"));
            if is_retried && self.health.termination.is_some() && !self.context.has_succeeded {
                self.interrupted.add(observed.running());
            }
            let shared = Arc::clone(&self.shared);
            return enforce_stop(&shared, uid(pod), period, self.stop(pod, observed, &running)).await;
        }
        // Release local volumes before reporting the final phase, because the pod's successor can start then. `Shared::release` retries.
        if let Some(real) = &self.shared.options.real
            && let Err(error) = users::release(&real.root, uid(pod)).await
        {
            tracing::debug!(pod = pod.metadata.name, %error, "failed to release the local volumes of a pod");
        }
        // Earlier sandboxes were stopped when they were replaced.
        for (index, sandbox) in observed.sandboxes.iter().enumerate() {
            if index == 0 || sandbox.ready {
                self.shared.runtime.stop_pod_sandbox(&sandbox.id).await?;
            }
        }
        self.has_stopped_sandbox = true;
        Ok(true)
    }

    /// Runs the preStop hook, waits for the container's turn, and stops it within the rest of the grace period.
    async fn stop_one(
        &self,
        pod: &Pod,
        observed: &Observed,
        one: &ContainerStatus,
        grace: Duration,
        runs_hook: bool,
        order: &TerminationOrder,
    ) -> Result<(), FailedStop> {
        let began = tokio::time::Instant::now();
        let left = || grace.saturating_sub(began.elapsed());
        let container = find(pod, &one.name).filter(|_| runs_hook && self.shared.setup.is_some() && !grace.is_zero());
        let hook = container.and_then(|container| Some((container, container.lifecycle.as_ref()?.pre_stop.as_ref()?)));
        let mut unfinished_hook = None;
        if let Some((container, hook)) = hook
            && let Err(error) = self.run_hook(pod, &self.target(pod, observed, &one.id), container, hook, grace).await
        {
            tracing::debug!(pod = pod.metadata.name, container = one.name, error, "preStop hook failed");
            let message = "PreStopHook failed".to_owned();
            self.shared.recorder.pod(pod, Some(&one.name), true, "FailedPreStopHook", message);
            // A hook that has used up the grace period is not repeated.
            unfinished_hook = (!left().is_zero()).then(|| one.id.clone());
        }
        // A container whose turn does not come within the grace period is stopped anyway.
        let _ = tokio::time::timeout(left(), order.wait_for_turn(&one.name)).await;
        let stopped = self.shared.runtime.stop_container(&one.id, left().max(GRACE_MIN)).await;
        order.ended(&one.name);
        stopped.map_err(|error| FailedStop { error, unfinished_hook })
    }

    /// Runs the `postStart` hook. If it fails, the container is stopped and the error message is returned.
    pub(super) async fn post_start(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        container: &Container,
        id: &str,
    ) -> Result<Option<String>, Failure> {
        let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
        let Some(hook) = hook.filter(|_| self.shared.setup.is_some()) else { return Ok(None) };
        let target = self.target(pod, observed, id);
        let run = self.run_hook(pod, &target, container, hook, hooks::POST_START_MAX);
        let Err(error) = self.unless_ending(run).await? else { return Ok(None) };
        tracing::debug!(pod = pod.metadata.name, container = container.name, error, "postStart hook failed");
        let recorder = &self.shared.recorder;
        recorder.pod(pod, Some(&container.name), true, "FailedPostStartHook", "PostStartHook failed".to_owned());
        recorder.pod(pod, Some(&container.name), false, "Killing", "FailedPostStartHook".to_owned());
        let status = self.shared.runtime.container_status(id).await?;
        self.interrupted.add([&status]);
        self.stop(pod, observed, &[(&status, grace(pod, None))]).await?;
        Ok(Some(hooks::failure_message(pod, container, hook, &error)))
    }

    async fn run_hook(
        &self,
        pod: &Pod,
        target: &Target,
        container: &Container,
        hook: &LifecycleHandler,
        limit: Duration,
    ) -> Result<(), String> {
        if let Some(message) = hooks::run(target, container, hook, limit).await? {
            self.shared.recorder.pod(pod, None, true, "LifecycleHTTPFallback", message);
        }
        Ok(())
    }

    fn target(&self, pod: &Pod, observed: &Observed, id: &str) -> Target {
        Target {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            container_id: id.to_owned(),
            pod_ip: probes::address(pod, observed, &self.shared.options.node_ip.to_string()),
            runtime: Arc::clone(&self.shared.runtime),
        }
    }

    /// True if the restore of a backup has undone the deletion of the pod. The watch shows that only after its next list.
    pub(super) async fn is_restored(&self, pod: &Pod) -> Result<bool, Failure> {
        if is_static(pod) {
            return Ok(false);
        }
        let (pods, name) = (self.pods(pod), pod.metadata.name.as_deref().unwrap_or_default());
        let request = tokio::time::timeout(API_MAX, pods.get_opt(name));
        let live = self.removed.run_until_cancelled(request).await.ok_or(Failure::Interrupted)???;
        let live = live.and_then(Decoded::into_complete);
        Ok(live.is_some_and(|live| live.metadata.uid == pod.metadata.uid && live.metadata.deletion_timestamp.is_none()))
    }

    /// Removes the sandboxes and folders of a stopped pod, and deletes the pod from the API server.
    pub(super) async fn finish(&mut self, pod: &Pod, observed: &Observed) -> Result<Outcome, Failure> {
        // A sandbox that ended by itself still has its network devices, which the next pod may get.
        if !self.has_stopped_sandbox {
            self.stop_pod(pod, observed, None).await?;
        }
        remove_stopped(&self.shared, uid(pod), observed).await?;
        // A finalizer can keep the pod in the roster.
        self.shared.roster.set_has_leftovers(uid(pod), false);
        self.remove_folders(pod).await;
        if is_static(pod) {
            return Ok(Outcome::Gone);
        }
        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let parameters = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(preconditions),
            ..DeleteParams::default()
        };
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        match self.pods(pod).delete(name, &parameters).await {
            Ok(_) => Ok(Outcome::Gone),
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(Outcome::Gone),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes everything of a pod that was deleted by force. Retries until the runtime has done it or the agent stops;
    /// in that case the next start of the agent removes the rest.
    pub(super) async fn clean_up(&mut self, pod: &Pod, token: &CancellationToken) {
        // The removal can take long, and probes would reach the next pod with this address.
        self.probes = Probes::default();
        let mut wait = RETRY;
        while let Err(error) = remove_from_runtime(&self.shared, uid(pod)).await {
            let name = pod.metadata.name.as_deref();
            tracing::warn!(pod = name, %error, "failed to remove the containers of a deleted pod; retrying in {wait:?}");
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(wait) => wait = (wait * 2).min(CLEAN_UP_RETRY_MAX),
            }
        }
        self.remove_folders(pod).await;
    }

    /// Removes a container that is not running, its log and its termination message.
    pub(super) async fn remove_container(&self, pod: &Pod, one: &ContainerStatus) -> Result<(), Failure> {
        // A container without a sandbox is known only from the status. A forged ID there would remove the container of another pod.
        if !one.sandbox_id.is_empty() {
            self.shared.runtime.remove_container(&one.id).await?;
        }
        if let Some(setup) = &self.shared.setup
            && let Err(error) = setup.remove_container(pod, &one.name, one.attempt).await
        {
            tracing::warn!(pod = pod.metadata.name, %error, "failed to remove the log of a container");
        }
        Ok(())
    }

    /// Removes the pod's volumes and logs. Its containers must be gone.
    async fn remove_folders(&self, pod: &Pod) {
        let Some(setup) = &self.shared.setup else { return };
        if let Err(error) = setup.remove(pod).await {
            tracing::warn!(pod = pod.metadata.name, %error, "failed to remove the pod's folders");
        }
    }
}

/// Stops and removes all containers and sandboxes of a pod, and releases its resources.
async fn remove_from_runtime(shared: &Shared, uid: &str) -> Result<(), Failure> {
    let runtime = shared.runtime.as_ref();
    let observed = shared.stop_deleted_containers(uid).await?;
    for sandbox in &observed.sandboxes {
        runtime.stop_pod_sandbox(&sandbox.id).await?;
    }
    remove_stopped(shared, uid, &observed).await
}

/// Removes the sandboxes of a stopped pod, and releases its resources. Both run concurrently, because the removal can take minutes, and
/// can need the space of the volumes.
async fn remove_stopped(shared: &Shared, uid: &str, observed: &Observed) -> Result<(), Failure> {
    let removal = async {
        let mut removed: Result<(), Error> = Ok(());
        for sandbox in &observed.sandboxes {
            removed = removed.and(shared.runtime.remove_pod_sandbox(&sandbox.id).await);
        }
        removed
    };
    let (removed, released) = tokio::join!(removal, shared.release(uid));
    released?;
    Ok(removed?)
}

/// Waits until containers have to be stopped in another way: the pod is deleted while others still run, its grace period is
/// shorter than `longest`, it is gone from the API server, or the agent stops.
async fn outdated(changes: &mut watch::Receiver<Arc<Pod>>, longest: Duration, runs_others: bool) {
    while changes.changed().await.is_ok() {
        let pod = changes.borrow_and_update();
        if pod.metadata.deletion_timestamp.is_some() && (runs_others || grace(&pod, None) < longest) {
            return;
        }
    }
}
