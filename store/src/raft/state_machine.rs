//! Step 9 of a write: applies committed entries, in order, each in one batch with its position. Step 10: responds to the
//! clients and announces the changes.

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftLogReader, RaftSnapshotBuilder, RaftStateMachine};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::checkpoints::Checkpoints;
use super::log_store::LogStore;
use super::snapshot::SnapshotData;
use super::stall::Operations;
use super::types::{LogId, Outcomes, Payload, SnapshotMeta, StoredMembership, TypeConfig};
use crate::lease::Lessor;
use crate::state::{PreparedSnapshot, State};

/// openraft over this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Applies openraft's entries and snapshots to the [`State`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StateMachine {
    state: Arc<State>,
    lessor: Arc<Lessor>,
    checkpoints: Arc<Checkpoints>,
    log: LogStore,
    applies: Operations,
}

/// Describes the state on disk, which openraft treats as its snapshot. It is flushed in the background, where
/// an error is not fatal, and copied only when it has to be sent.
pub(crate) struct Flushed {
    state: Arc<State>,
}

impl StateMachine {
    pub(crate) fn new(state: Arc<State>, lessor: Arc<Lessor>, checkpoints: Arc<Checkpoints>, log: LogStore) -> Self {
        Self { state, lessor, checkpoints, log, applies: Operations::default() }
    }

    /// The entry that is being applied, if any.
    pub(super) fn applies(&self) -> Operations {
        self.applies.clone()
    }

    /// Replaces a damaged database by a snapshot, applies the entries after it again, and ends the suspension. Must run in the
    /// task that applies entries.
    ///
    /// # Errors
    /// Fails without a change if the member is no longer suspended, or if the log does not continue the snapshot. An error during the
    /// installation or the replay stops the member, as for a regular snapshot. The next start removes the database that is not selected.
    pub(super) async fn replace(mut self, snapshot: PreparedSnapshot) -> io::Result<()> {
        let (covered, applied) = (snapshot.meta().last_log_id, self.state.position().last);
        // A regular snapshot has replaced the database meanwhile, and openraft is about to purge the log up to that one.
        if !self.state.is_suspended() {
            return Err(io::Error::other("the database is no longer damaged"));
        }
        if covered < self.log.purged() || self.log.will_purge_after(covered) || covered > applied {
            return Err(io::Error::other("the log does not continue the snapshot"));
        }
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        self.install_and_replay(snapshot, after(covered)..after(applied)).await.inspect_err(|error| {
            tracing::error!(%error, "failed to replace the damaged database");
            self.state.abandon();
        })?;
        self.resume();
        Ok(())
    }

    async fn install_and_replay(&mut self, snapshot: PreparedSnapshot, indexes: Range<u64>) -> io::Result<()> {
        self.install(snapshot).await?;
        let Range { start: mut next, end } = indexes;
        while next < end {
            let entries = self.log.limited_get_log_entries(next, end).await?;
            if entries.first().is_none_or(|first| first.log_id.index != next) {
                return Err(io::Error::other(format!("entry {next} is missing from the log")));
            }
            for entry in entries {
                next = entry.log_id.index + 1;
                self.apply_one((entry, None))?;
            }
        }
        Ok(())
    }

    async fn install(&self, snapshot: PreparedSnapshot) -> io::Result<()> {
        let state = Arc::clone(&self.state);
        let installed = crate::blocking::run(move || state.install(snapshot));
        installed.await.map_err(io::Error::other)??;
        self.lessor.demote();
        Ok(())
    }

    /// Ends a suspension after the database was replaced. The leader's call cannot do that: it is cancelled when its connection
    /// ends, while the replacement continues.
    fn resume(&self) {
        if self.state.resume() {
            tracing::info!("the database of this member was replaced: its suspension has ended");
        }
    }

    /// Checks that no entry is left out.
    fn check_order(&self, next: LogId) -> io::Result<()> {
        match self.state.applied() {
            Some(applied) if applied.index + 1 != next.index => {
                Err(io::Error::other(format!("entry {next} does not follow {applied}")))
            }
            _ => Ok(()),
        }
    }

    fn apply_one(&self, entry: EntryResponder<TypeConfig>) -> io::Result<()> {
        let _applying = self.applies.begin();
        let (entry, responder) = entry;
        let position = entry.log_id;
        let batch = match entry.payload {
            Payload::Normal(batch) => batch,
            Payload::Blank => {
                self.state.apply_without_commands(position, None)?;
                return self.finish(responder, Vec::new());
            }
            Payload::Membership(membership) => {
                self.state.apply_without_commands(position, Some(StoredMembership::new(Some(position), membership)))?;
                return self.finish(responder, Vec::new());
            }
        };
        let span = tracing::debug_span!("apply", index = position.index).entered();
        let applied = self.state.apply(position, batch.commands()?)?;
        drop(span);
        self.lessor.apply_changes(&applied.leases);
        self.finish(responder, applied.outcomes)?;
        self.state.hub().announce(applied.changes);
        Ok(())
    }

    fn finish(
        &self,
        responder: Option<openraft::storage::ApplyResponder<TypeConfig>>,
        outcomes: Vec<super::types::Outcome>,
    ) -> io::Result<()> {
        self.state.publish_applied();
        if let Some(responder) = responder {
            responder.send(Outcomes { outcomes });
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Flushed;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let position = self.state.position();
        Ok((position.last, position.membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            // An installed snapshot may be ahead of what openraft remembers of it.
            if self.state.applied().is_some_and(|applied| applied >= entry.0.log_id) {
                continue;
            }
            self.check_order(entry.0.log_id)?;
            let index = entry.0.log_id.index;
            self.apply_one(entry)?;
            self.log.release_applied(index);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Flushed> {
        Some(Flushed { state: Arc::clone(&self.state) })
    }

    async fn get_snapshot_builder(&mut self) -> Flushed {
        Flushed { state: Arc::clone(&self.state) }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let SnapshotData::Received(prepared) = snapshot else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the snapshot has no files"));
        };
        self.install(*prepared).await?;
        self.resume();
        Ok(())
    }

    /// The position that a transfer can begin with. The data is copied only when the receiver has responded, because openraft
    /// calls this for every attempt to reach a member that is down. While openraft starts, nothing is sent, and it gets the
    /// position of the flushed state from the builder.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if !self.state.is_running() {
            return Ok(None);
        }
        Ok(Some(Snapshot { meta: self.checkpoints.covered_position(), snapshot: SnapshotData::Outgoing }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Flushed {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        Ok(Snapshot { meta: self.state.flushed(), snapshot: SnapshotData::Flushed })
    }
}

#[cfg(test)]
mod tests {
    use super::super::stall::{StallCheck, Stalled};
    use super::super::suite::open_state_machine;
    use super::super::types::Entry;
    use super::*;
    use std::time::{Duration, Instant};

    #[test]
    fn an_entry_that_waits_for_the_index_counts_as_a_stall() {
        let (_directory, _log, machine) = open_state_machine();
        let state = Arc::clone(&machine.state);
        let stall = StallCheck::new(Operations::default(), machine.applies(), Duration::ZERO);

        let index = state.mvcc();
        let entry = Entry { log_id: LogId::new_term_index(1, 1), payload: Payload::Blank };
        let applying = std::thread::spawn(move || machine.apply_one((entry, None)));
        let deadline = Instant::now() + Duration::from_secs(20);
        while stall.check(Instant::now()) != Err(Stalled::Apply) {
            assert!(Instant::now() < deadline, "no stall was detected");
            std::thread::yield_now();
        }
        drop(index);
        applying.join().unwrap().unwrap();
        assert_eq!(stall.check(Instant::now()), Ok(()));
    }
}
