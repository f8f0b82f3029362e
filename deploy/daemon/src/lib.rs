//! Staged shutdown, supervised tasks, logs, metrics, signals, lookups of host names, the limit of certificate chains, hop-by-hop
//! headers, and the buffers of TLS and HTTP connections, shared by all long-running parts.
//!
//! All tasks are started through the [`Supervisor`]: each kind of task declares the effect of its failure.

pub mod addresses;
pub mod backlog;
pub mod certificates;
pub mod cookies;
pub mod descriptors;
pub mod finisher;
pub mod frames;
pub mod gather;
pub mod hop_by_hop;
pub mod keepalive;
pub mod logs;
pub mod memory;
pub mod metrics;
pub mod output_buffer;
pub mod resolver;
pub mod signals;
pub mod supervisor;
pub mod tls;
pub mod unsent;
pub mod yielding;

pub use finisher::Finisher;
pub use resolver::Resolver;
pub use supervisor::{OnError, Spawner, Supervisor, TaskKind};
