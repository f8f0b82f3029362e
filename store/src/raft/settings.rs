//! openraft's settings, derived from the member's configuration.

use std::sync::Arc;

use crate::config::Config;
use crate::error::StartError;

/// Entries in one message to a follower; the byte limit of a read is usually met first.
const ENTRIES_PER_MESSAGE_MAX: u64 = 256;
/// Entries in one write of the log.
const ENTRIES_PER_APPEND_MAX: u64 = 4_096;

/// Pre-vote and check-quorum are on. openraft itself neither makes snapshots nor purges the log: the background
/// flush does both, see `retention`.
pub(crate) fn settings(config: &Config, cluster_id: u64) -> Result<Arc<openraft::Config>, StartError> {
    let election_timeout_max = config.election_timeout.as_millis() as u64;
    let settings = openraft::Config {
        cluster_name: format!("{cluster_id:x}"),
        // The timeout of a heartbeat, see `heartbeats`. openraft requires less than `election_timeout_min`.
        heartbeat_interval: election_timeout_max / 2 * 4 / 5,
        enable_heartbeat: false,
        election_timeout_min: election_timeout_max / 2,
        election_timeout_max,
        enable_pre_vote: Some(true),
        // With `true`, a restarted leader campaigns at once, even if it is suspended. It skips the pre-vote, so it would depose its
        // successor.
        enable_leader_restore: Some(false),
        // A leader without a quorum alternately pauses and sends for this time, so that the others may elect. The pause also holds back
        // entries and snapshots. This is the shortest value that is allowed.
        quorum_loss_probe_interval: Some(2 * election_timeout_max),
        // A follower that runs on an older copy of its data gets the lost entries again. Members of the simulation never lose
        // acknowledged entries, so there openraft's assertion against that stays on.
        allow_log_reversion: Some(!cfg!(simulation)),
        max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
        max_append_entries: Some(ENTRIES_PER_APPEND_MAX),
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Default::default()
    };
    settings.validate().map(Arc::new).map_err(|error| StartError::Config(error.to_string()))
}
