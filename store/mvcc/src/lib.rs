//! The deterministic state machine of the store: multi-version keys, leases and alarms.
//!
//! The same commands in the same order give every member the same state and the same responses, including errors. So
//! this crate does no IO and uses neither a clock nor random numbers: the leader puts times and ids into the command.
//! Values are stored outside and read through [`Values`]. [`Mvcc::apply`] returns the required writes as [`Applied`],
//! and the caller stores them in one atomic batch.
//!
//! Invariants:
//! - The current revision is stored by itself ([`Meta`]). It is never derived from the rows that a compaction left.
//! - A command changes a key at most once, so (key, revision) is unique.
//! - Revisions from the compacted revision on can be read and watched. Requests below it fail, even if their rows are
//!   not deleted yet, so no response depends on the progress of the deletion.
//!
//! This crate does not decide that a lease has expired; [`lease::Deadlines`] computes which leases are due.

pub mod alarm;
pub mod apply;
mod change;
pub mod check;
mod error;
pub mod history;
mod index;
pub mod lease;
mod mvcc;
pub mod range;
pub mod read_txn;
pub mod record;
pub mod restore;
mod revision;
pub mod values;

pub use alarm::Alarms;
pub use apply::{Applied, LeaseWrite};
pub use change::Change;
pub use error::{Error, Fatal};
pub use index::SortedHistories;
pub use lease::{Deadlines, LeaseRecord};
pub use mvcc::{Meta, Mvcc};
pub use range::RangePlan;
pub use record::Record;
pub use restore::{Restore, Rows};
pub use revision::Revision;
pub use values::{Pending, Values};
