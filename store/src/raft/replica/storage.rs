//! Opens the log and the state of a member.

use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use crate::backend::Backend;
use crate::config::Config;
use crate::error::{StartError, describe};
use crate::metrics::{MeteredDisk, Metrics};
use crate::raft::log_store::LogStore;
use crate::state::State;

/// Opens log and state in parallel; both may have a lot to read.
pub(in crate::raft) async fn open(config: &Config, metrics: &Metrics) -> Result<(LogStore, State), StartError> {
    let mut options = store_wal::Options::new(config.data_dir.join("wal"));
    options.segment_bytes = config.segment_bytes;
    let supported_version = config.supported_version;
    let mut environment = config.log_environment.clone().unwrap_or_default();
    environment.disk = Arc::new(MeteredDisk::new(environment.disk, metrics.fsync_seconds()));
    let (purged_sender, purged_index) = mpsc::sync_channel(1);
    let log = crate::blocking::run(move || {
        let (log, recovered) =
            store_wal::Log::open_with(options, environment).map_err(|error| StartError::Log(describe(&error)))?;
        if let Some(torn) = &recovered.statistics.torn_tail {
            tracing::info!(?torn, "opened the log without its invalid end");
        }
        let log = LogStore::new(log, &recovered, supported_version);
        let log = log.map_err(|error| StartError::Log(describe(&error)))?;
        let _ = purged_sender.send(log.purged().map(|id| id.index));
        Ok::<_, StartError>(log)
    });
    let (root, interval) = (config.data_dir.join("state"), config.watch_progress_notify_interval);
    let commit_seconds = metrics.commit_seconds().clone();
    let state = crate::blocking::run(move || {
        let failed = |error: io::Error| StartError::State(describe(&error));
        if would_delete_needed_tables(&root, &purged_index).map_err(failed)? {
            return Err(StartError::StateLost(root));
        }
        State::open(&root, interval, commit_seconds).map_err(failed)
    });
    let cut_short = |_| StartError::State("opening was cut short".into());
    Ok((log.await.map_err(cut_short)??, state.await.map_err(cut_short)??))
}

/// True if opening the state would delete tables that the log cannot replace. Waits for the log only if there are tables to delete.
fn would_delete_needed_tables(root: &Path, purged_index: &mpsc::Receiver<Option<u64>>) -> io::Result<bool> {
    let Some(listed) = Backend::open_if_tables_are_unlisted(root)? else { return Ok(false) };
    let applied_index = listed.position()?.0.map(|id| id.index);
    // Nothing arrives if the log cannot be opened.
    Ok(purged_index.recv().map_or(true, |purged_index| purged_index > applied_index))
}
