//! The worker of one pod. In a loop it reads the state of the pod, plans, acts, reports the status and waits for a
//! change.

mod environments;
mod hardware;
mod image_volumes;
mod images;
pub(crate) mod interrupted;
mod isolation;
mod last_resize;
mod pace;
mod readiness;
mod reporting;
mod resizing;
mod runtime_features;
mod sandbox;
mod shared;
mod starting;
mod stopping;
mod storage_limits;
#[cfg(test)]
mod tests;
mod user_namespace;
mod volumes;
mod written;

pub use shared::Shared;

use super::backoff::Backoff;
use super::observed::{Observed, uid};
use super::plan::{self, Action, Health, Plan};
use super::resources::Size;
use super::status;
use super::stored;
use super::unsupported::Rejection;
use crate::container_setup::storage;
use crate::pods::decoded::Decoded;
use crate::probes::Probes;
use interrupted::Interrupted;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use last_resize::LastResize;
use node_cri::{ContainerState, Error};
use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use tokio_util::sync::CancellationToken;

/// Time before a failed runtime call or status write is retried.
const RETRY: Duration = Duration::from_secs(2);
/// Time before another attempt to start a container that lacks its image or something else (kubelet: `backOffPeriod`).
const RETRY_WAITING: Duration = Duration::from_secs(10);
/// Grace period of pods that specify none, as in Kubernetes.
const GRACE_SECONDS: i64 = 30;
/// Longest grace period, about 30 years. The API allows periods whose end is beyond the range of the clock.
const GRACE_MAX: Duration = Duration::from_secs(1_000_000_000);
/// Maximum number of concurrent stops of sandboxes that are no longer ready. Further pods wait. A new agent stops those of all pods
/// that have ended, which can be thousands, and each stop runs the CNI plugins.
const LATE_STOPS_MAX: usize = 8;
/// Timeout of the first attempt to stop a dead sandbox. If it fails, a second attempt follows the removal of the volumes.
const FIRST_STOP_TIME_MAX: Duration = Duration::from_secs(10);

static LATE_STOPS: Semaphore = Semaphore::const_new(LATE_STOPS_MAX);

/// One pod's worker.
pub struct Worker {
    shared: Arc<Shared>,
    pod: watch::Receiver<Arc<Pod>>,
    wake: Arc<Notify>,
    removed: CancellationToken,
    began_at: Timestamp,
    backoff: Backoff,
    health: Health,
    context: status::Context,
    written: written::Written,
    pace: pace::Pace,
    probes: Probes,
    volumes: storage::State,
    /// True if the pod has ended and its volumes are removed.
    has_removed_volumes: bool,
    /// True if this worker has stopped the pod's last sandbox. The runtime does not show if an earlier agent has.
    has_stopped_sandbox: bool,
    /// Last error of the volumes, so that it is not reported again at every sync, and the time of its first occurrence.
    volume_error: Option<(String, Instant)>,
    /// Time of the first of consecutive errors of the volumes, whose messages can differ.
    volumes_failing_since: Option<Instant>,
    pulls: images::Pulls,
    /// The last time at which the runtime failed to create a container, by its name.
    failed_creations: HashMap<String, Instant>,
    environments: environments::LastEnvironments,
    /// IDs of containers that this worker stops or has stopped, until they are removed.
    stopping: BTreeSet<String>,
    /// Those of them whose preStop hook and stop have both failed, as while the runtime restarts. The next attempt repeats the hook.
    unfinished_hooks: BTreeSet<String>,
    interrupted: Interrupted,
    /// Containers that were in back-off at the last sync.
    backing_off: BTreeSet<String>,
    is_failure_recorded: bool,
    /// The limits that this worker has last given to the pod's cgroup.
    cgroup_size: Option<Size>,
    /// True if a later change of these limits has failed, and may be partly applied.
    is_cgroup_uncertain: bool,
    /// `None` on simulated nodes.
    last_resize: Option<LastResize>,
    /// True if a real node had admitted the pod before this worker began.
    may_be_restored: bool,
}

impl Worker {
    /// Creates the worker of the pod in `pod`. `rejection` is set if admission rejected the pod. `wake` is notified when
    /// the runtime reports a change of the pod, and `removed` is cancelled when the pod is gone from the API server.
    pub fn new(
        shared: Arc<Shared>,
        pod: watch::Receiver<Arc<Pod>>,
        rejection: Option<Rejection>,
        wake: Arc<Notify>,
        removed: CancellationToken,
    ) -> Self {
        let context = status::Context {
            host_ips: shared.options.node_ips(),
            runtime: shared.runtime_name.clone(),
            ..status::Context::default()
        };
        let last_resize = shared.options.real.as_ref().map(|real| LastResize::load(&real.root, &pod.borrow()));
        let interrupted = Interrupted::load(shared.options.real.as_ref().map(|real| &*real.root), &pod.borrow());
        let may_be_restored = shared.setup.is_some() && stored::statuses(&pod.borrow()).next().is_some();
        let probes = Probes::new(shared.options.node_ip.to_string());
        Self {
            shared,
            pod,
            wake,
            removed,
            began_at: Timestamp::now(),
            backoff: Backoff::default(),
            health: Health { rejection, ..Health::default() },
            probes,
            context,
            written: written::Written::default(),
            pace: pace::Pace::default(),
            volumes: storage::State::default(),
            has_removed_volumes: false,
            has_stopped_sandbox: false,
            volume_error: None,
            volumes_failing_since: None,
            pulls: images::Pulls::default(),
            failed_creations: HashMap::new(),
            environments: environments::LastEnvironments::default(),
            stopping: BTreeSet::new(),
            unfinished_hooks: BTreeSet::new(),
            interrupted,
            backing_off: BTreeSet::new(),
            is_failure_recorded: false,
            cgroup_size: None,
            is_cgroup_uncertain: false,
            last_resize,
            may_be_restored,
        }
    }

    /// Runs until the pod is gone or the agent stops. A stopping agent leaves the pod running.
    pub async fn run(mut self, token: CancellationToken) {
        let (shared, pod_uid) = (Arc::clone(&self.shared), uid(&self.pod.borrow()).to_owned());
        loop {
            let limits = async {
                // Boxed, so that a pod without limits does not keep the memory of a measurement.
                Box::pin(storage_limits::enforce(&shared, &pod_uid)).await;
                std::future::pending::<Infallible>().await
            };
            tokio::select! {
                end = self.keep_syncing(&token) => if end == End::Final { return },
                never = limits => match never {},
            }
            shared.roster.set_active(&pod_uid);
            let new = Self::new(self.shared, self.pod, self.health.rejection, self.wake, self.removed);
            // The delays stay, because clients can revert the phase again and again.
            self = Self { backoff: self.backoff, pace: self.pace, pulls: self.pulls, ..new };
        }
    }

    async fn keep_syncing(&mut self, token: &CancellationToken) -> End {
        let mut previous: Option<Arc<Pod>> = None;
        while !token.is_cancelled() {
            let woken = Arc::clone(&self.wake);
            let woken = woken.notified();
            let pod = self.next_pod();
            let pod = self.written.apply(pod);
            if let Some(old) = previous.replace(Arc::clone(&pod)) {
                if plan::is_terminal(&old) && !plan::is_terminal(&pod) && pod.metadata.deletion_timestamp.is_none() {
                    return End::Revived;
                }
                self.backoff.reset_changed(&old, &pod);
                self.pulls.forget_replaced(&pod);
            }
            // Boxed, so that a waiting worker does not keep the memory of a whole sync.
            let outcome = Box::pin(self.step(&pod)).await;
            if self.removed.is_cancelled() {
                Box::pin(self.clean_up(&pod, token)).await;
                break;
            }
            let wait = match outcome {
                Ok(Outcome::Gone) => {
                    self.shared.roster.set_ended(uid(&pod));
                    break;
                }
                Ok(Outcome::Again) => continue,
                Ok(Outcome::Wait(wait)) => wait,
                Err(error) => {
                    tracing::debug!(pod = pod.metadata.name, %error, "failed to sync the pod; retrying");
                    Some(RETRY)
                }
            };
            let later = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            let changed = async {
                if let Some(delay) = self.pace.delay() {
                    tokio::time::sleep(delay).await;
                }
                self.pod.changed().await
            };
            tokio::select! {
                biased;
                () = token.cancelled() => break,
                () = self.removed.cancelled() => {
                    Box::pin(self.clean_up(&pod, token)).await;
                    break;
                }
                () = woken => {}
                () = later => {}
                changed = changed => if changed.is_err() { break },
            }
        }
        End::Final
    }

    /// Returns the newest version of the pod with its allocated resources, and takes over the node's decisions about it.
    fn next_pod(&mut self) -> Arc<Pod> {
        let pod = self.pod.borrow_and_update().clone();
        let Some(entry) = self.shared.roster.get(uid(&pod)) else { return pod };
        if let Some((reason, message)) = &entry.pending
            && self.context.resize_pending.as_ref().is_none_or(|before| before.0 != *reason)
        {
            let message = format!("Pod resize {reason}: {message}");
            self.shared.recorder.pod(&pod, None, true, &format!("Resize{reason}"), message);
        }
        (self.context.resize_pending, self.health.termination) = (entry.pending, entry.termination);
        entry.pod
    }

    async fn step(&mut self, pod: &Arc<Pod>) -> Result<Outcome, Failure> {
        let mut observed = Observed::read(self.shared.runtime.as_ref(), uid(pod)).await?;
        self.record_addresses(pod, &observed);
        self.shared.roster.set_running(uid(pod), !observed.is_stopped());
        if !plan::is_terminal(pod) {
            observed.reset_interrupted_starts(pod, self.began_at);
        }
        self.read_termination_messages(pod, &mut observed).await;
        // Under disk pressure or in a full namespace, the agent itself removes all containers of a pod that has ended.
        let has_ended = plan::is_terminal(pod) || self.health.termination.is_some();
        let is_cleared = has_ended && observed.containers.is_empty();
        // Simulated containers are lost at each restart of the agent.
        if self.shared.setup.is_some() && !is_cleared {
            stored::add_lost(pod, &mut observed);
        }
        if self.shared.setup.is_some() {
            let (health, unready) = (&mut self.health, &mut self.context.unready);
            let (runtime, recorder) = (&self.shared.runtime, &self.shared.recorder);
            self.probes.apply(pod, &observed, runtime, recorder, &self.wake, health, unready);
        }
        if let Some(sandbox) = observed.sandbox().filter(|sandbox| !sandbox.ips.is_empty()) {
            self.context.ips.clone_from(&sandbox.ips);
        }
        self.resize(pod, &observed).await;
        let now = Timestamp::now();
        self.health.replaced = self.interrupted.names(&observed);
        plan::restart_rules::set_round(pod, &mut observed, &self.health, now);
        let plan = plan::plan(pod, &observed, &self.backoff, &self.health, now);
        if self.health.termination.is_none() {
            self.context.has_succeeded = plan.failure.is_none()
                && pod.spec.as_ref().is_some_and(|spec| plan::has_succeeded(spec, &observed, &self.health));
        }
        let is_running = |name: &str| observed.newest(name).is_some_and(|one| one.state == ContainerState::Running);
        let started = plan.started_names();
        // Until its replacement exists, the status must not take the end of a container for the end of the pod.
        let unreplaced = plan::unreplaced(pod, &observed, &self.health);
        self.health
            .replaced
            .retain(|name| is_running(name) || started.contains(name.as_str()) || unreplaced.contains(name));
        self.interrupted.retain(&self.health.replaced);
        // The reason why a container could not start is reported as long as its start is attempted. During a back-off,
        // the status has its own reason.
        self.context.waiting.retain(|name, _| started.contains(name.as_str()));
        self.record_failure(pod, &plan);
        if !self.admit(pod, &observed, &plan, now).await? {
            return Ok(Outcome::Again);
        }
        let mut acted = false;
        let mut report_error = None;
        let creates = |action: &Action| matches!(action, Action::CreateSandbox(_) | Action::Start { .. });
        if plan.actions.iter().any(creates) && self.shared.setup.is_some() {
            // A start can take long, since images are pulled and volumes created: report the status before it. Simulated
            // containers are reported only once they run. If the report fails, it is repeated after the start, since
            // containers are also restarted without the API server.
            if let Err(error) = self.report(pod, &observed, &plan, now).await {
                tracing::debug!(pod = pod.metadata.name, %error, "failed to report the pod's status before a start");
                report_error = Some(error.message());
            }
        }
        // A pod that an earlier run of the agent has started needs new tokens and ConfigMaps, too.
        let keeps_running = plan.actions.is_empty() && observed.sandbox().is_some();
        // An update can wait for the API server or for a CSI driver, which must not delay the end of the pod.
        let is_ending = self.health.termination.is_some()
            || plan.actions.iter().any(|action| matches!(action, Action::StopPod | Action::Finish));
        let needs_volumes = !is_ending && (plan.actions.iter().any(creates) || self.volumes.is_made() || keeps_running);
        let again = plan.recheck_seconds.map(|seconds| Duration::from_secs(u64::try_from(seconds).unwrap_or(0) + 1));
        if needs_volumes && !self.ensure_volumes(pod, &observed, &plan, now).await? {
            return Ok(Outcome::Wait(again.into_iter().chain([self.volume_backoff()]).min()));
        }
        // `report` above has normally stored the addresses already, so this check rarely delays a start.
        let may_start = started.is_empty() || self.check_stored_addresses(pod, &observed, report_error.as_deref());
        if may_start && !started.is_empty() && !self.wait_for_isolation(pod, &observed).await? {
            // The relabelled pod starts the next sync at once. `Again` would spin if the channel of the pod is closed.
            return Ok(Outcome::Wait(Some(RETRY)));
        }
        for action in &plan.actions {
            if !may_start && matches!(action, Action::Start { .. }) {
                continue;
            }
            if *action == Action::Finish {
                let finished = async {
                    if self.is_restored(pod).await? {
                        return Ok(Outcome::Wait(Some(RETRY)));
                    }
                    // Report the final status once, while the containers still exist: a finalizer may keep the pod for long.
                    self.report_end(pod, &observed, &plan, now).await?;
                    self.finish(pod, &observed).await
                };
                let finished = finished.await;
                if finished.is_err() {
                    // The store or the runtime may need the disk space of this pod.
                    self.free_if_ended(pod, &observed).await?;
                }
                return finished;
            }
            // The volumes and the actions before this one can have taken long.
            if (creates(action) || matches!(action, Action::Remove(_))) && self.is_ending(pod) {
                return Ok(Outcome::Again);
            }
            // A start can fail without waiting for anything, and a pod can have thousands of containers.
            tokio::task::coop::consume_budget().await;
            // A deleted pod does not fail, but an eviction shortens its grace period.
            let of_failure = self.health.termination.as_ref().or(plan.failure.as_ref()).and_then(|it| it.grace_seconds);
            match self.act(pod, &observed, action, of_failure).await {
                // An old container that cannot be removed must not keep the status from changing.
                Err(error @ (Failure::Runtime(_) | Failure::Files(_)))
                    if matches!(action, Action::Remove(_)) && !acted =>
                {
                    self.report(pod, &observed, &plan, now).await?;
                    return Err(error);
                }
                outcome => acted |= outcome?,
            }
        }
        if acted {
            return Ok(Outcome::Again);
        }
        let reported = self.report(pod, &observed, &plan, now).await;
        // An eviction frees memory and disk space also while the API server does not respond.
        let has_volumes_left = self.free_if_ended(pod, &observed).await?;
        reported?;
        let is_waiting = !self.context.waiting.is_empty() || self.context.resize_in_progress.is_some();
        // `report` ignores a conflict, so the addresses can be missing although it has succeeded.
        let retry = (is_waiting || !may_start || has_volumes_left).then_some(RETRY_WAITING);
        let refresh = self.shared.setup.as_ref().and_then(|_| self.volumes.refresh_in(pod));
        let refresh = refresh.filter(|_| self.volumes.is_made()).map(|wait| wait.max(self.volume_backoff()));
        Ok(Outcome::Wait(retry.into_iter().chain(again).chain(refresh).min()))
    }

    /// Releases the volumes and resources of a stopped pod that has a final phase or is evicted. Returns true if the folder of its
    /// volumes is left and needs a retry. The pod counts as ended anyway, so that the next eviction does not wait for it.
    async fn free_if_ended(&mut self, pod: &Pod, observed: &Observed) -> Result<bool, Failure> {
        let has_ended = (plan::is_terminal(pod) || self.health.termination.is_some()) && observed.is_stopped();
        if has_ended {
            // The stop and the removal of volumes can both hang, and neither may block the other. Only the second stop reports errors.
            let _ = tokio::time::timeout(FIRST_STOP_TIME_MAX, self.stop_dead_sandbox(pod, observed)).await;
            self.remove_volumes(pod, observed).await?;
            self.shared.roster.set_ended(uid(pod));
            self.stop_dead_sandbox(pod, observed).await?;
        }
        Ok(has_ended && self.shared.setup.is_some() && !self.has_removed_volumes)
    }

    /// Stops a sandbox that has ended by itself, as in a reboot. Until then it keeps its address, host ports and network devices.
    async fn stop_dead_sandbox(&mut self, pod: &Pod, observed: &Observed) -> Result<(), Failure> {
        if !self.has_stopped_sandbox {
            let _slot = self.unless_ending(LATE_STOPS.acquire()).await?;
            self.stop_pod(pod, observed, None).await?;
        }
        Ok(())
    }

    /// True if the pod is deleted or evicted, even if that happened during the current sync.
    fn is_ending(&self, pod: &Pod) -> bool {
        self.removed.is_cancelled() || self.shared.roster.is_ending(uid(pod))
    }

    /// Runs work that can take long, such as an image pull or a hook. Fails when the pod is deleted or evicted meanwhile, so
    /// that its containers are stopped without waiting for the work, and when the agent stops.
    async fn unless_ending<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        let mut changes = self.pod.clone();
        let pod_uid = uid(&self.pod.borrow()).to_owned();
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = self.removed.cancelled() => Err(Failure::Interrupted),
            _ = self.shared.roster.termination(&pod_uid) => Err(Failure::Interrupted),
            _ = changes.wait_for(|pod| pod.metadata.deletion_timestamp.is_some()) => Err(Failure::Interrupted),
        }
    }

    /// Carries out one action. Returns true if it changed something.
    async fn act(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        action: &Action,
        grace_of_failure: Option<i64>,
    ) -> Result<bool, Failure> {
        match action {
            Action::CreateSandbox(attempt) => {
                self.replace_sandbox(pod, observed, *attempt).await?;
                Ok(true)
            }
            Action::Start { name, attempt, after } => self.start(pod, observed, name, *attempt, *after).await,
            Action::Stop { id, message, grace_seconds } => {
                let Some(one) = observed.containers.iter().find(|one| one.id == *id) else { return Ok(false) };
                if !self.stopping.contains(id) {
                    self.shared.recorder.pod(pod, Some(&one.name), false, "Killing", message.clone());
                    self.interrupted.add([one]);
                }
                self.stop(pod, observed, &[(one, grace(pod, *grace_seconds))]).await
            }
            Action::StopContainers => {
                self.interrupted.add(observed.running().filter(|one| !self.stopping.contains(&one.id)));
                self.stop_pod(pod, observed, None).await
            }
            Action::StopPod => self.stop_pod(pod, observed, grace_of_failure).await,
            Action::Remove(id) => {
                if let Some(one) = observed.containers.iter().find(|one| one.id == *id) {
                    // Millions of files take long, which must not delay the stop of the other containers.
                    self.unless_ending(self.remove_container(pod, one)).await??;
                }
                self.stopping.remove(id);
                self.unfinished_hooks.remove(id);
                Ok(false)
            }
            Action::Finish => Ok(false),
        }
    }

    /// Records an event when the pod as a whole fails, but only once.
    fn record_failure(&mut self, pod: &Pod, plan: &Plan) {
        let is_known = pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Failed");
        // The plan of a deleted pod has no failure, but an eviction still shortens its grace period.
        let failure = plan.failure.as_ref().or(self.health.termination.as_ref());
        let Some(failure) = failure.filter(|_| !is_known && !self.is_failure_recorded) else { return };
        let is_warning = failure.reason != plan::DEADLINE_EXCEEDED;
        self.shared.recorder.pod(pod, None, is_warning, &failure.reason, failure.event.clone());
        self.is_failure_recorded = true;
    }

    fn pods(&self, pod: &Pod) -> Api<Decoded> {
        Api::namespaced(self.shared.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default())
    }
}

/// The reason why a worker has stopped syncing.
#[derive(PartialEq)]
enum End {
    /// The pod is gone, or the agent stops.
    Final,
    /// A restore or a client has undone the pod's final phase. The pod needs a new worker, which sets up its limits again.
    Revived,
}

enum Outcome {
    /// Something changed: sync again at once.
    Again,
    /// Nothing to do for now.
    Wait(Option<Duration>),
    /// The pod no longer exists.
    Gone,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("container runtime: {0}")]
    Runtime(#[from] Error),
    #[error("API server: {0}")]
    Api(#[from] kube::Error),
    #[error("the API server does not respond")]
    Timeout(#[from] Elapsed),
    #[error("the pod was deleted or evicted, or the agent stops")]
    Interrupted,
    #[error("{0}")]
    Sandbox(String),
    #[error("{0}")]
    Files(#[from] std::io::Error),
}

impl Failure {
    /// The message for events, without a prefix for errors of the runtime.
    fn message(&self) -> String {
        match self {
            Self::Runtime(error) => error.to_string(),
            Self::Api(kube::Error::Api(status)) => format!("API server: {}", status.message),
            other => other.to_string(),
        }
    }
}

/// The grace period of the pod's containers. `special` overrides the pod's own settings.
pub(crate) fn grace(pod: &Pod, special: Option<i64>) -> Duration {
    let of_deletion = pod.metadata.deletion_grace_period_seconds;
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    Duration::from_secs(u64::try_from(special.or(of_deletion).or(own).unwrap_or(GRACE_SECONDS)).unwrap_or(0))
        .min(GRACE_MAX)
}
