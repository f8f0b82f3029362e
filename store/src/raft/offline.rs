//! Opens log and state without consensus: for restores, and for backups of a stopped member.

use futures::executor::block_on;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use std::io;
use std::path::Path;
use store_types::version;

use super::log_store::LogStore;
use super::records::LogIdRecord;
use super::replica::open;
use super::types::{Membership, Payload, StoredMembership};
use crate::config::Config;
use crate::data_dir;
use crate::error::StartError;
use crate::metrics::Metrics;
use crate::state::State;

/// Log position of a restored state. The log begins after it.
pub(crate) const RESTORED_POSITION: LogIdRecord = LogIdRecord { term: 0, index: 1 };

/// Creates the log of a restored member, and returns its id.
pub(crate) fn create_log(data_dir: &Path) -> io::Result<u64> {
    let options = store_wal::Options::new(data_dir.join("wal"));
    let (log, recovered) = store_wal::Log::open(options).map_err(io::Error::other)?;
    let mut log = LogStore::new(log, &recovered, version::NEWEST)?;
    block_on(log.purge(RESTORED_POSITION.into()))?;
    log.close();
    Ok(log.id())
}

/// The state of a stopped member.
pub(crate) struct Stopped {
    pub(crate) state: State,
    /// True if the state has every acknowledged write, which is certain only for a cluster of one member.
    pub(crate) is_complete: bool,
    log: LogStore,
}

/// Opens log and state, and applies what is committed and not yet in the state. With `everything`, the rest of the log is applied,
/// too: if the other members are lost, it is unknown how much of it was committed.
pub(crate) async fn recover_offline(config: &Config, member_id: u64, everything: bool) -> Result<Stopped, StartError> {
    let (mut log, state) = open(config, &Metrics::new()).await?;
    // The flushed state of a member that has lost its log can still be saved.
    if everything || log.last().is_some() {
        data_dir::check_log(&config.data_dir, log.id())?;
    }
    // Reads of the log skip purged entries.
    if log.purged().map(|id| id.index) > state.applied().map(|id| id.index) {
        return Err(StartError::StateLost(config.data_dir.join("state")));
    }
    // Backups and resets copy only rows, so the damage would no longer be known.
    if let Some(mark) = state.generation().damage_mark().map_err(|error| StartError::State(error.to_string()))? {
        return Err(StartError::Damaged(mark));
    }
    if everything {
        // The member's own state must have only committed entries: it may still return to its cluster.
        state.backend().continue_with_copy().map_err(|error| StartError::State(error.to_string()))?;
    }
    let failed = |error: io::Error| StartError::Log(error.to_string());
    // The only voter commits an entry by writing it to its log.
    let is_only_voter = |members: &Membership| members.voter_ids().eq([member_id]);
    let mut is_alone = is_only_voter(state.position().membership.membership());
    let committed = log.read_committed().await.map_err(failed)?;
    let end = log.last().map_or(0, |id| id.index + 1);
    let mut next = state.applied().map_or(0, |id| id.index + 1);
    'replay: while next < end {
        let entries = log.limited_get_log_entries(next, end).await.map_err(failed)?;
        let Some(last) = entries.last().map(|entry| entry.log_id.index) else {
            return Err(StartError::Log(format!("entry {next} is missing")));
        };
        for entry in entries {
            let position = entry.log_id;
            if let Payload::Membership(members) = &entry.payload {
                is_alone = is_only_voter(members);
            }
            let is_committed = is_alone || committed.is_some_and(|id| position.index <= id.index);
            if !is_committed && !everything {
                break 'replay;
            }
            let applied = match entry.payload {
                Payload::Blank => state.apply_without_commands(position, None),
                Payload::Membership(membership) => {
                    state.apply_without_commands(position, Some(StoredMembership::new(Some(position), membership)))
                }
                Payload::Normal(batch) => batch
                    .commands()
                    .map_err(io::Error::from)
                    .and_then(|commands| state.apply(position, commands).map(drop)),
            };
            applied.map_err(|error| StartError::State(error.to_string()))?;
            state.publish_applied();
        }
        next = last + 1;
    }
    // A log that ends before the state was deleted or replaced.
    let is_complete = is_alone && log.last() == state.applied();
    Ok(Stopped { state, is_complete, log })
}

impl Stopped {
    /// As [`Self::close`], on a thread for blocking work.
    pub(crate) async fn close_async(self) -> Result<(), StartError> {
        tokio::task::spawn_blocking(move || self.close()).await.map_err(|error| StartError::State(error.to_string()))
    }

    /// Closes the files.
    pub(crate) fn close(self) {
        self.state.backend().close();
        self.log.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{keep_one_member, save_stopped};

    #[tokio::test]
    async fn a_damaged_database_is_saved_or_reset_only_after_its_mark_is_deleted() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let config = Config { segment_bytes: 1 << 20, ..Config::single(folder.path()) };
        let member = crate::start(config, &supervisor).await.unwrap();
        member.local_store().replica().state().generation().mark_damaged().unwrap();
        member.shut_down().await;

        let saved = save_stopped(folder.path(), Vec::new(), |_| Ok(io::sink())).await;
        assert!(matches!(saved, Err(StartError::Damaged(_))));
        let Err(StartError::Damaged(mark)) = keep_one_member(folder.path()).await else {
            panic!("the reset did not report the damage");
        };
        std::fs::remove_file(mark).unwrap();
        keep_one_member(folder.path()).await.unwrap();
    }
}
