//! Dispatches the calls of other members.

use bytes::Bytes;
use openraft::raft::{AppendError, VoteRequest};
use std::time::{Duration, Instant};

use super::Replica;
use crate::peer::{Handler, Method, Target};
use crate::probe::{Bug, planted};
use crate::raft::codec;
use crate::raft::network::{self, AppendReply, TransferMessage, TransferReply, VoteReply};
use crate::raft::processes::{self, Candidate, Unconfirmed};
use crate::raft::snapshot::Message;
use crate::raft::stall::Stalled;
use crate::raft::types::{LogId, TypeConfig};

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
        // The peer server checks the ids for all methods except `Members`, whose caller may belong to another cluster.
        if method != Method::Members {
            self.bootstrap.record_caller(from);
        }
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
                if request.entries.is_empty() {
                    self.check_can_append().map_err(|error| text(&error))?;
                } else if let Some(index) = self.apply_backlog() {
                    self.state.wait_applied(index).await;
                }
                let response = self.raft.append_entries(request).await.map_err(|error| text(&error))?;
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    self.leadership.contact().renew();
                }
                Ok(codec::encode(&AppendReply::from(&response)))
            }
            Method::Vote => {
                let request = self.vote_request(from, &request).await?;
                let response = self.raft.vote(request).await.map_err(|error| text(&error))?;
                Ok(codec::encode(&VoteReply::from(&response)))
            }
            Method::PreVote => {
                let request = self.vote_request(from, &request).await?;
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

    /// Fails if a hanging disk keeps this member from accepting entries. openraft would still acknowledge heartbeats, and the leader
    /// would count on this member.
    fn check_can_append(&self) -> Result<(), Stalled> {
        match self.stall.check(Instant::now()) {
            Err(Stalled::Apply) if self.apply_backlog().is_none() => Ok(()),
            outcome => outcome,
        }
    }

    /// The entry that must be applied before further ones are accepted, if more than [`UNAPPLIED_BYTES_MAX`] of the log are not applied.
    fn apply_backlog(&self) -> Option<u64> {
        // An entry that is not committed may depend on the next append, so it cannot be waited for.
        let needed = self.log.before_last(UNAPPLIED_BYTES_MAX).min(self.log.committed()?.index);
        (self.state.applied_index() < needed).then_some(needed)
    }

    /// Reads a request for a vote. Fails if the candidate must not be elected.
    async fn vote_request(&self, from: u64, request: &Bytes) -> Result<VoteRequest<TypeConfig>, String> {
        let (message, candidate) = processes::decode_vote(request).map_err(|error| error.to_string())?;
        if let Some(candidate) = candidate
            && let Err(error) = self.confirm_process(from, candidate, message.last_log_id()).await
        {
            self.processes.log_rejection(from, &error);
            return Err(error.to_string());
        }
        let mut request = message.into_request(self.leadership.vote());
        if planted(Bug::VoteForShorterLog) {
            request.last_log_id = self.log.last().max(request.last_log_id);
        }
        self.known_committed.check(request.last_log_id).map_err(|error| error.to_string())?;
        Ok(request)
    }

    /// Checks that a candidate whose log ends with `last` is the process at the peer URLs of its member.
    ///
    /// On a slow link, the request can time out during this call. A later one needs no call, because a member without a leader greets
    /// the others regularly, at the URLs that it knows.
    async fn confirm_process(&self, from: u64, candidate: Candidate, last: Option<LogId>) -> Result<(), Unconfirmed> {
        if self.processes.has_responded(from, candidate.process_id) {
            return Ok(());
        }
        // The newer log has the newer URLs: this member may have been down while the candidate was moved. A leader that is being removed
        // has none.
        let has_newer_urls = last > self.log.last() && !candidate.peer_urls.is_empty();
        let reported = Target { id: from, urls: candidate.peer_urls };
        let target = if has_newer_urls { reported } else { self.peers.current(&reported) };
        match self.bootstrap.greet_one(&*self.transport, &target).await {
            Some(reply) if reply.process_id == candidate.process_id => Ok(()),
            Some(_) => Err(Unconfirmed::OtherProcess(target.urls.join(", "))),
            None => Err(Unconfirmed::Unreachable(target.urls.join(", "))),
        }
    }
}

fn begins_snapshot(request: &[u8]) -> bool {
    matches!(codec::decode::<Message>(request), Ok(Message::Begin { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Batch, Entry, Payload, Vote};
    use openraft::raft::AppendEntriesRequest;
    use store_types::etcdserverpb::PutRequest;
    use store_types::{Command, Operation};

    const LEADER: u64 = 7;
    const TERM: u64 = 100;

    /// Sends a committed entry, or a heartbeat without a payload. `None` if there is no response in time.
    async fn append(replica: &Replica, payload: Option<Payload>, limit: Duration) -> Option<Result<Bytes, String>> {
        let prev_log_id = replica.log.last();
        let log_id = LogId::new_term_index(TERM, prev_log_id.unwrap().index + 1);
        let leader_commit = payload.is_some().then_some(log_id);
        let entries = payload.map(|payload| Entry { log_id, payload }).into_iter().collect();
        let request =
            AppendEntriesRequest { vote: Vote::new_committed(TERM, LEADER), prev_log_id, entries, leader_commit };
        tokio::time::timeout(limit, replica.handle(LEADER, Method::Append, network::encode_append(&request))).await.ok()
    }

    /// Many threads, because each task that reads the index blocks one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 8)]
    async fn a_follower_accepts_no_entries_while_too_many_wait_to_be_applied() {
        const ENTRIES_MAX: u64 = (UNAPPLIED_BYTES_MAX >> 20) + 16;
        let (short, long) = (Duration::from_secs(2), Duration::from_secs(60));
        let folder = tempfile::tempdir().unwrap();
        let single = crate::Config::single(folder.path());
        let config = crate::Config { election_timeout: long, disk_stall_timeout: short / 2, ..single };
        let member = crate::start(config, &daemon::Supervisor::new()).await.unwrap();
        let store = member.local_store();
        let replica = store.replica();
        // The member proposes nothing after this entry.
        let deadline = Instant::now() + long;
        while replica.state.cluster_version() < store_types::version::NEWEST {
            assert!(Instant::now() < deadline, "the cluster version was not raised");
            tokio::task::yield_now().await;
        }
        let put = PutRequest { key: "key".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        let batch = Batch::new(vec![Command { time_unix_ms: 0, operation: Operation::Put(put) }], 1);
        let entry = || Some(Payload::Normal(batch.clone()));

        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let state = std::sync::Arc::clone(replica.state());
        let holder = std::thread::spawn(move || {
            let _index = state.mvcc();
            // The first call shows that the lock is held, and the second one waits until the sender is dropped.
            (released.recv(), released.recv())
        });
        release.send(()).unwrap();
        let mut accepted = 0;
        while accepted < ENTRIES_MAX && append(replica, entry(), short).await.is_some_and(|reply| reply.is_ok()) {
            accepted += 1;
        }
        let heartbeat = append(replica, None, short).await;
        drop(release);
        drop(holder.join());
        assert!(accepted < ENTRIES_MAX, "all entries were accepted");
        assert!(matches!(heartbeat, Some(Err(_))), "the leader counts on this member");
        append(replica, entry(), long).await.unwrap().unwrap();
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_greeting_has_the_term_of_its_sender() {
        let folder = tempfile::tempdir().unwrap();
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &daemon::Supervisor::new()).await.unwrap();
        member.client().put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
        let reply = member.local_store().replica().bootstrap.handle_greeting(2, &Bytes::new(), None).unwrap();
        let greeting: crate::peer::proto::Greeting = prost::Message::decode(reply).unwrap();
        assert!(greeting.term > 0 && greeting.term == greeting.last_term, "{greeting:?}");
        member.shut_down().await;
    }
}
