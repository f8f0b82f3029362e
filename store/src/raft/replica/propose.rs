//! Proposes commands and waits for their outcomes.

use std::time::Duration;
use store_client::Error;
use store_types::{CommandResponse, Operation};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{LEADER_POLL, REQUEST_TIMEOUT, Replica};
use crate::raft::proposal::{Proposal, ProposalResponse};
use crate::raft::proposer;

/// No attempt begins in this last part of the time: it could end without a response, and its outcome would be unknown.
const LAST_ATTEMPT: Duration = Duration::from_millis(500);

/// Receives the response to a queued command.
pub(crate) type Pending = oneshot::Receiver<ProposalResponse>;

impl Replica {
    /// Proposes a command, here or at the leader, and waits for its outcome.
    ///
    /// # Errors
    /// The state rejects the command; "too many requests" if the queue is full; "no leader" if there was none in time, in which
    /// case nothing happened; else the outcome is unknown.
    pub(crate) async fn propose(&self, operation: Operation) -> Result<CommandResponse, Error> {
        let _pending = self.metrics.proposal();
        let outcome = self.propose_until_taken(operation).await;
        if let Err(error) = &outcome
            && error.outcome_unknown() | [Error::NO_LEADER, Error::STOPPED].contains(error)
        {
            self.metrics.proposal_failed();
        }
        outcome
    }

    async fn propose_until_taken(&self, operation: Operation) -> Result<CommandResponse, Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut operation = operation;
        loop {
            match tokio::time::timeout_at(deadline, response(self.enqueue(operation, false, None))).await {
                Ok(ProposalResponse::Outcome(outcome, _)) => return outcome,
                Ok(ProposalResponse::NotProposed(returned)) => operation = *returned,
                Err(_) => return Err(Error::TIMEOUT),
            }
            if Instant::now() + LAST_ATTEMPT >= deadline {
                return Err(Error::NO_LEADER);
            }
            tokio::time::sleep(LEADER_POLL).await;
        }
    }

    /// Proposes a command only if this member leads.
    pub(crate) async fn propose_as_leader(&self, operation: Operation) -> Result<CommandResponse, Error> {
        match tokio::time::timeout(REQUEST_TIMEOUT, response(self.enqueue(operation, true, None))).await {
            Ok(ProposalResponse::Outcome(outcome, _)) => outcome,
            Ok(ProposalResponse::NotProposed(_)) => Err(Error::NOT_LEADER),
            Err(_) => Err(Error::TIMEOUT),
        }
    }

    /// Proposes a command only if this member leads in `term` when the entry is made.
    pub(crate) async fn propose_in_term(&self, operation: Operation, term: u64) -> Result<CommandResponse, Error> {
        outcome_in_term(self.enqueue(operation, true, Some(term))).await
    }

    /// Queues a command. Commands are in the log in the order in which they were queued.
    pub(crate) fn enqueue(&self, operation: Operation, as_leader: bool, term: Option<u64>) -> Result<Pending, Error> {
        let share = self.waiting_bytes.take(proposer::weight(&operation)).ok_or(Error::TOO_MANY_REQUESTS)?;
        let (reply, outcome) = oneshot::channel();
        match self.proposals.try_send(Proposal { operation, reply, as_leader, term, share }) {
            Ok(()) => {
                self.returning_writers.arrive();
                Ok(outcome)
            }
            Err(mpsc::error::TrySendError::Full(_)) => Err(Error::TOO_MANY_REQUESTS),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(Error::STOPPED),
        }
    }
}

/// Waits for the response to a queued command, for as long as that takes.
pub(super) async fn response(pending: Result<Pending, Error>) -> ProposalResponse {
    let failed = |error| ProposalResponse::Outcome(Err(error), 0);
    match pending {
        Ok(reply) => reply.await.unwrap_or_else(|_| failed(Error::LEADER_CHANGED)),
        Err(error) => failed(error),
    }
}

/// Waits for the outcome of a command that was queued for one term.
pub(crate) async fn outcome_in_term(pending: Result<Pending, Error>) -> Result<CommandResponse, Error> {
    match tokio::time::timeout(REQUEST_TIMEOUT, pending?).await {
        Ok(Ok(ProposalResponse::Outcome(outcome, _))) => outcome,
        Ok(Ok(ProposalResponse::NotProposed(_))) => Err(Error::NOT_LEADER),
        Ok(Err(_)) => Err(Error::LEADER_CHANGED),
        Err(_) => Err(Error::TIMEOUT),
    }
}
