//! Consensus: openraft behind the store's own types. Nothing outside this module sees openraft.
//!
//! Invariants:
//! - The response to a command is sent after its entry is on a quorum's disks (with one member, on its own) and applied here.
//! - Only the leader turns commands into entries, and sets their time and ids.
//! - Every batch of reads has a read index that was requested after the reads arrived.

mod bootstrap;
mod budget;
mod checkpoints;
mod cluster_version;
pub(crate) mod codec;
mod failed_leader;
#[cfg(test)]
mod fixtures;
mod forward;
mod heartbeats;
mod known_cluster;
mod known_committed;
mod leadership;
mod log_store;
mod membership;
mod message_id;
mod moved;
mod network;
mod offline;
mod peers;
mod processes;
mod proposal;
mod proposer;
mod read_index;
mod receiver;
pub(crate) mod records;
mod replica;
mod retention;
mod returning;
mod runtime;
mod settings;
pub(crate) mod snapshot;
mod stall;
mod state_machine;
#[cfg(test)]
mod suite;
pub(crate) mod types;

pub(crate) use known_cluster::KnownCluster;
pub(crate) use membership::MemberChange;
pub(crate) use offline::{RESTORED_POSITION, create_log, recover_offline};
pub(crate) use replica::{Finding, PreparedReplica, Replica, outcome_in_term};
pub(crate) use types::Node;
