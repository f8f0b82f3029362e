//! openraft's own tests of log stores, with the log and the state machine of this store.
//!
//! Some of its tests do not fit:
//!
//! - `snapshot_meta`, `transfer_snapshot`, `get_initial_state_re_apply_committed` and `get_initial_state_last_log_lt_sm_past_snapshot`
//!   expect that a snapshot is made when it is requested. Here it is the state of the last flush, and its files are sent by `snapshot`.
//! - `last_applied_state` and `get_initial_state_log_ids` leave out entries, which this state machine rejects.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

use super::checkpoints::Checkpoints;
use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::types::TypeConfig;
use crate::lease::Lessor;
use crate::metrics::Metrics;
use crate::state::State;

const SEGMENT_BYTES: u64 = 64 << 10;

/// Opens an empty log and a state machine over it, in a new directory.
pub(super) fn open_state_machine() -> (TempDir, LogStore, StateMachine) {
    let directory = tempfile::tempdir().unwrap();
    let options = store_wal::Options::new(directory.path().join("wal"));
    let (log, recovered) =
        store_wal::Log::open(store_wal::Options { segment_bytes: SEGMENT_BYTES, ..options }).unwrap();
    let log = LogStore::new(log, &recovered, store_types::version::NEWEST).unwrap();
    let commit_seconds = Metrics::new().commit_seconds().clone();
    let state = State::open(&directory.path().join("state"), Duration::from_secs(600), commit_seconds).unwrap();
    let state = Arc::new(state);
    let lessor = Arc::new(Lessor::new(Arc::clone(&state)));
    let checkpoints = Arc::new(Checkpoints::new(Arc::clone(&state), log.clone()));
    let machine = StateMachine::new(state, lessor, checkpoints, log.clone());
    (directory, log, machine)
}

struct Builder;

type Tests = Suite<TypeConfig, LogStore, StateMachine, Builder, TempDir>;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        Ok(open_state_machine())
    }
}

macro_rules! run {
    ($($test:ident)*) => {$(
        let (_directory, log, machine) = Builder.build().await.unwrap();
        Tests::$test(log, machine).await.unwrap_or_else(|error| panic!("{}: {error}", stringify!($test)));
    )*};
}

#[tokio::test(start_paused = true)]
async fn the_log_passes_the_tests_of_openraft() {
    run! {
        last_membership_in_log_initial last_membership_in_log last_membership_in_log_multi_step
        get_membership_initial get_membership_from_log_and_empty_sm get_membership_from_empty_log_and_sm
        get_membership_from_log_le_sm_last_applied get_membership_from_log_gt_sm_last_applied_1
        get_membership_from_log_gt_sm_last_applied_2
        save_vote get_log_entries limited_get_log_entries leader_bounded_stream entries_stream try_get_log_entry
        log_reader_reads_new_entries initial_logs get_log_state get_log_id last_id_in_log
        purge_logs_upto_0 purge_logs_upto_5 purge_logs_upto_20
        delete_logs_after_11 delete_logs_after_5 delete_logs_after_0 delete_logs_after_none append_to_log
    }
}

#[tokio::test(start_paused = true)]
async fn the_state_machine_passes_the_tests_of_openraft() {
    run! {
        get_initial_state_without_init get_initial_state_membership_from_empty_log_and_sm
        get_initial_state_membership_from_sm_inlog_is_smaller get_initial_state_membership_from_log_insm_is_smaller
        get_initial_state_with_state get_initial_state_last_log_gt_sm get_initial_state_last_log_lt_sm
        get_initial_state_inverted_log_order get_initial_state_conflict_at_same_index
        get_initial_state_sm_lt_purged
        snapshot_meta_optional apply_single apply_multiple
    }
}
