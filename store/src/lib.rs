//! The replicated store server: a member of a Raft cluster that holds a multi-version key-value state and serves etcd's
//! v3 API.
//!
//! Path of a write: `local_store` checks it, `raft/proposer` makes it part of an entry (step 7), `raft/log_store` and the
//! peers make that durable (step 8), `raft/state_machine` applies it to `state` and `backend` (step 9) and responds, `watch`
//! announces it (step 10).
//!
//! The package `store-simulated` compiles these sources with the cfg `simulation`: without RocksDB, gRPC and threads, so that a
//! seed determines a run. This package never does.
//!
//! Not here: the meaning of commands (`store-mvcc`), the format of the log on disk (`store-wal`).

#![cfg_attr(simulation, allow(dead_code, unused_imports, reason = "there are no gRPC services"))]

pub mod backup;
pub mod config;
pub mod error;
pub mod identity;
pub mod inputs;
pub mod member;
pub mod members;
pub mod overview;
pub mod peer;

mod backend;
mod blocking;
mod consistency;
mod data_dir;
mod disk_space;
mod join;
mod lease;
mod local_store;
mod maintenance;
mod metrics;
pub mod probe;
mod raft;
#[cfg(not(simulation))]
mod rpc;
#[cfg(simulation)]
pub mod simulation;
mod state;
mod watch;

#[cfg(simulation)]
use simulation::{rpc, watch_channel};
#[cfg(not(simulation))]
use tokio::sync::watch as watch_channel;

pub use config::{Config, ConnectionLimits, DiskLimits, MemberRules, REQUEST_BYTES_MAX, Tls};
pub use error::StartError;
pub use inputs::Inputs;
pub use local_store::COMPATIBLE_VERSION;
pub use member::{Member, Status, start};
pub use members::Members;
pub use overview::{MemberOverview, Overview};
