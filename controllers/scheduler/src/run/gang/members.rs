//! The pods of each PodGroup, and the decision whether a gang is tried now. Pure.

use crate::run::state::State;
use api_client::Key;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;
use tokio::time::Instant;

/// Total time after which a gang's first trial is interrupted, even if all members have fitted so far.
const TIME_LIMIT_MIN: Duration = Duration::from_secs(20);
/// The limit doubles after each such interruption, up to this value. No other pod is scheduled during a trial.
pub(super) const TIME_LIMIT_MAX: Duration = Duration::from_secs(160);

/// Groups that have pods. The PodGroup itself need not exist.
#[derive(Default)]
pub(super) struct Members(HashMap<Key, Group>);

#[derive(Default)]
struct Group {
    /// By uid; true for a pod that has a node.
    pods: BTreeMap<String, bool>,
    /// End of the pause after a failed trial.
    paused_until: Option<Instant>,
    /// Total time for a trial, if it has been raised.
    time_limit: Option<Duration>,
    /// Uids of the members that did not fit in interrupted trials. They are skipped until a trial places the gang or fails
    /// without an interruption.
    skipped: HashSet<String>,
}

/// The next step for a member of a gang that the queue has returned.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Enough members have a node, so the pod is scheduled like any other.
    Alone,
    /// Fewer than `minCount` members exist.
    TooFew,
    /// Retry after the backoff: the gang pauses after a failed trial, or the last attempt of another member has not ended.
    Later,
    /// Try the pod together with the `others` that wait. At least `needed` of them all must fit.
    Trial { others: Vec<String>, needed: usize },
}

impl Members {
    pub(super) fn put(&mut self, key: &Key, uid: &str, is_bound: bool) {
        self.0.entry(key.clone()).or_default().pods.insert(uid.to_owned(), is_bound);
    }

    pub(super) fn remove(&mut self, key: &Key, uid: &str) {
        let Some(group) = self.0.get_mut(key) else { return };
        group.pods.remove(uid);
        group.skipped.remove(uid);
        if group.pods.is_empty() {
            self.0.remove(key);
        }
    }

    pub(super) fn pause(&mut self, key: &Key, until: Instant) {
        if let Some(group) = self.0.get_mut(key) {
            group.paused_until = Some(until);
        }
    }

    pub(super) fn time_limit(&self, key: &Key) -> Duration {
        self.0.get(key).and_then(|group| group.time_limit).unwrap_or(TIME_LIMIT_MIN)
    }

    pub(super) fn raise_time_limit(&mut self, key: &Key) {
        let raised = (self.time_limit(key) * 2).min(TIME_LIMIT_MAX);
        if let Some(group) = self.0.get_mut(key) {
            group.time_limit = Some(raised);
        }
    }

    pub(super) fn skip(&mut self, key: &Key, uid: &str) {
        if let Some(group) = self.0.get_mut(key).filter(|group| group.pods.contains_key(uid)) {
            group.skipped.insert(uid.to_owned());
        }
    }

    pub(super) fn is_skipped(&self, key: &Key, uid: &str) -> bool {
        self.0.get(key).is_some_and(|group| group.skipped.contains(uid))
    }

    pub(super) fn clear_skipped(&mut self, key: &Key) {
        if let Some(group) = self.0.get_mut(key) {
            group.skipped.clear();
        }
    }

    /// Plans for the pod with the uid `own`, which is in flight.
    pub(super) fn plan(&self, key: &Key, min_count: usize, own: &str, state: &State, now: Instant) -> Plan {
        let Some(group) = self.0.get(key).filter(|group| group.pods.len() >= min_count) else { return Plan::TooFew };
        if group.paused_until.is_some_and(|until| now < until) {
            return Plan::Later;
        }
        let (mut needed, mut others) = (min_count, Vec::new());
        for (uid, is_bound) in group.pods.iter().filter(|(uid, _)| uid.as_str() != own) {
            if *is_bound || state.cache.is_assumed(uid) {
                needed = needed.saturating_sub(1);
            } else if !group.skipped.contains(uid) {
                others.push(uid);
            }
            if needed == 0 {
                return Plan::Alone;
            }
        }
        if others.iter().any(|uid| state.queue.is_in_flight(uid)) {
            return Plan::Later;
        }
        Plan::Trial { others: others.into_iter().cloned().collect(), needed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{pod, queue};

    #[test]
    fn the_time_limit_doubles_up_to_its_maximum() {
        let (key, mut members) = (Key::new("a", "g"), Members::default());
        members.put(&key, "own", false);
        for seconds in [20, 40, 80, 160, 160] {
            assert_eq!(members.time_limit(&key).as_secs(), seconds);
            members.raise_time_limit(&key);
        }
    }

    #[test]
    fn a_gang_is_tried_if_it_is_complete_and_has_too_few_placed_members() {
        let (key, now) = (Key::new("a", "g"), Instant::now());
        let (mut members, mut state) = (Members::default(), State::new(queue()));
        for uid in ["assumed", "bound", "own", "waiting"] {
            members.put(&key, uid, uid == "bound");
        }
        state.cache.assume(pod("assumed"), "n");
        let trial = |needed| Plan::Trial { others: vec!["waiting".to_owned()], needed };
        for (min_count, expected) in [(2, Plan::Alone), (3, trial(1)), (4, trial(2)), (5, Plan::TooFew)] {
            assert_eq!(members.plan(&key, min_count, "own", &state, now), expected, "{min_count}");
        }
        let later = now + Duration::from_secs(1);
        members.pause(&key, later);
        assert_eq!(members.plan(&key, 3, "own", &state, now), Plan::Later);
        assert_eq!(members.plan(&key, 3, "own", &state, later), trial(1));
        state.queue.put(pod("waiting"), now);
        state.queue.pop_member("waiting").unwrap();
        assert_eq!(members.plan(&key, 3, "own", &state, later), Plan::Later);
        ["assumed", "bound", "own", "waiting"].into_iter().for_each(|uid| members.remove(&key, uid));
        assert!(members.0.is_empty());
    }
}
