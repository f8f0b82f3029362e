//! Gang scheduling: no pod of a PodGroup is bound until `minCount` of its pods can be placed.
//!
//! When the queue returns a member, a *trial* reserves nodes for all waiting members, with no other pod in between. If enough fit
//! they are bound; otherwise every reservation is reverted before the next cycle. A waiting gang therefore holds nothing, and gangs
//! cannot block each other. Members do not preempt in a trial, since their victims might be deleted for a gang that does not fit.

mod condition;
mod members;

use super::attempt::{Attempt, Work};
use super::state::is_finished;
use super::{BINDER, SLOW_DECISION, Scheduler};
use crate::algorithm::Algorithm;
use crate::decide::Decision;
use crate::framework::{ClusterEvent, Cycle, Profile, Remedy, Unschedulable};
use crate::listers::Listers;
use crate::plugins::gang_scheduling::{NAME, group_of};
use crate::queue::Queued;
use crate::snapshot::Snapshot;
use api_client::{Delta, Informer, Key};
use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use members::{Members, Plan, TIME_LIMIT_MAX};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::AcquireError;
use tokio::time::Instant;

/// After a failed trial a gang pauses this many times as long as the trial took, which leaves the scheduler to other pods.
const PAUSE_FACTOR: u32 = 10;
/// Time limit of a trial. Until `minCount` is reached, only failed placements count, so that a large gang is also placed on a slow
/// machine.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct Gangs {
    groups: Arc<Informer<PodGroup>>,
    /// Locked before the state of the scheduler.
    members: Mutex<Members>,
}

/// The members of a trial, each with its decision.
type Tried = Vec<(Attempt, Work)>;

impl Gangs {
    pub(super) fn new(listers: &Listers) -> Self {
        Self { groups: Arc::clone(&listers.pod_groups), members: Mutex::default() }
    }
}

impl Scheduler {
    /// Call this before pods are queued, so that a pod is a member when it is tried.
    pub(super) fn watch_gangs(self: &Arc<Self>, listers: &Listers) {
        let own = Arc::clone(self);
        listers.pods.on_change(move |delta| own.member_changed(delta));
        let own = Arc::clone(self);
        listers.pod_groups.on_change(move |delta| {
            if let Delta::Applied { old, new } = delta
                && old.as_ref().is_none_or(|old| old.spec != new.spec)
            {
                own.change(|state| state.handle_event(&ClusterEvent::PodGroup(Key::of(new.as_ref()))));
            }
        });
    }

    /// Handles a pod that names a group and is in flight. Returns false if it is to be scheduled like any other pod.
    pub(super) async fn schedule_member(
        self: &Arc<Self>,
        queued: &Queued,
        snapshot: &mut Snapshot,
        algorithm: &mut Algorithm,
    ) -> bool {
        let is_enabled = Profile::of(&self.profiles, &queued.pod).is_some_and(|profile| profile.plugin(NAME).is_some());
        let Some(key) = group_of(&queued.pod.pod).filter(|_| is_enabled) else { return false };
        let Some(group) = self.gangs.groups.index().get(&key) else {
            let message = format!("pod group {:?} not found", key.name);
            self.reject_members(vec![untried(self.attempt_of(queued, snapshot))], &message);
            return true;
        };
        let Some(gang) = &group.spec.scheduling_policy.gang else { return false };
        let (min_count, start) = (usize::try_from(gang.min_count).unwrap_or(0).max(1), Instant::now());
        let message =
            |lack: &str| format!("pod group {:?} needs {min_count} pods together, but fewer {lack}", key.name);
        let plan = self.gangs.members.lock().plan(&key, min_count, queued.pod.uid(), &self.state.lock(), start);
        match plan {
            Plan::Alone => return false,
            Plan::Later => self.postpone(queued.pod.uid()),
            Plan::TooFew => self.reject_members(vec![untried(self.attempt_of(queued, snapshot))], &message("exist")),
            Plan::Trial { others, needed } => {
                let members = self.pop_members(&key, queued, &others);
                let (tried, is_interrupted) = self.try_members(&key, members, needed, snapshot, algorithm).await;
                let lack = describe_lack(is_interrupted, start.elapsed());
                let failure = (self.count_placed(&tried) < needed).then(|| message(&lack));
                match &failure {
                    None => self.bind_members(tried).await,
                    Some(message) => {
                        self.reject_members(tried, message);
                        self.gangs.members.lock().pause(&key, Instant::now() + start.elapsed() * PAUSE_FACTOR);
                    }
                }
                if failure.is_none() || !is_interrupted {
                    self.gangs.members.lock().clear_skipped(&key);
                }
                if failure.is_none() {
                    // Skipped members are now scheduled alone, and may preempt.
                    self.change(|state| state.handle_event(&ClusterEvent::PodGroup(key)));
                }
                let (client, writes) = (self.client.clone(), Arc::clone(&self.writes));
                self.supervisor.spawn(BINDER, async move {
                    let _slot = writes.acquire_owned().await?;
                    condition::write(client, &group, failure.as_deref()).await;
                    Ok::<(), AcquireError>(())
                });
            }
        }
        true
    }

    fn member_changed(&self, delta: &Delta<Pod>) {
        let pod = delta.object();
        let Some(key) = group_of(pod) else { return };
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let is_bound =
            pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).is_some_and(|name| !name.is_empty());
        let is_gone =
            matches!(delta, Delta::Deleted(_)) || is_finished(pod) || pod.metadata.deletion_timestamp.is_some();
        let may_help_others = if is_gone {
            self.gangs.members.lock().remove(&key, uid);
            // In the last trial, a waiting member may have taken the node that the others need.
            !is_bound
        } else {
            self.gangs.members.lock().put(&key, uid, is_bound);
            // A pod that is created with a node has no attempt that would include the others.
            is_bound && matches!(delta, Delta::Applied { old: None, .. })
        };
        if may_help_others {
            self.change(|state| state.handle_event(&ClusterEvent::PodGroup(key)));
        }
    }

    /// Takes the other members from the queue. Returns all that are not skipped, ordered by priority, age and name.
    fn pop_members(&self, key: &Key, first: &Queued, others: &[String]) -> Vec<Queued> {
        let mut members: Vec<Queued> =
            others.iter().filter_map(|uid| self.state.lock().queue.pop_member(uid)).collect();
        if self.gangs.members.lock().is_skipped(key, first.pod.uid()) {
            // The pod may fit by now, so it stays in the queue until it is no longer skipped.
            self.postpone(first.pod.uid());
        } else {
            members.push(first.clone());
        }
        members.sort_by_cached_key(|Queued { pod, .. }| {
            (Reverse(pod.priority()), pod.pod.metadata.creation_timestamp.clone(), pod.name().to_owned())
        });
        members
    }

    /// Reserves a node for one member after another, until `needed` can no longer be reached. Also returns true if the trial was
    /// interrupted; the remaining members are then back in the queue.
    async fn try_members(
        self: &Arc<Self>,
        key: &Key,
        members: Vec<Queued>,
        needed: usize,
        snapshot: &mut Snapshot,
        algorithm: &mut Algorithm,
    ) -> (Tried, bool) {
        let (mut possible, mut tried) = (members.len(), Tried::new());
        let (start, mut wasted, mut placed, mut is_interrupted) = (Instant::now(), Duration::ZERO, 0, false);
        let time_limit = self.gangs.members.lock().time_limit(key);
        for queued in members {
            let used = if placed < needed { wasted } else { start.elapsed() };
            if possible >= needed && (used >= TRIAL_TIME_MAX || start.elapsed() >= time_limit) {
                is_interrupted = true;
                self.postpone(queued.pod.uid());
                continue;
            }
            self.state.lock().cache.refresh(snapshot);
            let attempt = self.attempt_of(&queued, snapshot);
            if possible < needed {
                tried.push(untried(attempt));
                continue;
            }
            let decision = self.decide(algorithm, Cycle::new(&attempt.profile, snapshot, &attempt.pod, None)).await;
            let work = decision.map_or_else(Work::Fail, |decision| attempt.begin(without_preemption(decision)));
            let duration = attempt.since.elapsed();
            if matches!(work, Work::Bind(..)) {
                placed += 1;
            } else {
                possible -= 1;
                wasted += duration;
                self.gangs.members.lock().skip(key, queued.pod.uid());
            }
            tried.push((attempt, work));
            if duration > SLOW_DECISION {
                tokio::task::yield_now().await;
            }
        }
        if is_interrupted && start.elapsed() >= time_limit {
            self.gangs.members.lock().raise_time_limit(key);
        }
        (tried, is_interrupted)
    }

    /// Members that were deleted during the trial do not count.
    fn count_placed(&self, tried: &[(Attempt, Work)]) -> usize {
        let state = self.state.lock();
        let placed = tried.iter().filter(|(_, work)| matches!(work, Work::Bind(..)));
        placed.filter(|(attempt, _)| state.queue.is_in_flight(attempt.pod.uid())).count()
    }

    /// Binds the members that fit. The others are tried again alone, and can preempt then.
    async fn bind_members(&self, tried: Tried) {
        for (attempt, work) in tried {
            if matches!(work, Work::Reject(_)) {
                self.postpone(attempt.pod.uid());
            } else if let Ok(slot) = Arc::clone(&self.writes).acquire_owned().await {
                self.supervisor.spawn(BINDER, attempt.finish(work, slot).map(Ok::<(), Infallible>));
            }
        }
    }

    /// Reverts all reservations. The statuses are written one at a time, so that a large gang leaves the slots to other pods.
    fn reject_members(&self, mut tried: Tried, message: &str) {
        for (attempt, work) in &mut tried {
            // No other pod has seen the reservation, so its end is not an event.
            if let Work::Bind(node, _) = work {
                attempt.profile.unreserve(&attempt.pod, node);
                self.state.lock().cache.forget(attempt.pod.uid());
                *work = Work::Reject(Unschedulable { nodes: attempt.nodes, ..Unschedulable::default() });
            }
            self.change(|state| state.nominate(&attempt.pod, None));
            if let Work::Reject(outcome) | Work::Repair(outcome, _) = work {
                if outcome.plugins.is_empty() {
                    outcome.pod_rejection = message.to_owned();
                } else {
                    outcome.post_filter_message = format!("{message}.");
                }
                outcome.plugins.insert(NAME);
            }
        }
        let (writes, token) = (Arc::clone(&self.writes), self.supervisor.token().clone());
        self.supervisor.spawn(BINDER, async move {
            for (attempt, work) in tried {
                if token.is_cancelled() {
                    break;
                }
                let slot = Arc::clone(&writes).acquire_owned().await?;
                attempt.finish(work, slot).await;
            }
            Ok::<(), AcquireError>(())
        });
    }

    /// Returns a pod to the queue for a retry after its backoff, without a change of its status.
    fn postpone(&self, uid: &str) {
        self.change(|state| state.queue.reject(uid, BTreeSet::new(), Instant::now()));
    }

    fn attempt_of(self: &Arc<Self>, queued: &Queued, snapshot: &Snapshot) -> Attempt {
        Attempt {
            scheduler: Arc::clone(self),
            profile: Profile::of(&self.profiles, &queued.pod).expect("only pods with a profile are queued").clone(),
            pod: Arc::clone(&queued.pod),
            number: queued.attempts,
            nodes: snapshot.nodes().len(),
            since: Instant::now(),
        }
    }
}

/// The end of the message of a failed trial, after "but fewer".
fn describe_lack(is_interrupted: bool, duration: Duration) -> String {
    if !is_interrupted {
        "can be placed".to_owned()
    } else if duration < TIME_LIMIT_MAX {
        "were placed within the time limit".to_owned()
    } else {
        let seconds = TIME_LIMIT_MAX.as_secs();
        format!("were placed within the maximum time of {seconds} s; lower minCount or simplify the pods' constraints")
    }
}

fn untried(attempt: Attempt) -> (Attempt, Work) {
    let outcome = Unschedulable { nodes: attempt.nodes, ..Unschedulable::default() };
    (attempt, Work::Reject(outcome))
}

fn without_preemption(decision: Decision) -> Decision {
    match decision {
        Decision::Unschedulable(outcome, Remedy::Preempt(_)) => Decision::Unschedulable(outcome, Remedy::None),
        other => other,
    }
}
