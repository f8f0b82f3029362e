//! Carries out the decision about a pod. The cache changes before the next cycle; the requests follow in the background.

use super::Scheduler;
use crate::bind;
use crate::decide::Decision;
use crate::framework::points::Waiting;
use crate::framework::{ClusterEvent, ExtensionPoint, Failure, PluginRejection, Profile, Remedy, Step, Unschedulable};
use crate::metrics::metrics;
use crate::plugins::default_preemption::Candidate;
use crate::pod_info::PodInfo;
use api_client::events::Level;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

pub(super) struct Attempt {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) profile: Profile,
    pub(super) pod: Arc<PodInfo>,
    /// Number of this attempt for the pod, from 1 on.
    pub(super) number: u32,
    /// Number of nodes in the snapshot.
    pub(super) nodes: usize,
    pub(super) since: Instant,
}

/// The part of a decision that needs requests.
pub(super) enum Work {
    Bind(String, Vec<Waiting>),
    Reject(Unschedulable),
    /// Preempt, and withdraw the nominations of these pods.
    Preempt(Unschedulable, Candidate, Vec<Arc<PodInfo>>),
    Repair(Unschedulable, Step<'static>),
    Fail(Failure),
}

impl Attempt {
    /// Records the decision in the cache.
    pub(super) fn begin(&self, decision: Decision) -> Work {
        let (outcome, candidate) = match decision {
            Decision::Node(node) => return self.reserve(node),
            Decision::Unschedulable(outcome, Remedy::None) => return Work::Reject(outcome),
            Decision::Unschedulable(outcome, Remedy::Repair(step)) => return Work::Repair(outcome, step),
            Decision::Unschedulable(outcome, Remedy::ClearNomination) => (outcome, None),
            Decision::Unschedulable(outcome, Remedy::Preempt(candidates)) => (outcome, Candidate::best(candidates)),
        };
        let mut state = self.scheduler.state.lock();
        // The pod may have been deleted or bound during the cycle.
        let candidate = candidate.filter(|_| state.queue.is_in_flight(self.pod.uid()));
        state.nominate(&self.pod, candidate.as_ref().map(|candidate| candidate.node.as_str()));
        let Some(candidate) = candidate else { return Work::Reject(outcome) };
        let mut displaced = state.cache.nominated_for(&candidate.node);
        displaced.retain(|other| other.priority() < self.pod.priority());
        for other in &displaced {
            state.nominate(other, None);
            state.queue.retry(other.uid(), Instant::now());
        }
        Work::Preempt(outcome, candidate, displaced)
    }

    /// Frees the nominated node after a failed cycle. A lasting error, such as a broken extender, would otherwise block the node.
    pub(super) fn abort(&self, failure: Failure) -> Work {
        self.scheduler.state.lock().nominate(&self.pod, None);
        Work::Fail(failure)
    }

    /// Sends the requests. The pod stays in flight until they have ended, so it does not preempt twice at a time.
    pub(super) async fn finish(self, work: Work, slot: OwnedSemaphorePermit) {
        // A permission can take minutes, and the writes of ResourceClaims have their own limit: other pods are bound in the meantime.
        let has_claims = self.pod.spec().resource_claims.as_ref().is_some_and(|claims| !claims.is_empty());
        let may_take_long = matches!(&work, Work::Bind(_, waiting) if has_claims || !waiting.is_empty());
        let _slot = (!may_take_long).then_some(slot);
        let outcome = match work {
            Work::Bind(node, waiting) => return self.bind(&node, waiting).await,
            Work::Reject(outcome) => Ok(outcome),
            // Rare steps are boxed, here and below. Their futures are large, and this one is moved several times for each binding.
            Work::Preempt(outcome, candidate, displaced) => {
                Box::pin(self.preempt(&candidate, &displaced)).await.map(|()| outcome)
            }
            Work::Repair(outcome, step) => step.await.map(|()| outcome),
            Work::Fail(failure) => Err(failure),
        };
        match outcome {
            Ok(outcome) => self.reject(outcome).await,
            Err(failure) => self.fail(failure).await,
        }
    }

    /// Assumes the pod on the node, reserves resources and asks for permission.
    fn reserve(&self, node: String) -> Work {
        {
            let mut state = self.scheduler.state.lock();
            if !state.queue.is_in_flight(self.pod.uid()) {
                return Work::Fail(Failure::new("the pod no longer waits for a node"));
            }
            state.nominate(&self.pod, None);
            state.cache.assume(Arc::clone(&self.pod), &node);
        }
        if let Err(rejection) = self.profile.reserve(&self.pod, &node) {
            self.scheduler.state.lock().cache.forget(self.pod.uid());
            return Work::Reject(self.rejected_on_node(&rejection));
        }
        match self.profile.permit(&self.pod, &node) {
            Ok(waiting) => Work::Bind(node, waiting),
            Err(rejection) => {
                self.unreserve(&node);
                Work::Reject(self.rejected_on_node(&rejection))
            }
        }
    }

    /// Reverts the decision, and retries pods that may fit now.
    fn unreserve(&self, node: &str) {
        self.profile.unreserve(&self.pod, node);
        self.scheduler.change(|state| {
            state.cache.forget(self.pod.uid());
            state.handle_event(&ClusterEvent::PodGone(Arc::clone(&self.pod)));
        });
    }

    async fn bind(&self, node: &str, waiting: Vec<Waiting>) {
        let pod = &self.pod;
        self.scheduler.state.lock().queue.stop_keeping_events(pod.uid());
        if !waiting.is_empty()
            && let Err(failure) = Box::pin(self.wait(waiting)).await
        {
            self.unreserve(node);
            return self.fail(failure).await;
        }
        if let Err(failure) = self.profile.bind(pod, node).await {
            self.unreserve(node);
            return self.fail(failure).await;
        }
        metrics().attempt(self.profile.name, "scheduled", self.since);
        metrics().pod_attempts.observe(f64::from(self.number));
        self.scheduler.state.lock().queue.remove(pod.uid());
        let message = ["Successfully assigned ", pod.namespace(), "/", pod.name(), " to ", node].concat();
        self.record(pod, Level::Normal, "Scheduled", "Binding", message);
    }

    /// Waits for at least one permission, unless another pod preempts this one.
    async fn wait(&self, waiting: Vec<Waiting>) -> Result<(), Failure> {
        let preempted = Failure::new("preempted by DefaultPreemption").at(ExtensionPoint::PreBind, waiting[0].plugin);
        let (sender, cancelled) = oneshot::channel();
        self.scheduler.state.lock().waits.insert(self.pod.uid().to_owned(), sender);
        let outcome = tokio::select! {
            outcome = self.profile.permitted(waiting) => outcome,
            _ = cancelled => return Err(preempted),
        };
        // The wait may have been cancelled just as it ended.
        let is_cancelled = self.scheduler.state.lock().waits.remove(self.pod.uid()).is_none();
        if is_cancelled { Err(preempted) } else { outcome }
    }

    async fn preempt(&self, candidate: &Candidate, displaced: &[Arc<PodInfo>]) -> Result<(), Failure> {
        let client = &self.scheduler.client;
        metrics().preemption_victims.observe(candidate.victims.len() as f64);
        for other in displaced {
            if let Err(error) = bind::clear_nomination(client, other).await {
                tracing::warn!(pod = other.name(), %error, "failed to remove the nominated node");
            }
        }
        for victim in candidate.victims.iter().filter(|victim| !victim.is_terminating()) {
            let mut message = format!("Preempted by pod {} on node {}", self.pod.uid(), candidate.node);
            let was_assumed = victim.node_name().is_empty();
            if was_assumed && self.scheduler.state.lock().cache.node_of(victim.uid()) != Some(candidate.node.as_str()) {
                // Its binding has failed, or another preemption has cancelled it.
                continue;
            }
            if was_assumed && self.scheduler.state.lock().cancel_wait(victim.uid()) {
                message += " (in kube-scheduler memory).";
            } else if let Err(error) = bind::preempt(client, victim, self.profile.name).await {
                // The nomination stays. Otherwise new pods would replace the first victims, and be preempted again and again.
                return Err(Failure::new(format!("failed to preempt pod {}: {error}", victim.uid())));
            }
            self.record(victim, Level::Normal, "Preempted", "Preempting", message);
        }
        Ok(())
    }

    async fn reject(&self, outcome: Unschedulable) {
        metrics().attempt(self.profile.name, "unschedulable", self.since);
        Box::pin(self.requeue(&self.pod, "Unschedulable", outcome.message(), outcome.plugins)).await;
    }

    async fn fail(&self, failure: Failure) {
        metrics().attempt(self.profile.name, "error", self.since);
        // The condition is written only if the resourceVersion matches, and the pod may have changed during a long wait.
        let newest = self.scheduler.state.lock().queue.newest(self.pod.uid()).cloned();
        // The watch removes a deleted or bound pod from the queue. A 404 proves nothing, because a webhook can return it too.
        let Some(pod) = newest else { return };
        tracing::warn!(pod = pod.name(), error = failure.message, "failed to schedule a pod; retrying");
        Box::pin(self.requeue(&pod, "SchedulerError", failure.message, BTreeSet::new())).await;
    }

    /// Writes the status before the pod returns to the queue, so that the write cannot overtake the next attempt.
    async fn requeue(&self, pod: &PodInfo, reason: &str, message: String, rejected_by: BTreeSet<&'static str>) {
        let scheduler = &self.scheduler;
        let nominated = scheduler.state.lock().cache.nomination(pod.uid()).map(str::to_owned);
        if let Err(error) = bind::mark(&scheduler.client, pod, reason, &message, nominated.as_deref()).await {
            tracing::debug!(pod = pod.name(), %error, "failed to set the condition PodScheduled");
        }
        self.record(pod, Level::Warning, "FailedScheduling", "Scheduling", message);
        scheduler.change(|state| state.queue.reject(pod.uid(), rejected_by, Instant::now()));
    }

    fn record(&self, pod: &PodInfo, level: Level, reason: &str, action: &'static str, message: String) {
        self.scheduler.recorder.named(self.profile.name).action(pod.pod.as_ref(), level, reason, action, message);
    }

    /// Result for a pod whose selected node was rejected by a plugin later in the cycle.
    fn rejected_on_node(&self, rejection: &PluginRejection) -> Unschedulable {
        let mut outcome = Unschedulable { nodes: self.nodes, ..Unschedulable::default() };
        outcome.count(rejection, 1);
        outcome
    }
}
