//! A client's command that waits to be proposed.

use store_client::Error;
use store_types::Operation;
use tokio::sync::oneshot;

use super::budget::Share;
use super::types::Outcome;

/// A command, with the channel for its response.
pub(crate) struct Proposal {
    pub(crate) operation: Operation,
    pub(crate) reply: oneshot::Sender<ProposalResponse>,
    /// Fail if this member does not lead, instead of forwarding.
    pub(crate) as_leader: bool,
    /// Fail unless this member leads in this term.
    pub(crate) term: Option<u64>,
    /// Its share of `proposer::QUEUE_BYTES_MAX`.
    pub(crate) share: Share,
}

/// Response to a proposed command.
pub(crate) enum ProposalResponse {
    /// The outcome, and the index of the command's entry (0 if there is none).
    Outcome(Outcome, u64),
    /// No leader accepted the command, so it is in no log and can be proposed again.
    NotProposed(Box<Operation>),
}

/// Sends an error to all waiting clients.
pub(super) fn fail_all(waiting: impl IntoIterator<Item = oneshot::Sender<ProposalResponse>>, error: &Error) {
    for reply in waiting {
        // Sending fails if the client has left.
        let _ = reply.send(ProposalResponse::Outcome(Err(error.clone()), 0));
    }
}
