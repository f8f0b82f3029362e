//! Pods that wait to be scheduled (kube-scheduler: `SchedulingQueue`).
//!
//! ```text
//! gated          rejected by PreEnqueue; waits until the pod changes, or until its ResourceClaims exist
//! active         ready to be scheduled, highest priority first
//! backoff        failed recently; by default waits 1 s, then twice as long each time, at most 10 s
//!                an idle scheduler does not let a pod wait here after an event that may help it
//! unschedulable  rejected by plugins; waits for an event that may help, at most 5 min
//! ```
//! The time is an argument, and no function waits; the clock is read only at the start and to limit the time for hints. Only events check
//! all unschedulable pods; the cost of other calls does not depend on the number of waiting pods.

mod gang;
mod hint_budget;
mod rank;

use crate::framework::{ClusterEvent, Hint, Plugin, Profile};
use crate::metrics::metrics;
use crate::pod_info::PodInfo;
use api_client::devices::{ClaimName, claims_of_pod};
use hint_budget::HintBudget;
use rank::Rank;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait for an event. Plugins may misjudge events, so every pod is retried after this time (kube-scheduler: 5 min).
const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(5 * 60);

/// Events kept for the pods in flight. A pod that missed more is retried as if one of them could help it.
const MISSED_EVENTS_MAX: usize = 10_000;
/// Total length as JSON of the pods and nodes in these events. More has the same effect as too many events.
const MISSED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Time between two attempts that end a backoff early, so that a stream of events cannot keep the scheduler busy with pods that
/// never fit (kube-scheduler: `SchedulerPopFromBackoffQ`, whose client sends 50 requests per second).
const EARLY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Delays after failures (kube-scheduler: `podInitialBackoffSeconds`, `podMaxBackoffSeconds`).
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub initial: Duration,
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { initial: Duration::from_secs(1), max: Duration::from_secs(10) }
    }
}

impl Backoff {
    fn after(self, attempts: u32) -> Duration {
        match attempts {
            0 => Duration::ZERO,
            _ => self.initial.saturating_mul(2u32.saturating_pow(attempts - 1)).min(self.max),
        }
    }
}

/// A pod in the queue.
#[derive(Clone, Debug)]
pub struct Queued {
    pub pod: Arc<PodInfo>,
    /// Number of scheduling attempts.
    pub attempts: u32,
    /// Order of arrival or of the last rejection.
    arrival: u64,
    /// Plugins that rejected the pod in its last attempt.
    rejected_by: BTreeSet<&'static str>,
    /// Time of arrival or of the last rejection.
    since: Instant,
}

/// Part of the queue that holds a pod.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Gated,
    Active(Rank),
    Backoff(Instant),
    /// Waits for an event since this time.
    Unschedulable(Instant),
    /// Returned by [`SchedulingQueue::pop`], and not yet rejected or removed.
    InFlight,
}

/// The queue. Each pod is in exactly one stage.
pub struct SchedulingQueue {
    /// At least one profile. The first one sorts.
    profiles: Vec<Profile>,
    delays: Backoff,
    pods: HashMap<String, (Queued, Stage)>,
    active: BTreeMap<Rank, String>,
    backoff: BTreeSet<(Instant, String)>,
    /// The pods in `backoff` that an idle scheduler may retry early: those that plugins rejected, but not those that had an error.
    early_retries: BTreeSet<(Instant, String)>,
    /// Earliest time of the next early retry.
    early_retry_at: Instant,
    unschedulable: BTreeSet<(Instant, String)>,
    /// The unschedulable pods that a new pod on a node may help.
    awaiting_pods: BTreeSet<(Instant, String)>,
    gated: HashSet<String>,
    /// The gated pods that a change of a ResourceClaim may release. The others wait for a change of the pod: the removal of its
    /// scheduling gates, or the name of a generated claim in its status.
    awaiting_claims: BTreeSet<String>,
    hint_budget: HintBudget,
    /// The pods in flight for which events are kept: all whose binding has not started.
    in_flight: HashMap<String, InFlight>,
    arrivals: u64,
    /// Numbered events since the oldest pod in flight was returned by [`Self::pop`], each with its [`ClusterEvent::object_bytes`].
    missed: VecDeque<(u64, ClusterEvent, usize)>,
    missed_bytes: usize,
    /// Number of the last event.
    events: u64,
    /// Number of the last event that was dropped because `missed` was full.
    dropped: u64,
}

/// A pod that is being scheduled.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    /// Number of the last event before [`SchedulingQueue::pop`] returned the pod.
    since: u64,
    /// True if the pod's spec or labels have changed since.
    is_updated: bool,
}

impl SchedulingQueue {
    pub fn new(profiles: Vec<Profile>, delays: Backoff) -> Self {
        Self {
            profiles,
            delays,
            awaiting_pods: BTreeSet::new(),
            pods: HashMap::new(),
            active: BTreeMap::new(),
            backoff: BTreeSet::new(),
            early_retries: BTreeSet::new(),
            early_retry_at: Instant::now(),
            unschedulable: BTreeSet::new(),
            gated: HashSet::new(),
            awaiting_claims: BTreeSet::new(),
            hint_budget: HintBudget::new(Instant::now()),
            in_flight: HashMap::new(),
            arrivals: 0,
            missed: VecDeque::new(),
            missed_bytes: 0,
            events: 0,
            dropped: 0,
        }
    }

    /// False for pods of other schedulers.
    pub fn accepts(&self, pod: &PodInfo) -> bool {
        Profile::of(&self.profiles, pod).is_some()
    }

    /// Adds or updates a pod without a node. Returns the reason if the pod is gated.
    pub fn put(&mut self, pod: Arc<PodInfo>, now: Instant) -> Option<String> {
        let gate = Profile::of(&self.profiles, &pod)?.pre_enqueue(&pod).err();
        let uid = pod.uid().to_owned();
        let awaits_event = matches!(self.pods.get(&uid), Some((_, Stage::Unschedulable(_))));
        if let Some((queued, stage)) = self.pods.get_mut(&uid) {
            let is_changed = !queued.pod.has_same_requirements(&pod);
            if *stage == Stage::InFlight {
                // The pod is being scheduled: keep the change until it is rejected.
                queued.pod = pod;
                if let Some(in_flight) = self.in_flight.get_mut(&uid) {
                    in_flight.is_updated |= is_changed;
                }
                return None;
            }
            // Most often the scheduler itself changed the pod's condition, which is no reason to retry.
            if !is_changed && awaits_event {
                queued.pod = pod;
                return None;
            }
        }
        let (queued, event) = match self.take(&uid) {
            Some(queued) => (Queued { pod, ..queued }, "PodUpdate"),
            None => {
                self.arrivals += 1;
                let new = Queued { pod, attempts: 0, arrival: self.arrivals, rejected_by: BTreeSet::new(), since: now };
                (new, "PodAdd")
            }
        };
        match gate {
            Some((_, gate)) => {
                self.insert(queued, Stage::Gated, event);
                Some(gate.reasons.join(", "))
            }
            None if awaits_event && !self.helps(&queued, &ClusterEvent::Updated) => {
                let since = queued.since;
                self.insert(queued, Stage::Unschedulable(since), event);
                None
            }
            None => {
                self.activate_or_back_off(queued, now, event);
                None
            }
        }
    }

    /// Removes a pod that has a node, has finished or is gone.
    pub fn remove(&mut self, uid: &str) {
        if self.take(uid).is_some() {
            self.drop_old_events();
        }
    }

    /// Returns the next pod to schedule. The pod stays in flight until [`Self::reject`] or [`Self::remove`].
    pub fn pop(&mut self, now: Instant) -> Option<Queued> {
        self.flush(now);
        let Some((_, uid)) = self.active.pop_first() else { return self.pop_early(now) };
        let (queued, stage) = self.pods.get_mut(&uid)?;
        queued.attempts += 1;
        *stage = Stage::InFlight;
        self.in_flight.insert(uid, InFlight { since: self.events, is_updated: false });
        Some(queued.clone())
    }

    pub fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// True if the pod is being scheduled or bound.
    pub fn is_in_flight(&self, uid: &str) -> bool {
        self.pods.get(uid).is_some_and(|(_, stage)| matches!(stage, Stage::InFlight))
    }

    /// True if [`Self::pop`] has returned the pod at least once.
    pub fn was_attempted(&self, uid: &str) -> bool {
        self.pods.get(uid).is_some_and(|(queued, _)| queued.attempts > 0)
    }

    /// The last state of a pod that [`Self::put`] received.
    pub fn newest(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid).map(|(queued, _)| &queued.pod)
    }

    /// Stops keeping events for a pod in flight. A binding can wait minutes for volumes, and events hold old states of pods and
    /// nodes. If the pod is rejected later, it is retried after a delay.
    pub fn stop_keeping_events(&mut self, uid: &str) {
        self.in_flight.remove(uid);
        self.drop_old_events();
    }

    /// Time at which [`Self::pop`] may return a pod although no event happened.
    pub fn next_due(&self) -> Option<Instant> {
        let backoff = self.backoff.first().map(|(at, _)| *at);
        let timeout = self.unschedulable.first().map(|(since, _)| *since + UNSCHEDULABLE_MAX);
        let early = self.early_retries.first().map(|_| self.early_retry_at);
        backoff.into_iter().chain(timeout).chain(early).min()
    }

    /// Records that no node was found, or that binding failed. In the second case `rejected_by` is empty, and the pod is
    /// retried after a delay.
    pub fn reject(&mut self, uid: &str, rejected_by: BTreeSet<&'static str>, now: Instant) {
        let in_flight = self.in_flight.get(uid).copied();
        let Some(queued) = self.take(uid) else { return };
        // No events were kept during the binding, so the pod cannot wait for one. It is retried as after an error.
        let rejected_by = if in_flight.is_some() { rejected_by } else { BTreeSet::new() };
        // As in kube-scheduler, the pod loses its position. Enough pods with slow attempts would otherwise starve all newer ones.
        self.arrivals += 1;
        let queued = Queued { rejected_by, since: now, arrival: self.arrivals, ..queued };
        let deadline = self.hint_budget.deadline(now);
        let missed_help = in_flight.is_some_and(|InFlight { since, is_updated }| {
            let mut missed = self.missed.iter().filter(|(number, ..)| *number > since);
            since < self.dropped
                || is_updated && self.helps(&queued, &ClusterEvent::Updated)
                || missed.any(|(_, event, _)| self.may_help(&queued, event, deadline))
        });
        self.hint_budget.charge(now);
        if queued.rejected_by.is_empty() || missed_help {
            self.activate_or_back_off(queued, now, "ScheduleAttemptFailure");
        } else {
            self.insert(queued, Stage::Unschedulable(now), "ScheduleAttemptFailure");
        }
        self.drop_old_events();
    }

    /// Retries a pod that has lost its nominated node, without waiting for an event.
    pub fn retry(&mut self, uid: &str, now: Instant) {
        if self.is_in_flight(uid) {
            // `reject` then retries it after a delay.
            self.stop_keeping_events(uid);
        } else if matches!(self.pods.get(uid), Some((_, Stage::Unschedulable(_))))
            && let Some(queued) = self.take(uid)
        {
            self.activate_or_back_off(queued, now, "ForceActivate");
        }
    }

    /// Records an event and retries the pods that it may help.
    pub fn handle_event(&mut self, event: &ClusterEvent, now: Instant) {
        if !self.in_flight.is_empty() {
            self.events += 1;
            let bytes = event.object_bytes();
            self.missed.push_back((self.events, event.clone(), bytes));
            self.missed_bytes += bytes;
            while self.missed.len() > MISSED_EVENTS_MAX || self.missed_bytes > MISSED_BYTES_MAX {
                self.dropped = self.drop_first_event().unwrap_or(0);
            }
        }
        let waiting =
            if matches!(event, ClusterEvent::PodAdded(_)) { &self.awaiting_pods } else { &self.unschedulable };
        let waiting = waiting.iter().map(|(_, uid)| uid);
        let deadline = self.hint_budget.deadline(now);
        let mut helped: Vec<String> = waiting
            .filter(|uid| self.pods.get(*uid).is_some_and(|(queued, _)| self.may_help(queued, event, deadline)))
            .cloned()
            .collect();
        if matches!(event, ClusterEvent::Devices) {
            helped.extend(self.awaiting_claims.iter().filter(|uid| self.may_enqueue(uid, deadline)).cloned());
        }
        self.hint_budget.charge(now);
        for uid in helped {
            if let Some(queued) = self.take(&uid) {
                self.activate_or_back_off(queued, now, event.name());
            }
        }
    }

    /// Numbers of pods that are (active, backoff, unschedulable, gated), for metrics (kube-scheduler:
    /// `scheduler_pending_pods`).
    pub fn lengths(&self) -> (usize, usize, usize, usize) {
        (self.active.len(), self.backoff.len(), self.unschedulable.len(), self.gated.len())
    }

    /// Returns a pod before the end of its backoff.
    fn pop_early(&mut self, now: Instant) -> Option<Queued> {
        let uid = self.early_retries.first().filter(|_| self.early_retry_at <= now)?.1.clone();
        self.early_retry_at = now + EARLY_RETRY_INTERVAL;
        self.pop_member(&uid)
    }

    /// Like [`Self::helps`], but always true after the deadline.
    fn may_help(&self, queued: &Queued, event: &ClusterEvent, deadline: Instant) -> bool {
        Instant::now() > deadline || self.helps(queued, event)
    }

    /// True if a gated pod passes `PreEnqueue` now, or after the deadline. `PreFilter` checks the claims again.
    fn may_enqueue(&self, uid: &str, deadline: Instant) -> bool {
        let Some(pod) = self.newest(uid) else { return false };
        Instant::now() > deadline
            || Profile::of(&self.profiles, pod).is_some_and(|profile| profile.pre_enqueue(pod).is_ok())
    }

    fn helps(&self, queued: &Queued, event: &ClusterEvent) -> bool {
        // Resources that the pod itself releases did not block it.
        if matches!(event, ClusterEvent::PodGone(gone) if gone.uid() == queued.pod.uid()) {
            return false;
        }
        let is_new_pod = matches!(event, ClusterEvent::PodAdded(_));
        let mut plugins = self.rejecting_plugins(queued).filter(|plugin| !is_new_pod || plugin.awaits_pods());
        plugins.any(|plugin| plugin.hint(&queued.pod, event) == Hint::Queue)
    }

    fn rejecting_plugins(&self, queued: &Queued) -> impl Iterator<Item = &Arc<dyn Plugin>> {
        let profile = Profile::of(&self.profiles, &queued.pod);
        queued.rejected_by.iter().filter_map(move |name| profile?.plugin(name))
    }

    fn activate_or_back_off(&mut self, queued: Queued, now: Instant, event: &str) {
        let until = queued.since + self.delays.after(queued.attempts);
        let stage = if until > now {
            Stage::Backoff(until)
        } else {
            Stage::Active(Rank::new(&self.profiles[0], &queued.pod, queued.arrival))
        };
        self.insert(queued, stage, event);
    }

    /// Retries pods whose delay is over, and those that have waited for an event for too long.
    fn flush(&mut self, now: Instant) {
        while let Some(uid) = self.backoff.first().filter(|(at, _)| *at <= now).map(|(_, uid)| uid.clone()) {
            if let Some(queued) = self.take(&uid) {
                self.activate_or_back_off(queued, now, "BackoffComplete");
            }
        }
        let is_late = |since: &Instant| *since + UNSCHEDULABLE_MAX <= now;
        while let Some(uid) = self.unschedulable.first().filter(|(at, _)| is_late(at)).map(|(_, uid)| uid.clone()) {
            if let Some(queued) = self.take(&uid) {
                self.activate_or_back_off(queued, now, "UnschedulableTimeout");
            }
        }
    }

    /// Adds a pod to a stage.
    fn insert(&mut self, queued: Queued, stage: Stage, event: &str) {
        let uid = queued.pod.uid().to_owned();
        let queue = match &stage {
            Stage::Gated => {
                self.gated.insert(uid.clone());
                if queued.pod.spec().scheduling_gates.as_ref().is_none_or(Vec::is_empty)
                    && claims_of_pod(&queued.pod.pod).all(|(_, name)| name != ClaimName::NotCreatedYet)
                {
                    self.awaiting_claims.insert(uid.clone());
                }
                "gated"
            }
            Stage::Active(rank) => {
                self.active.insert(rank.clone(), uid.clone());
                "active"
            }
            Stage::Backoff(at) => {
                self.backoff.insert((*at, uid.clone()));
                if !queued.rejected_by.is_empty() {
                    self.early_retries.insert((*at, uid.clone()));
                }
                "backoff"
            }
            Stage::Unschedulable(since) => {
                self.unschedulable.insert((*since, uid.clone()));
                if self.rejecting_plugins(&queued).any(|plugin| plugin.awaits_pods()) {
                    self.awaiting_pods.insert((*since, uid.clone()));
                }
                "unschedulable"
            }
            Stage::InFlight => "in flight",
        };
        self.count_rejections(&queued, &stage, 1);
        metrics().incoming.with_label_values(&[event, queue]).inc();
        self.pods.insert(uid, (queued, stage));
    }

    /// Removes a pod from its stage.
    fn take(&mut self, uid: &str) -> Option<Queued> {
        let (queued, stage) = self.pods.remove(uid)?;
        self.count_rejections(&queued, &stage, -1);
        match stage {
            Stage::Gated => {
                self.gated.remove(uid);
                self.awaiting_claims.remove(uid);
            }
            Stage::Active(rank) => drop(self.active.remove(&rank)),
            Stage::Backoff(at) => {
                let entry = (at, uid.to_owned());
                self.backoff.remove(&entry);
                self.early_retries.remove(&entry);
            }
            Stage::Unschedulable(since) => {
                let entry = (since, uid.to_owned());
                self.unschedulable.remove(&entry);
                self.awaiting_pods.remove(&entry);
            }
            Stage::InFlight => drop(self.in_flight.remove(uid)),
        }
        Some(queued)
    }

    fn count_rejections(&self, queued: &Queued, stage: &Stage, change: i64) {
        if let (Stage::Unschedulable(_), Some(profile)) = (stage, Profile::of(&self.profiles, &queued.pod)) {
            for plugin in &queued.rejected_by {
                metrics().unschedulable.with_label_values(&[plugin, profile.name]).add(change);
            }
        }
    }

    /// Drops the events that no pod in flight has missed.
    fn drop_old_events(&mut self) {
        if self.missed.is_empty() {
            return;
        }
        let oldest = self.in_flight.values().map(|in_flight| in_flight.since).min().unwrap_or(self.events);
        while self.missed.front().is_some_and(|(number, ..)| *number <= oldest) {
            self.drop_first_event();
        }
    }

    /// Drops the oldest event and returns its number.
    fn drop_first_event(&mut self) -> Option<u64> {
        let (number, _, bytes) = self.missed.pop_front()?;
        self.missed_bytes -= bytes;
        Some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod, queue};

    fn event() -> ClusterEvent {
        ClusterEvent::Node { old: None, new: node("a") }
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_kept_only_for_the_pods_that_have_not_seen_them() {
        let (mut queue, now) = (queue(), Instant::now());
        queue.put(pod("p0"), now);
        queue.pop(now).unwrap();
        // As under load, there is always a pod in flight.
        for number in 1..100 {
            queue.handle_event(&event(), now);
            queue.put(pod(&format!("p{number}")), now);
            queue.pop(now).unwrap();
            queue.remove(&format!("p{}", number - 1));
            assert_eq!(queue.missed.len(), 0, "{number}");
        }
        queue.handle_event(&event(), now);
        assert_eq!(queue.missed.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn no_events_are_kept_during_a_binding_and_its_failure_is_retried() {
        let (mut queue, now) = (queue(), Instant::now());
        queue.put(pod("p"), now);
        queue.pop(now).unwrap();
        queue.handle_event(&event(), now);
        queue.stop_keeping_events("p");
        queue.handle_event(&event(), now);
        assert_eq!((queue.missed.len(), queue.is_in_flight("p")), (0, true));
        queue.reject("p", ["VolumeBinding"].into(), now);
        assert_eq!((queue.lengths(), queue.is_in_flight("p")), ((0, 1, 0, 0), false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_missed_too_many_events_is_tried_again() {
        let (mut queue, now) = (queue(), Instant::now());
        queue.put(pod("p cpu=9"), now);
        queue.pop(now).unwrap();
        (0..MISSED_EVENTS_MAX).for_each(|_| queue.handle_event(&event(), now));
        assert_eq!(queue.missed.len(), MISSED_EVENTS_MAX);
        queue.handle_event(&event(), now);
        assert_eq!(queue.missed.len(), MISSED_EVENTS_MAX);
        queue.reject("p", ["NodeResourcesFit"].into(), now);
        assert_eq!((queue.lengths(), queue.missed.len()), ((0, 1, 0, 0), 0));
    }

    #[tokio::test(start_paused = true)]
    async fn few_events_with_large_pods_are_kept() {
        let (mut queue, now) = (queue(), Instant::now());
        let large = ClusterEvent::PodAdded(pod(&format!("large image={}", "i".repeat(800_000))));
        // The second pod has the whole capacity again, and waits because none of its events helps.
        for (name, events, lengths) in [("p", 3, (0, 1, 0, 0)), ("q", 2, (0, 1, 1, 0))] {
            queue.put(pod(name), now);
            queue.pop(now).unwrap();
            (0..events).for_each(|_| queue.handle_event(&large, now));
            assert_eq!(queue.missed.len(), 2);
            queue.reject(name, ["NodeResourcesFit"].into(), now);
            assert_eq!(queue.lengths(), lengths);
        }
    }
}
