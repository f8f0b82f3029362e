//! Renewals and remaining times of leases, which only the leader knows.

use std::time::Duration;
use store_client::Error;
use store_types::Operation;
use tokio::time::Instant;

use super::{LEADER_POLL, REQUEST_TIMEOUT, Replica};
use crate::probe::{Bug, planted};
use crate::raft::forward::{self, LeaseRequest};

impl Replica {
    /// Renews a lease; 0 if there is no such lease.
    pub(crate) async fn lease_keep_alive(&self, id: i64) -> Result<i64, Error> {
        self.lease(|| LeaseRequest::KeepAlive(id)).await.map(|ttl| ttl.unwrap_or(0))
    }

    /// Seconds that a lease has left; `None` if there is no such lease.
    pub(crate) async fn lease_remaining(&self, id: i64) -> Result<Option<i64>, Error> {
        self.lease(|| LeaseRequest::Remaining(id)).await
    }

    async fn lease(&self, question: impl Fn() -> LeaseRequest) -> Result<Option<i64>, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let reply = match self.leadership.leader() {
                Some(leader) => {
                    let (question, limit) = (question(), deadline.saturating_duration_since(Instant::now()));
                    tokio::select! {
                        biased;
                        reply = forward::request_lease(&*self.transport, &leader, &question, limit) => reply,
                        // The lease could expire at the next leader before this call times out.
                        () = self.leadership.replaced(leader.id) => Err(Error::NOT_LEADER),
                    }
                }
                None => self.lease_here(question()).await,
            };
            match reply {
                Err(error) if error == Error::NOT_LEADER && Instant::now() < deadline => {
                    tokio::time::sleep(LEADER_POLL).await;
                }
                Err(error) if error == Error::NOT_LEADER => return Err(Error::NO_LEADER),
                reply => return reply,
            }
        }
    }

    /// Handles a request about a lease as the leader, after a quorum has confirmed that this member leads.
    pub(super) async fn lease_here(&self, question: LeaseRequest) -> Result<Option<i64>, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let reply = match (self.leadership.ready_term(), &question) {
                (Some(term), LeaseRequest::KeepAlive(id)) => self.renew(*id, term).await?,
                (Some(term), LeaseRequest::Remaining(id)) => {
                    self.confirm(term).await?;
                    self.lessor.remaining_seconds(*id, term)
                }
                (None, _) => None,
            };
            if let Some(reply) = reply {
                return Ok(reply);
            }
            // Leading, but the deadlines are not set up yet, or the lease is being granted or revoked.
            if !self.leadership.is_leader() || Instant::now() >= deadline {
                return Err(Error::NOT_LEADER);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Renews a lease in the term in which this member leads; `None` if the caller must try again.
    ///
    /// The lease is renewed first and the leadership confirmed afterwards: a leader elected later gives the lease its full
    /// time from a moment after the renewal.
    async fn renew(&self, id: i64, term: u64) -> Result<Option<Option<i64>>, Error> {
        let Some(renewal) = self.lessor.keep_alive(id, term) else { return Ok(None) };
        match renewal.checkpointed {
            // The next leader would use the checkpoint.
            Some(round) => {
                let reset = Operation::LeaseCheckpoint(vec![(id, 0)]);
                let reset = self.propose_in_term(reset, term).await;
                reset.map_err(|error| if error == Error::TIMEOUT { Error::NOT_LEADER } else { error })?;
                self.lessor.forget_checkpoint(id, round);
            }
            None if planted(Bug::RenewWithoutQuorum) => {}
            None => self.confirm(term).await?,
        }
        // A client may have revoked the lease meanwhile.
        let exists = self.state.mvcc().lease(id).is_some();
        if exists && renewal.ttl_seconds == 0 {
            // The lease was unknown at the renewal, but exists now: a follower can apply a grant before the leader.
            return Ok(None);
        }
        Ok(Some(Some(if exists { renewal.ttl_seconds } else { 0 })))
    }

    /// Confirms with a quorum that this member still leads in `term`.
    async fn confirm(&self, term: u64) -> Result<(), Error> {
        self.linearize().await.map_err(|error| if error == Error::TIMEOUT { Error::NOT_LEADER } else { error })?;
        // Another leader may have confirmed the read.
        if self.leadership.ready_term() == Some(term) { Ok(()) } else { Err(Error::NOT_LEADER) }
    }
}
