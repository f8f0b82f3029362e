//! Keeps a copy of a member, such as a clone of its machine, from being elected.
//!
//! A copy has the id of its original. It gets no calls, because these go to the member's peer URLs, but it can campaign. If the original
//! then votes for another candidate, the member counts twice, and a term has two leaders.
//!
//! So each start of a member gets a process id: a random number, not the id of the operating system. It is part of its greetings and of
//! its requests for votes. A member votes only for the process that has responded to a greeting at the candidate's peer URLs.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

use super::codec::{self, DecodeError};
use super::network::VoteMessage;

/// A rejected candidate asks again after each election timeout, so only some rejections are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The sender of a request for a vote. It follows the [`VoteMessage`], where earlier releases ignore it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) process_id: u64,
    /// Its peer URLs in its own membership.
    pub(super) peer_urls: Vec<String>,
}

/// The candidate is not known to be the process at the peer URLs of its member.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unconfirmed {
    #[error(
        "the candidate does not respond at its peer URLs ({0}): the network may block them, the member may have moved, or the \
         candidate may be a copy"
    )]
    Unreachable(String),
    #[error(
        "another process responds at the candidate's peer URLs ({0}): a copy of that member is running; stop the copy"
    )]
    OtherProcess(String),
}

/// The process ids of this member and of the others.
pub(crate) struct Processes {
    own: u64,
    /// By member id, the process that last responded at its peer URLs.
    responded: Mutex<BTreeMap<u64, u64>>,
    rejection_logged: Mutex<Option<Instant>>,
}

impl Processes {
    /// `own` is random.
    pub(super) fn new(own: u64) -> Self {
        Self { own, responded: Mutex::default(), rejection_logged: Mutex::default() }
    }

    pub(super) fn own(&self) -> u64 {
        self.own
    }

    /// Records the process that has responded to a call of this member.
    pub(super) fn record_response(&self, member_id: u64, process_id: u64) {
        self.responded.lock().insert(member_id, process_id);
    }

    pub(super) fn has_responded(&self, member_id: u64, process_id: u64) -> bool {
        self.responded.lock().get(&member_id) == Some(&process_id)
    }

    pub(super) fn log_rejection(&self, member_id: u64, error: &Unconfirmed) {
        let mut logged = self.rejection_logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(member = format!("{member_id:x}"), %error, "rejected a request for a vote");
        }
    }
}

/// Reads a request for a vote. Those of earlier releases have no [`Candidate`].
pub(super) fn decode_vote(request: &[u8]) -> Result<(VoteMessage, Option<Candidate>), DecodeError> {
    let message: VoteMessage = codec::decode(request)?;
    if request.len() == codec::encode(&message).len() {
        return Ok((message, None));
    }
    codec::decode(request).map(|(message, candidate)| (message, Some(candidate)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Vote;
    use openraft::raft::VoteRequest;

    #[test]
    fn releases_with_and_without_process_ids_read_each_others_requests() {
        let message = VoteMessage::from(&VoteRequest::new(Vote::new(4, 2), None));
        let candidate = Candidate { process_id: 7, peer_urls: vec!["http://a".into()] };
        let (old, new) = (codec::encode(&message), codec::encode(&(&message, &candidate)));
        assert_eq!(codec::encode(&codec::decode::<VoteMessage>(&new).unwrap()), old);
        assert_eq!(decode_vote(&old).unwrap().1, None);
        assert_eq!(decode_vote(&new).unwrap().1, Some(candidate));
        assert!(decode_vote(&new[..new.len() - 1]).is_err());
    }
}
