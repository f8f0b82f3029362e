//! Proposes the revocation of expired leases, and checkpoints of long ones.

use std::sync::Arc;
use std::time::Duration;
use store_types::Operation;
use store_types::etcdserverpb::LeaseRevokeRequest;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Lessor;
use crate::raft::{Replica, outcome_in_term};

/// Revocations proposed at a time; the next follow when these are done.
const REVOKE_MAX: usize = 256;
/// Leases that one step of a round of checkpoints visits, and the pause before the next step, as in etcd.
const CHECKPOINTS_MAX: usize = 1_000;
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two rounds, and how long a lease must be to be checkpointed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// How long the task waits after a proposal failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Lessor {
    /// Expired leases whose revocation is not under way yet. They count as being revoked from now on.
    pub(super) fn take_expired(&self, max: usize) -> Vec<i64> {
        let now = self.now();
        let mut inner = self.inner.lock();
        let Some(primary) = inner.as_mut() else { return Vec::new() };
        let wanted = max + primary.expiring.len();
        let mut due = primary.deadlines.due(now, wanted);
        due.retain(|id| !primary.expiring.contains(id));
        due.truncate(max);
        primary.expiring.extend(&due);
        due
    }

    /// Those of `leases` that still wait for their revocation. The id of one that has ended may belong to a new lease.
    pub(super) fn still_expiring(&self, mut leases: Vec<i64>) -> Vec<i64> {
        let inner = self.inner.lock();
        leases.retain(|id| inner.as_ref().is_some_and(|primary| primary.expiring.contains(id)));
        leases
    }

    fn next_deadline(&self) -> Option<Instant> {
        let inner = self.inner.lock();
        let primary = inner.as_ref()?;
        let next = primary.deadlines.iter().find(|(id, _)| !primary.expiring.contains(id))?;
        Some(self.origin + next.1)
    }

    /// One step of a round of checkpoints: hands the long leases with what is left of them to `propose`, if there are any.
    /// Returns its result and whether the round goes on; `None` if this member does not lead.
    ///
    /// `propose` must queue the command at once, under the lock: a renewal that comes later resets the checkpoint with a
    /// command that is queued behind it.
    pub(super) fn checkpoint<T>(&self, propose: impl FnOnce(&[(i64, i64)]) -> T) -> Option<(Option<T>, bool)> {
        let now = self.now();
        let mut inner = self.inner.lock();
        let primary = inner.as_mut()?;
        if primary.next_checkpoint == i64::MIN {
            primary.round += 1;
        }
        let mut checkpoints = Vec::new();
        let next = {
            let mvcc = self.state.mvcc();
            let mut leases = mvcc.leases_from(primary.next_checkpoint);
            for lease in leases.by_ref().take(CHECKPOINTS_MAX) {
                if lease.ttl_seconds <= CHECKPOINT_INTERVAL.as_secs() as i64 {
                    continue;
                }
                let Some(left) = primary.deadlines.remaining(lease.id, now) else { continue };
                // Rounded up: the next leader must not end it early.
                let left = left.as_secs() as i64 + i64::from(left.subsec_nanos() > 0);
                if left > 0 && left < lease.ttl_seconds {
                    checkpoints.push((lease.id, left));
                }
            }
            leases.next().map(|lease| lease.id)
        };
        primary.next_checkpoint = next.unwrap_or(i64::MIN);
        primary.checkpointed.extend(checkpoints.iter().map(|(id, _)| (*id, primary.round)));
        let proposed = (!checkpoints.is_empty()).then(|| propose(&checkpoints));
        Some((proposed, next.is_some()))
    }
}

/// Runs until `stop`: keeps the deadlines while this member leads.
pub(crate) async fn run(replica: Arc<Replica>, stop: CancellationToken) -> Result<(), std::convert::Infallible> {
    let lessor = Arc::clone(replica.lessor());
    let mut leading = None;
    let mut leadership = replica.leadership();
    let mut next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
    let mut revocations = Revocations::default();
    loop {
        let term = leadership.ready_term();
        if term != leading {
            leading = term;
            match term {
                Some(term) => lessor.promote(term),
                None => lessor.demote(),
            }
            next_checkpoint = Instant::now() + CHECKPOINT_INTERVAL;
            revocations = Revocations::default();
        }
        let due = revocations.next(lessor.next_deadline());
        let wake = due.unwrap_or(next_checkpoint).min(next_checkpoint);
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = leadership.changed() => continue,
            () = lessor.changed.notified(), if leading.is_some() => {}
            () = sleep_until(wake), if leading.is_some() => {}
        }
        let Some(term) = leading else { continue };
        if Instant::now() >= next_checkpoint {
            let more = checkpoint(&replica, &lessor, term).await;
            next_checkpoint = Instant::now() + if more { CHECKPOINT_PAUSE } else { CHECKPOINT_INTERVAL };
        }
        if revocations.retry_at.is_none_or(|at| at <= Instant::now()) {
            revocations.propose(&replica, &lessor, term).await;
        }
    }
}

/// The revocations of one term.
#[derive(Default)]
struct Revocations {
    /// Leases whose revocation has failed. They are revoked again and never renewed: this attempt or an earlier one may be in
    /// the log, and cannot be taken back.
    failed: Vec<i64>,
    /// After a failure.
    retry_at: Option<Instant>,
}

impl Revocations {
    /// Time of the next revocation, given the next deadline of a lease.
    fn next(&self, deadline: Option<Instant>) -> Option<Instant> {
        let next = if self.failed.is_empty() { deadline? } else { Instant::now() };
        Some(self.retry_at.map_or(next, |at| next.max(at)))
    }

    async fn propose(&mut self, replica: &Replica, lessor: &Lessor, term: u64) {
        self.retry_at = None;
        let mut due = lessor.still_expiring(std::mem::take(&mut self.failed));
        due.extend(lessor.take_expired(REVOKE_MAX.saturating_sub(due.len())));
        let revocations =
            due.iter().map(|id| replica.propose_in_term(Operation::LeaseRevoke(LeaseRevokeRequest { id: *id }), term));
        for (id, outcome) in due.iter().zip(futures::future::join_all(revocations).await) {
            match outcome {
                Ok(_) | Err(store_client::Error { code: store_client::Code::NotFound, .. }) => continue,
                Err(error) => tracing::debug!(lease = id, %error, "failed to revoke an expired lease; retrying"),
            }
            self.failed.push(*id);
            self.retry_at = Some(Instant::now() + RETRY_DELAY);
        }
    }
}

/// One step of a round; returns whether the round goes on.
async fn checkpoint(replica: &Replica, lessor: &Lessor, term: u64) -> bool {
    let propose =
        |leases: &[(i64, i64)]| replica.enqueue(Operation::LeaseCheckpoint(leases.to_vec()), true, Some(term));
    let Some((proposed, more)) = lessor.checkpoint(propose) else { return false };
    if let Some(pending) = proposed
        && let Err(error) = outcome_in_term(pending).await
    {
        tracing::debug!(%error, "failed to write a lease checkpoint");
    }
    more
}
