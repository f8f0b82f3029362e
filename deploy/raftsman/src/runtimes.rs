//! The threads of a server. Requests and consensus have their own, so that a request that computes for long
//! cannot delay a heartbeat, a vote or the renewal of a lease.

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Runtime};

/// Threads of consensus: one applies entries while the other sends heartbeats. Its work is short, and log and state have
/// threads of their own for the disk.
const CONSENSUS_THREADS: usize = 2;

/// Both runtimes. `requests` stops first.
pub(crate) struct Runtimes {
    /// API server, clients of the store, controllers and node agent: one thread per core.
    pub(crate) requests: Runtime,
    /// Raft, the log and leases.
    pub(crate) consensus: Runtime,
}

impl Runtimes {
    pub(crate) fn start() -> Result<Self> {
        let mut consensus = Builder::new_multi_thread();
        consensus.worker_threads(CONSENSUS_THREADS).thread_name("consensus");
        Ok(Self { requests: one()?, consensus: start(&mut consensus)? })
    }
}

/// A runtime with one thread per core.
pub(crate) fn one() -> Result<Runtime> {
    start(&mut Builder::new_multi_thread())
}

/// A runtime for the Leases of leaders. Its tasks do not wait behind those of requests and controllers, of which an overloaded
/// server has more than it can run before a Lease ends. Consensus must not run them, since a renewal passes admission.
pub(crate) fn elections() -> Result<Runtime> {
    start(Builder::new_multi_thread().worker_threads(1).thread_name("elections"))
}

fn start(builder: &mut Builder) -> Result<Runtime> {
    builder.enable_all().build().context("cannot start the runtime")
}
