//! Requests that a follower forwards to the leader: commands, read indexes, leases.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use store_client::{Code, Error};
use store_types::encoding::{self, Encoding, Input, Output};
use store_types::{CommandResponse, Operation};

use super::codec;
use super::message_id::MessageId;
use super::proposal::{Proposal, ProposalResponse, fail_all};
use super::records::VoteRecord;
use super::returning::ReturningClients;
use super::types::Vote;
use crate::peer::{CallError, Method, Target, Transport};
use crate::state::State;

/// The first cluster version in which messages carry an id.
pub(super) const VERSION_WITH_ID: u8 = 2;

/// Commands on their way to the leader.
pub(super) struct ForwardRequest {
    pub(super) operations: Vec<Operation>,
    /// `None` if the sender knows only an older cluster version.
    pub(super) id: Option<MessageId>,
}

impl Encoding for ForwardRequest {
    fn write(&self, out: &mut impl Output) {
        self.operations.write(out);
        if let Some(id) = self.id {
            (id.sender, id.number).write(out);
        }
    }

    fn read(input: &mut Input) -> Result<Self, encoding::DecodeError> {
        let operations = Encoding::read(input)?;
        let id = match input.version() {
            ..VERSION_WITH_ID => None,
            _ => Some(Encoding::read(input)?),
        };
        Ok(Self { operations, id: id.map(|(sender, number)| MessageId { sender, number }) })
    }
}

/// Response to forwarded commands: index of the last entry that contains one of them, and their outcomes.
pub(super) type ForwardResponse = (u64, Vec<Result<CommandResponse, WireError>>);

/// [`Error`] between members.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireError {
    code: i32,
    message: String,
}

impl Encoding for WireError {
    fn write(&self, out: &mut impl Output) {
        self.code.write(out);
        self.message.write(out);
    }

    fn read(input: &mut Input) -> Result<Self, encoding::DecodeError> {
        Ok(Self { code: Encoding::read(input)?, message: Encoding::read(input)? })
    }
}

/// A question about a lease.
#[derive(Serialize, Deserialize)]
pub(super) enum LeaseRequest {
    KeepAlive(i64),
    Remaining(i64),
}

/// Sends commands to the leader. The clients get their responses when this member has applied the commands too, so that they
/// can read their own writes here.
///
/// The message is sent once. Without a response, the clients get an error that means an unknown outcome. If it could not be
/// sent at all, as after the end of the leader's process, the commands return to their clients, which wait for the next leader.
pub(super) async fn send(
    transport: &dyn Transport,
    state: &State,
    returning: &ReturningClients,
    leader: Target,
    id: MessageId,
    proposals: Vec<Proposal>,
    limit: Duration,
) {
    let version = state.cluster_version();
    let (operations, waiting): (Vec<_>, Vec<_>) =
        proposals.into_iter().map(|proposal| (proposal.operation, proposal.reply)).unzip();
    let message = ForwardRequest { operations, id: (version >= VERSION_WITH_ID).then_some(id) };
    let reply = transport.call(&leader, Method::Propose, codec::encode_in(version, &message), limit).await;
    let forwarded = match reply {
        Ok(reply) => codec::decode_in::<ForwardResponse>(&reply)
            .map_err(|_| Error::new(Code::Internal, "etcdserver: malformed response from the leader")),
        Err(CallError::NotConnected(_)) => {
            for (operation, reply) in message.operations.into_iter().zip(waiting) {
                // Sending fails if the client has left.
                let _ = reply.send(ProposalResponse::NotProposed(Box::new(operation)));
            }
            return;
        }
        Err(CallError::Rejected(reason)) => Err(Error::new(Code::Unavailable, format!("etcdserver: {reason}"))),
        // It may or may not have been delivered.
        Err(CallError::Unreachable(_) | CallError::Timeout) => Err(Error::TIMEOUT),
    };
    let (index, outcomes) = match forwarded {
        Ok(forwarded) => forwarded,
        Err(error) => return fail_all(waiting, &error),
    };
    if tokio::time::timeout(limit, state.wait_applied(index)).await.is_err() {
        tracing::debug!(index, "responding before this member has applied the forwarded commands");
    }
    returning.expect(waiting.len());
    for ((operation, reply), outcome) in message.operations.into_iter().zip(waiting).zip(outcomes) {
        // Sending fails if the client has left.
        let _ = reply.send(match outcome {
            Err(error) if error.is_not_leader() => ProposalResponse::NotProposed(Box::new(operation)),
            outcome => ProposalResponse::Outcome(outcome.map_err(Error::from), index),
        });
    }
}

/// Requests an index from the leader that covers everything committed now. Leaders of earlier releases ignore the vote.
pub(super) async fn request_read_index(
    transport: &dyn Transport,
    leader: &Target,
    vote: Option<Vote>,
    limit: Duration,
) -> Result<u64, Error> {
    let request = vote.map_or_else(Bytes::new, |vote| codec::encode(&VoteRecord::from(&vote)));
    let reply = transport.call(leader, Method::ReadIndex, request, limit).await;
    reply.ok().and_then(|reply| codec::decode(&reply).ok()).ok_or(Error::NO_LEADER)
}

/// Sends a question about a lease to the leader; `None` if the lease does not exist.
///
/// # Errors
/// "not leader" also if the connection fails: unlike a command, the question may be sent again.
pub(super) async fn request_lease(
    transport: &dyn Transport,
    leader: &Target,
    question: &LeaseRequest,
    limit: Duration,
) -> Result<Option<i64>, Error> {
    let reply = transport.call(leader, Method::Lease, codec::encode(question), limit).await;
    let reply = reply.map_err(|error| match error {
        CallError::NotConnected(_) | CallError::Unreachable(_) => Error::NOT_LEADER,
        CallError::Timeout | CallError::Rejected(_) => Error::TIMEOUT,
    })?;
    let reply: Result<Option<i64>, WireError> = codec::decode(&reply).map_err(|_| Error::TIMEOUT)?;
    reply.map_err(Error::from)
}

impl WireError {
    fn is_not_leader(&self) -> bool {
        self.message == Error::NOT_LEADER.message
    }
}

impl From<Error> for WireError {
    fn from(error: Error) -> Self {
        Self { code: error.code as i32, message: error.message.into_owned() }
    }
}

impl From<WireError> for Error {
    fn from(error: WireError) -> Self {
        Self::new(code(error.code), error.message)
    }
}

fn code(number: i32) -> Code {
    const ALL: [Code; 14] = [
        Code::Canceled,
        Code::Unknown,
        Code::InvalidArgument,
        Code::DeadlineExceeded,
        Code::NotFound,
        Code::PermissionDenied,
        Code::ResourceExhausted,
        Code::FailedPrecondition,
        Code::OutOfRange,
        Code::Unimplemented,
        Code::Internal,
        Code::Unavailable,
        Code::DataLoss,
        Code::Unauthenticated,
    ];
    ALL.into_iter().find(|code| *code as i32 == number).unwrap_or(Code::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_errors_survive_encoding() {
        for error in Error::DOCUMENTED {
            let wire: WireError = codec::decode(&codec::encode(&WireError::from(error.clone()))).unwrap();
            assert_eq!(Error::from(wire), *error);
        }
    }
}
