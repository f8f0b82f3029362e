//! Write-ahead log of one store member: Raft entries, the vote, and the committed and purge positions.
//!
//! `FORMAT.md` in this crate describes the bytes on disk.
//!
//! Invariants:
//! - All appends go through one ordered queue and one writer. The writer takes everything that is queued, writes it
//!   with one synchronous write, and runs the callbacks in order. So a single append costs one sync and waits for no
//!   timer.
//! - One batch is in flight at a time, and durable blocks are never written again. This is how recovery distinguishes a
//!   torn tail from damage ([`recovery::table`]).
//! - A failed write ends the process. Nothing is retried on a file descriptor that has failed.
//! - Entries are readable before they are durable.
//!
//! This crate knows nothing of Raft rules, tokio, the contents of payloads, time or compression.

mod buffer;
pub mod disk;
mod error;
pub mod format;
mod log;
mod options;
pub mod recovery;
mod segments;
mod shared;
mod spares;
mod view;
mod writer;

pub use bytes::Bytes;

pub use error::{Damage, OpenError, REMEDY, WriteFailure};
pub use log::Log;
pub use options::{
    BATCH_BYTES_MAX, Environment, FIRST_SEGMENT_BYTES_MAX, Failure, Options, QUEUE_BYTES_MAX, SEGMENT_BYTES_DEFAULT,
    Schedule, TAIL_BYTES_MAX, WriteQueued, Writing,
};
pub use recovery::{Recovered, Statistics, TornTail};

/// A record to append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A log entry. It must follow the last one. The first entry of an empty log may have any index.
    Entry {
        /// Position in the log.
        index: u64,
        /// Term of the leader that proposed it.
        term: u64,
        payload: Bytes,
    },
    /// The Raft vote. A later one replaces it.
    Vote { payload: Bytes },
    /// The committed position. A later one replaces it.
    Committed {
        /// Position in the log.
        index: u64,
        payload: Bytes,
    },
    /// Deletes the entries after `after`, or all entries if it is `None`.
    Truncate {
        /// The last entry to keep.
        after: Option<u64>,
    },
    /// Deletes the entries up to and including `upto`. If `upto` is beyond the last entry, the log is empty and
    /// continues after `upto`.
    Purge {
        /// The last entry to drop.
        upto: u64,
        /// Id of the last purged entry. The log does not interpret it.
        payload: Bytes,
    },
}
