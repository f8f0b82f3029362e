//! Dispatches the calls of other members.

use bytes::Bytes;
use openraft::raft::{AppendError, VoteRequest};
use std::time::{Duration, Instant};

use super::Replica;
use crate::peer::{Handler, Method};
use crate::probe::{Bug, planted};
use crate::raft::codec;
use crate::raft::network::{self, AppendReply, TransferMessage, TransferReply, VoteMessage, VoteReply};
use crate::raft::snapshot::Message;
use crate::raft::stall::Stalled;
use crate::raft::types::TypeConfig;

const PAUSED: &str = "this member is paused: its disk is almost full";
/// Delay before a paused member rejects entries, because the leader reads and sends them again after each rejection. Shorter than
/// the timeout of the call.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// Bytes of the log by which applying may lag on a follower. Beyond that, the leader's next entries wait. openraft reads up to 1,024
/// committed entries into memory at once, whatever their size.
const UNAPPLIED_BYTES_MAX: u64 = 64 << 20;

#[async_trait::async_trait]
impl Handler for Replica {
    async fn handle(&self, from: u64, method: Method, request: Bytes) -> Result<Bytes, String> {
        let request_bytes = request.len() as u64;
        let outcome = self.dispatch(from, method, request).await;
        self.metrics.network().update_peer(from, |series| {
            series.received_bytes.inc_by(request_bytes);
            series.sent_bytes.inc_by(outcome.as_ref().map_or(0, Bytes::len) as u64);
        });
        outcome
    }
}

impl Replica {
    async fn dispatch(&self, from: u64, method: Method, request: Bytes) -> Result<Bytes, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        if matches!(method, Method::Append | Method::Vote | Method::PreVote | Method::TransferLeader | Method::Snapshot)
        {
            self.bootstrap.check().await?;
        }
        match method {
            Method::Append => {
                let request = network::decode_append(&request, self.supported_version).map_err(|error| text(&error))?;
                self.known_committed.raise(request.leader_commit);
                if self.is_paused() {
                    if !request.entries.is_empty() {
                        tokio::time::sleep(REJECTION_DELAY).await;
                    }
                    return Err(PAUSED.into());
                }
                // openraft acknowledges a heartbeat without waiting for the disk, so the leader would count on this member.
                if request.entries.is_empty() && self.stall.check(Instant::now()) == Err(Stalled::Write) {
                    return Err(Stalled::Write.to_string());
                }
                if !request.entries.is_empty() {
                    self.wait_for_apply_backlog().await;
                }
                let response = self.raft.append_entries(request).await.map_err(|error| text(&error))?;
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    self.leadership.contact().renew();
                }
                Ok(codec::encode(&AppendReply::from(&response)))
            }
            Method::Vote => {
                let request = self.vote_request(&request)?;
                let response = self.raft.vote(request).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&VoteReply::from(&response)))
            }
            Method::PreVote => {
                let request = self.vote_request(&request)?;
                let response = self.raft.pre_vote(request).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&VoteReply::from(&response)))
            }
            Method::TransferLeader if !self.may_campaign() => Err("this member is paused or suspended".into()),
            Method::TransferLeader => {
                let request: TransferMessage = codec::decode(&request).map_err(|error| text(&error))?;
                let response = self.raft.handle_transfer_leader(request.into()).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&TransferReply::from(response)))
            }
            // A snapshot under way may finish: that releases the space of the old database.
            Method::Snapshot if self.is_paused() && begins_snapshot(&request) => Err(PAUSED.into()),
            Method::Snapshot => {
                let reply = self.receiver.receive(&self.state, &self.raft, &request).await;
                if reply.is_ok() {
                    self.leadership.contact().renew();
                }
                reply
            }
            Method::Propose => self.handle_forwarded(&request).await,
            Method::ReadIndex if self.state.is_suspended() => Err("the database of this member is damaged".into()),
            Method::ReadIndex => self.handle_read_index(from, &request).await,
            Method::Lease => self.handle_lease(&request).await,
            Method::Describe => Ok(codec::encode(&self.client_urls)),
            Method::Compare => self.handle_compare(&request).await,
            Method::Space => self.handle_space(from, &request).await,
            Method::Members => Ok(codec::encode(&self.known_cluster())),
            Method::ChangeMembers => self.handle_change(&request).await,
            Method::Greet => self.bootstrap.handle_greeting(from, &request, self.acknowledged_by(from)),
        }
    }

    /// Waits while committed entries before the last [`UNAPPLIED_BYTES_MAX`] of the log are not applied.
    async fn wait_for_apply_backlog(&self) {
        // An entry that is not committed may depend on this append, so it cannot be waited for.
        let Some(committed) = self.log.committed() else { return };
        let needed = self.log.before_last(UNAPPLIED_BYTES_MAX).min(committed.index);
        if self.state.applied_index() < needed {
            self.state.wait_applied(needed).await;
        }
    }

    /// Reads a request for a vote. Fails if the candidate must not be elected.
    fn vote_request(&self, request: &Bytes) -> Result<VoteRequest<TypeConfig>, String> {
        let message: VoteMessage = codec::decode(request).map_err(|error| error.to_string())?;
        let mut request = message.into_request(self.leadership.vote());
        if planted(Bug::VoteForShorterLog) {
            request.last_log_id = self.log.last().max(request.last_log_id);
        }
        self.known_committed.check(request.last_log_id).map_err(|error| error.to_string())?;
        Ok(request)
    }
}

fn begins_snapshot(request: &[u8]) -> bool {
    matches!(codec::decode::<Message>(request), Ok(Message::Begin { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Batch, Entry, LogId, Payload, Vote};
    use openraft::raft::AppendEntriesRequest;
    use store_types::etcdserverpb::PutRequest;
    use store_types::{Command, Operation};

    /// Many threads, because each task that reads the index blocks one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 8)]
    async fn a_follower_accepts_no_entries_while_too_many_wait_to_be_applied() {
        const TERM: u64 = 100;
        let folder = tempfile::tempdir().unwrap();
        let config =
            crate::Config { election_timeout: Duration::from_secs(60), ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &daemon::Supervisor::new()).await.unwrap();
        let store = member.local_store();
        let replica = store.replica();
        let put = PutRequest { key: "key".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        let batch = Batch::new(vec![Command { time_unix_ms: 0, operation: Operation::Put(put) }], 1);
        let is_accepted = async |limit: Duration| {
            let prev_log_id = replica.log.last();
            let log_id = LogId::new_term_index(TERM, prev_log_id.unwrap().index + 1);
            let entries = vec![Entry { log_id, payload: Payload::Normal(batch.clone()) }];
            let vote = Vote::new_committed(TERM, 7);
            let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: Some(log_id) };
            tokio::time::timeout(limit, replica.handle(7, Method::Append, network::encode_append(&request)))
                .await
                .is_ok()
        };

        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let state = std::sync::Arc::clone(replica.state());
        let holder = std::thread::spawn(move || {
            let _index = state.mvcc();
            (released.recv(), released.recv())
        });
        release.send(()).unwrap();
        let mut accepted = 0;
        while accepted < 80 && is_accepted(Duration::from_secs(2)).await {
            accepted += 1;
        }
        drop(release);
        drop(holder.join());
        assert!(accepted < 80);
        assert!(is_accepted(Duration::from_secs(20)).await);
        member.shut_down().await;
    }
}
