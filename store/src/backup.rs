//! Backups: the state at one revision, and files that belong to it, in one file with a hash. `backup/FORMAT.md` describes the
//! format.
//!
//! The file is a database of etcd (bbolt), so that `etcdctl snapshot` and `etcdutl` can read it, and snapshots of etcd can
//! be restored here. It is written from beginning to end, with memory for a few pages, while others write to the store.
//!
//! Not here: the schedule of backups and the choice of attached files, which are in the `raftsman` binary.

mod archive;
mod bolt;
mod contents;
mod manifest;
mod quorum;
mod restore;
pub(crate) mod rows;
mod running;
mod save;
mod seal;
mod stopped;
mod survivor;

pub(crate) use running::BACKUPS_MAX;

pub use crate::data_dir::finish_reset;
pub use archive::{Archive, OpenError};
pub use contents::Contents;
pub use manifest::{AttachedFile, Manifest};
pub use quorum::{Quorum, find_quorum};
pub use restore::{Origin, RestoreError, Restored, restore};
pub use running::Backups;
pub use save::Saved;
pub use seal::DamageError;
pub use stopped::save_stopped;
pub use survivor::{Survivor, force_new_cluster, keep_one_member};
