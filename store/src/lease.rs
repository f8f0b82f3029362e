//! Deadlines of leases, which the leader keeps on its monotonic clock.
//!
//! Granting and revoking go through the log. Expiry is a revocation that the leader proposes, never a local decision, so
//! a leader that has been replaced expires nothing. A new leader starts every lease over from its last checkpoint, or
//! from its full time to live.
//!
//! A lease never ends before its time to live has passed since the last acknowledged renewal, also after a change of leader:
//! a renewal is acknowledged after a quorum has confirmed the leader, and after a checkpoint with less time has been reset.

mod expiry;

pub(crate) use expiry::run;

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use store_mvcc::Deadlines;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::state::{LeaseChange, State};

/// Keeps the deadlines while this member leads.
pub(crate) struct Lessor {
    state: Arc<State>,
    origin: Instant,
    inner: Mutex<Option<Primary>>,
    changed: Notify,
}

/// The deadlines of one term.
struct Primary {
    term: u64,
    deadlines: Deadlines,
    /// Leases whose revocation is under way: they are not renewed, and `take_expired` does not return them again.
    expiring: BTreeSet<i64>,
    /// Leases whose last replicated checkpoint may have less than the full time, with the round of that checkpoint.
    checkpointed: BTreeMap<i64, u64>,
    /// The current round of checkpoints.
    round: u64,
    /// The first lease that the current round has not reached.
    next_checkpoint: i64,
}

/// A renewed lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Renewal {
    /// 0 if there is no such lease.
    pub(crate) ttl_seconds: i64,
    /// The round of a checkpoint that must be reset before the renewal is acknowledged.
    pub(crate) checkpointed: Option<u64>,
}

impl Lessor {
    pub(crate) fn new(state: Arc<State>) -> Self {
        Self { state, origin: Instant::now(), inner: Mutex::new(None), changed: Notify::new() }
    }

    /// Starts the deadlines when this member leads in `term` and has applied everything committed before.
    pub(crate) fn promote(&self, term: u64) {
        let now = self.now();
        let mut inner = self.inner.lock();
        let primary = inner.insert(Primary {
            term,
            deadlines: Deadlines::default(),
            expiring: BTreeSet::new(),
            checkpointed: BTreeMap::new(),
            round: 0,
            next_checkpoint: i64::MIN,
        });
        // Under the lock, so that changes applied meanwhile come afterwards.
        for lease in self.state.mvcc().leases() {
            primary.deadlines.renew(lease.id, now, lease.left_seconds());
            if lease.remaining_seconds > 0 {
                primary.checkpointed.insert(lease.id, primary.round);
            }
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Drops the deadlines when another member leads.
    pub(crate) fn demote(&self) {
        *self.inner.lock() = None;
    }

    /// Updates the deadlines after an entry was applied.
    pub(crate) fn apply_changes(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let now = self.now();
        if let Some(primary) = &mut *self.inner.lock() {
            for change in changes {
                match *change {
                    LeaseChange::Granted { id, ttl_seconds } => primary.deadlines.renew(id, now, ttl_seconds),
                    LeaseChange::Revoked { id } => {
                        primary.deadlines.remove(id);
                        primary.expiring.remove(&id);
                        primary.checkpointed.remove(&id);
                    }
                }
            }
        }
        self.changed.notify_one();
    }

    /// Renews a lease. `None` if the caller must wait: this member does not keep the deadlines of `term`, or the lease has expired
    /// and its keys still exist.
    pub(crate) fn keep_alive(&self, id: i64, term: u64) -> Option<Renewal> {
        let now = self.now();
        let mut inner = self.inner.lock();
        let primary = inner.as_mut().filter(|primary| primary.term == term && !primary.expiring.contains(&id))?;
        let Some(lease) = self.state.mvcc().lease(id).copied() else {
            return Some(Renewal { ttl_seconds: 0, checkpointed: None });
        };
        primary.deadlines.renew(id, now, lease.ttl_seconds);
        Some(Renewal { ttl_seconds: lease.ttl_seconds, checkpointed: primary.checkpointed.get(&id).copied() })
    }

    /// Records that the checkpoint of a renewed lease was reset, unless there is a later one.
    pub(crate) fn forget_checkpoint(&self, id: i64, round: u64) {
        if let Some(primary) = &mut *self.inner.lock()
            && primary.checkpointed.get(&id) == Some(&round)
        {
            primary.checkpointed.remove(&id);
        }
    }

    /// Seconds left, rounded down; outer `None` if this member does not keep the deadlines of `term`, inner `None` if there is
    /// no such lease.
    pub(crate) fn remaining_seconds(&self, id: i64, term: u64) -> Option<Option<i64>> {
        let inner = self.inner.lock();
        let primary = inner.as_ref().filter(|primary| primary.term == term)?;
        Some(primary.deadlines.remaining(id, self.now()).map(|remaining| remaining.as_secs() as i64))
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LogId;
    use store_types::etcdserverpb::LeaseGrantRequest;
    use store_types::{Command, Operation};

    fn lessor_with_lease(ttl_seconds: i64) -> (tempfile::TempDir, Lessor) {
        let directory = tempfile::tempdir().unwrap();
        let state = Arc::new(
            State::open(
                directory.path(),
                Duration::from_secs(600),
                crate::metrics::Metrics::new().commit_seconds().clone(),
            )
            .unwrap(),
        );
        let grant = Operation::LeaseGrant(LeaseGrantRequest { ttl: ttl_seconds, id: 7 });
        state.apply(LogId::new_term_index(1, 1), &[Command { time_unix_ms: 0, operation: grant }]).unwrap();
        (directory, Lessor::new(state))
    }

    fn renewed(ttl_seconds: i64, checkpointed: Option<u64>) -> Option<Renewal> {
        Some(Renewal { ttl_seconds, checkpointed })
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_starts_leases_over_and_renews_them() {
        let (_directory, lessor) = lessor_with_lease(10);
        assert_eq!(lessor.keep_alive(7, 1), None);
        tokio::time::advance(Duration::from_secs(60)).await;
        lessor.promote(1);
        assert_eq!(lessor.remaining_seconds(7, 1), Some(Some(10)));
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(lessor.remaining_seconds(7, 1), Some(Some(6)));
        assert_eq!(lessor.keep_alive(7, 1), renewed(10, None));
        assert_eq!(lessor.remaining_seconds(7, 1), Some(Some(10)));
        assert_eq!(lessor.keep_alive(8, 1), renewed(0, None));
        assert_eq!(lessor.keep_alive(7, 2), None, "the deadlines belong to another term");
        lessor.demote();
        assert_eq!(lessor.remaining_seconds(7, 1), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_is_being_expired_is_not_renewed() {
        let (_directory, lessor) = lessor_with_lease(10);
        lessor.promote(1);
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(lessor.take_expired(8), [7]);
        assert_eq!(lessor.take_expired(8), [0; 0]);
        assert_eq!(lessor.keep_alive(7, 1), None, "the response waits for the revocation");
        assert_eq!(lessor.still_expiring(vec![7]), [7]);
        lessor.apply_changes(&[LeaseChange::Revoked { id: 7 }, LeaseChange::Granted { id: 7, ttl_seconds: 10 }]);
        assert_eq!(lessor.take_expired(8), [0; 0]);
        assert_eq!(lessor.still_expiring(vec![7]), [0; 0], "a retry must not revoke the new lease with this id");
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_names_the_checkpoint_that_it_makes_wrong() {
        let (_directory, lessor) = lessor_with_lease(1_000);
        lessor.promote(1);
        tokio::time::advance(Duration::from_millis(400_500)).await;
        assert_eq!(lessor.checkpoint(<[_]>::to_vec), Some((Some(vec![(7, 600)]), false)), "rounded up");
        assert_eq!(lessor.keep_alive(7, 1), renewed(1_000, Some(1)));
        tokio::time::advance(Duration::from_secs(400)).await;
        assert_eq!(lessor.checkpoint(<[_]>::to_vec), Some((Some(vec![(7, 600)]), false)));
        lessor.forget_checkpoint(7, 1);
        assert_eq!(lessor.keep_alive(7, 1), renewed(1_000, Some(2)), "only the first checkpoint was reset");
        lessor.forget_checkpoint(7, 2);
        assert_eq!(lessor.keep_alive(7, 1), renewed(1_000, None));
    }

    #[tokio::test(start_paused = true)]
    async fn every_long_lease_is_checkpointed_some_at_a_time() {
        let (_directory, lessor) = lessor_with_lease(1_000);
        let grants = (0..2_500).map(|id| Command {
            time_unix_ms: 0,
            operation: Operation::LeaseGrant(LeaseGrantRequest { ttl: 1_000, id: 100 + id }),
        });
        lessor.state.apply(LogId::new_term_index(1, 2), &grants.collect::<Vec<_>>()).unwrap();
        lessor.promote(1);
        tokio::time::advance(Duration::from_secs(400)).await;
        let mut checkpointed = BTreeSet::new();
        let mut steps = 0;
        let mut more = true;
        while more {
            let leases;
            (leases, more) = lessor.checkpoint(<[_]>::to_vec).unwrap();
            checkpointed.extend(leases.unwrap().into_iter().map(|(id, _)| id));
            steps += 1;
        }
        assert_eq!((checkpointed.len(), steps), (2_501, 3));
    }
}
