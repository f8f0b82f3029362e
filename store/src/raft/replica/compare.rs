//! Compares the database with those of the other members, and repairs one that differs.
//!
//! A member with a damaged database is taken out of service: it rejects clients, proposes nothing, and goes on with the log. The
//! leader sends it a snapshot, which replaces the whole database.

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use store_mvcc::Revision;

use super::Replica;
use crate::peer::{Method, Target};
use crate::raft::codec;
use crate::raft::snapshot::{self, SendError};
use crate::state::Piece;

/// How long another member may take to hash a part of its database.
const HASH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another member may take to report if it is suspended.
const SUSPENSION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long another member may take to apply an entry and report its revisions.
const REVISIONS_TIMEOUT: Duration = Duration::from_secs(1);

/// A question to another member.
#[derive(Serialize, Deserialize)]
enum Question {
    /// The hash of a part of the history: first revision, the first one after it, and the compacted revision.
    Hash { from: (i64, i64), to: (i64, i64), compacted: i64 },
    /// Reports to the member that its database is damaged.
    Suspend,
    /// The response is [`Finding::Damaged`] if the member is suspended, otherwise [`Finding::Unknown`]. Older releases reject this
    /// question.
    IsSuspended,
    /// The hash of the current and the compacted revision after an entry of the log. Older releases reject this question.
    Revisions { index: u64 },
}

/// A member's response to a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Finding {
    Hash(u32),
    /// It did not respond, or cannot compare this part now.
    Unknown,
    /// It cannot read its database, or is out of service.
    Damaged,
}

impl Replica {
    /// Compares a part of the history with all other members. `own` is the hash of this one.
    pub(crate) async fn compare(&self, piece: &Piece, own: u32) -> Vec<(u64, Finding)> {
        let pair = |revision: Revision| (revision.main, revision.sub);
        let question = Question::Hash { from: pair(piece.from), to: pair(piece.to), compacted: piece.compacted };
        self.ask_all(&question, own, HASH_TIMEOUT).await
    }

    /// Compares the revisions after the last applied entry with all other members.
    pub(crate) async fn compare_revisions(&self) -> Option<Vec<(u64, Finding)>> {
        let index = self.state.applied_index();
        let own = self.state.recent().hash_at(index)?;
        Some(self.ask_all(&Question::Revisions { index }, own, REVISIONS_TIMEOUT).await)
    }

    async fn ask_all(&self, question: &Question, own: u32, timeout: Duration) -> Vec<(u64, Finding)> {
        let question = codec::encode(question);
        join_all(self.members().into_iter().map(|(id, node, _)| {
            let question = question.clone();
            async move {
                if id == self.identity.member_id {
                    return (id, Finding::Hash(own));
                }
                let target = Target { id, urls: node.peer_urls };
                let reply = self.transport.call(&target, Method::Compare, question, timeout).await;
                (id, reply.ok().and_then(|reply| codec::decode(&reply).ok()).unwrap_or(Finding::Unknown))
            }
        }))
        .await
    }

    /// Asks the other voters whose ids match `filter` if any has an intact database. `None` if none of them responds.
    pub(super) async fn has_intact_voter(&self, filter: impl Fn(u64) -> bool) -> Option<bool> {
        let mut voters = self.members();
        voters.retain(|(id, _, is_learner)| *id != self.identity.member_id && !is_learner && filter(*id));
        let voters: Vec<_> = voters.into_iter().map(|(id, node, _)| Target { id, urls: node.peer_urls }).collect();
        let question = codec::encode(&Question::IsSuspended);
        let mut calls = Vec::new();
        for voter in &voters {
            calls.push(self.transport.call(voter, Method::Compare, question.clone(), SUSPENSION_TIMEOUT));
        }
        let replies = join_all(calls).await;
        let findings: Vec<Finding> = replies.iter().flatten().filter_map(|reply| codec::decode(reply).ok()).collect();
        (!findings.is_empty()).then(|| findings.iter().any(|finding| *finding != Finding::Damaged))
    }

    /// Handles the leader's request for a comparison.
    pub(super) async fn handle_compare(&self, request: &Bytes) -> Result<Bytes, String> {
        let question: Question = codec::decode(request).map_err(|error| error.to_string())?;
        let finding = match question {
            Question::Suspend => {
                self.suspend();
                Finding::Damaged
            }
            Question::Hash { .. } | Question::IsSuspended if self.state.is_suspended() => Finding::Damaged,
            Question::IsSuspended => Finding::Unknown,
            Question::Revisions { index } => {
                let _ = tokio::time::timeout(REVISIONS_TIMEOUT, self.state.wait_applied(index)).await;
                // Not `Damaged`: equal revisions of the others are no reason to copy the leader's database to a suspended member.
                let hash = self.state.recent().hash_at(index).filter(|_| !self.state.is_suspended());
                hash.map_or(Finding::Unknown, Finding::Hash)
            }
            Question::Hash { from, to, compacted } => {
                let (from, to) = (Revision::new(from.0, from.1), Revision::new(to.0, to.1));
                let (state, piece) = (Arc::clone(&self.state), Piece { from, to, compacted, is_last: false });
                let hashed = crate::blocking::run(move || state.hash_piece(&piece)).await;
                match hashed.map_err(|error| error.to_string())? {
                    Ok(hash) => hash.map_or(Finding::Unknown, Finding::Hash),
                    Err(error) => {
                        tracing::error!(%error, "failed to read the database");
                        Finding::Damaged
                    }
                }
            }
        };
        Ok(codec::encode(&finding))
    }

    /// Takes this member out of service until its database is replaced, also after a restart.
    pub(crate) fn suspend(&self) {
        self.suspend_until_restart();
        self.mark_damaged();
    }

    /// Begins to write the file `DAMAGED`, if this member is suspended. [`Self::watch_suspension`] retries after a failure.
    pub(super) fn mark_damaged(&self) {
        let Some(damaged) = self.state.claim_damage_mark() else { return };
        let state = Arc::clone(&self.state);
        // Not awaited: the disk may hang, and a leader must transfer its leadership now.
        drop(crate::blocking::run(move || {
            if let Err(error) = damaged.mark_damaged()
                && state.release_damage_mark(&damaged)
            {
                tracing::error!(%error, "failed to mark the database as damaged; retrying without further messages");
            }
        }));
    }

    /// Like [`Self::suspend`], but does not write the file `DAMAGED`.
    pub(crate) fn suspend_until_restart(&self) {
        if self.state.suspend() {
            self.update_elections();
            tracing::error!("the database of this member is damaged: it rejects clients until it is repaired");
        }
    }

    /// Takes a member out of service and replaces its database by that of this one.
    pub(crate) async fn repair(&self, id: u64) -> Result<(), SendError> {
        let Some((_, node, _)) = self.members().into_iter().find(|(member, ..)| *member == id) else { return Ok(()) };
        let target = Target { id, urls: node.peer_urls };
        let suspend = codec::encode(&Question::Suspend);
        self.transport.call(&target, Method::Compare, suspend, HASH_TIMEOUT).await?;
        // A member receives one snapshot at a time. A repair would cancel the regular one, which also ends the suspension.
        if self.acknowledged_by(id) < self.log.purged() {
            return Err(SendError::Behind);
        }
        snapshot::send_repair(
            &*self.transport,
            &target,
            self.inputs.random(),
            &self.checkpoints,
            &self.state.snapshot_meta(),
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::task::Poll;
    use std::time::Duration;
    use store_client::Error;
    use store_types::Operation;

    use crate::peer::{Handler, Method};
    use crate::raft::records::SnapshotMetaRecord;
    use crate::raft::snapshot::Message;
    use crate::raft::{Replica, codec};
    use futures::StreamExt;
    use std::sync::Arc;
    use store_client::WatchEvent;

    async fn start(folder: &Path) -> crate::Member {
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder) };
        crate::start(config, &daemon::Supervisor::new()).await.unwrap()
    }

    #[tokio::test]
    async fn only_a_suspension_with_a_mark_survives_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        member.local_store().replica().suspend_until_restart();
        assert!(member.local_store().check_intact().is_err());
        member.shut_down().await;

        let member = start(folder.path()).await;
        assert!(member.local_store().check_intact().is_ok());
        member.local_store().replica().suspend();
        member.shut_down().await;

        let member = start(folder.path()).await;
        assert!(member.local_store().check_intact().is_err());
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_suspension_after_a_read_error_is_marked_when_a_leader_reports_the_damage() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        member.local_store().replica().suspend_until_restart();
        member.local_store().replica().suspend();
        member.shut_down().await;

        let member = start(folder.path()).await;
        assert!(member.local_store().check_intact().is_err());
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_suspended_leader_is_not_ready_and_proposes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        let store = member.local_store();
        let replica = store.replica();
        assert!(replica.propose_as_leader(Operation::Noop).await.is_ok());
        replica.suspend_until_restart();
        assert_eq!(replica.propose_as_leader(Operation::Noop).await.err(), Some(Error::NOT_LEADER));
        assert_eq!(replica.leadership().ready_term(), None);
        member.shut_down().await;
    }

    /// The client of the watch may have read wrong rows.
    #[tokio::test]
    async fn a_suspension_cancels_a_quiet_watch_as_compacted() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        let mut watch = member.client().watch(Default::default()).await.unwrap();
        let Some(WatchEvent::Created { revision }) = watch.next().await else { panic!("the watch was not created") };
        let suspend = async {
            tokio::task::yield_now().await;
            member.local_store().replica().suspend_until_restart();
        };
        let (event, ()) = tokio::join!(tokio::time::timeout(Duration::from_secs(20), watch.next()), suspend);
        let Ok(Some(WatchEvent::Canceled { compact_revision, .. })) = event else { panic!("{event:?}") };
        assert!(compact_revision > revision + 1, "the client would resume without reading again");
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_suspended_member_reports_that_it_is_cut_off() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        assert!(!member.client().is_cut_off());
        member.local_store().replica().suspend_until_restart();
        assert!(member.client().is_cut_off());
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_failed_write_of_the_mark_is_retried() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        let store = member.local_store();
        let state = store.replica().state();
        // A directory in place of the temporary file makes the write fail.
        let obstacle = folder.path().join("state/generation-1/DAMAGED.tmp");
        std::fs::create_dir(&obstacle).unwrap();
        let mut suspension = state.subscribe_suspension();
        store.replica().suspend();
        let retried = async {
            while !state.has_damage_mark_failed() {
                suspension.changed().await.unwrap();
            }
            std::fs::remove_dir(&obstacle).unwrap();
            while state.has_damage_mark_failed() {
                suspension.changed().await.unwrap();
            }
            // No event reports the end of the write.
            while !obstacle.with_extension("").exists() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), retried).await.expect("the write is not retried");
        member.shut_down().await;
    }

    /// Suspends the member and sends it a copy of its own database. Returns the request that completes the repair.
    async fn begin_repair(replica: &Arc<Replica>) -> bytes::Bytes {
        let state = replica.state();
        let send = |message: Message| replica.handle(0, Method::Snapshot, codec::encode(&message));
        let meta = SnapshotMetaRecord::from(&state.snapshot_meta());
        let copy = state.backend().transient("copy");
        state.generation().checkpoint(&copy).unwrap();

        replica.suspend_until_restart();
        send(Message::Begin { id: 1 }).await.unwrap();
        for entry in std::fs::read_dir(&copy).unwrap() {
            let entry = entry.unwrap();
            let (file, data) = (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap());
            let crc32 = crc32fast::hash(&data);
            send(Message::Piece { id: 1, file, offset: 0, crc32, data: data.into() }).await.unwrap();
        }
        codec::encode(&Message::Repair { id: 1, meta })
    }

    #[tokio::test]
    async fn a_repair_that_fails_to_select_its_database_stops_the_member() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &supervisor).await.unwrap();
        let store = member.local_store();
        let repair = begin_repair(store.replica()).await;
        // A directory in place of the temporary file makes the write fail.
        std::fs::create_dir(folder.path().join("state/CURRENT_GENERATION.tmp")).unwrap();
        store.replica().handle(0, Method::Snapshot, repair).await.unwrap_err();
        let stopped = tokio::time::timeout(Duration::from_secs(20), supervisor.token().cancelled()).await;
        assert!(stopped.is_ok(), "the member continues with a database that its next start may delete");
        member.shut_down().await;
    }

    /// In both cases the log after the snapshot can be purged before it is applied again.
    #[tokio::test]
    async fn a_repair_is_rejected_after_a_regular_snapshot_and_before_a_purge() {
        let after_snapshot: fn(&Replica) = |replica| {
            let state = replica.state();
            let copy = state.backend().transient("regular");
            state.generation().checkpoint(&copy).unwrap();
            state.install(state.prepare(&copy).unwrap()).unwrap();
            assert!(state.resume());
        };
        let before_purge: fn(&Replica) = |replica| replica.log().mark_for_purge(u64::MAX);
        for overtake in [after_snapshot, before_purge] {
            let folder = tempfile::tempdir().unwrap();
            let member = start(folder.path()).await;
            let store = member.local_store();
            let replica = store.replica();
            let repair = begin_repair(replica).await;
            overtake(replica);
            let generation = replica.state().generation().number();
            replica.handle(0, Method::Snapshot, repair).await.unwrap_err();
            assert_eq!(replica.state().generation().number(), generation);
            member.shut_down().await;
        }
    }

    #[tokio::test]
    async fn a_repair_ends_the_suspension_even_if_its_call_is_cancelled() {
        let folder = tempfile::tempdir().unwrap();
        let member = start(folder.path()).await;
        let store = member.local_store();
        let (replica, state) = (store.replica(), store.replica().state());
        let repair = begin_repair(replica).await;
        let damaged = state.generation().number();
        // Needs no waker: the state machine wakes this task with its result, which the call then never gets.
        let replaced = std::future::poll_fn(|_| match state.generation().number() == damaged {
            true => Poll::Pending,
            false => Poll::Ready(()),
        });
        tokio::select! {
            biased;
            () = replaced => {}
            reply = replica.handle(0, Method::Snapshot, repair) => panic!("the call was not cancelled: {reply:?}"),
        }
        let resumed = tokio::time::timeout(Duration::from_secs(20), state.wait_intact()).await;
        assert!(resumed.is_ok(), "the member stays suspended");
        member.shut_down().await;
    }
}
