//! The log of a member does not grow without limit: what is flushed, and not needed by other members, is purged.

use crate::cluster::{CATCH_UP_ENTRIES, Cluster, FLUSH_LOG_BYTES, FOLLOWER_LOG_BYTES, SEGMENT_BYTES};

/// Every write to the log takes whole blocks, and can contain a single entry.
const BLOCK_BYTES: u64 = 4096;
/// Bytes since the last flush, with padding. A flush is due after that.
const UNFLUSHED_BYTES_MAX: u64 = 4 * FLUSH_LOG_BYTES;
/// The current segment, the one that is purged next, and spare ones.
const FURTHER_SEGMENTS_MAX: u64 = 4;

pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    for (number, running) in cluster.all_running() {
        let bytes = cluster.disk(number).allocated();
        // For a while after a snapshot, the log after it is kept as long as it is not larger than the state.
        let for_followers = running.member.status().state_bytes.max(FOLLOWER_LOG_BYTES);
        let for_absent = CATCH_UP_ENTRIES * BLOCK_BYTES;
        let limit = UNFLUSHED_BYTES_MAX + for_absent + for_followers + FURTHER_SEGMENTS_MAX * SEGMENT_BYTES;
        if bytes > limit {
            return Err(format!("the log of member {number} has {bytes} bytes, the limit is {limit}"));
        }
    }
    Ok(())
}
