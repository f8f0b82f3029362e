//! The threads of a server. Requests and consensus have their own, so that a request that computes for long
//! cannot delay a heartbeat, a vote or the renewal of a lease.

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Runtime};

/// Threads of consensus: one applies entries while the other sends heartbeats. Its work is short, and log and state have
/// threads of their own for the disk.
const CONSENSUS_THREADS: usize = 2;
/// Threads for the heartbeats of simulated nodes. 5,000 nodes renew 500 Leases per second, and on busy cores a thread gets only a
/// part of one.
const HEARTBEAT_THREADS: usize = 2;

/// Both runtimes. `requests` stops first.
pub(crate) struct Runtimes {
    /// API server and clients of the store: one thread per core.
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

/// The threads of the API server's clients in this process. A runtime runs its tasks in order, so on that of requests the thousands
/// of tasks of a rollout would delay each step of other requests. The kernel reports CPU times under the names of the threads.
pub(crate) struct ClientThreads {
    /// The Leases of leaders. An overloaded server has more tasks than it can run before a Lease ends. Consensus must not run
    /// them, since a renewal passes admission.
    pub(crate) elections: Runtime,
    /// The informers that controllers and scheduler share, with their handlers.
    pub(crate) informers: Runtime,
    /// Decisions, bindings and events of the scheduler. A long decision delays neither requests nor informers.
    pub(crate) scheduler: Runtime,
    /// Status reports and Leases of simulated nodes, with the handlers of these requests.
    pub(crate) heartbeats: Runtime,
    /// Controllers and nodes, and the handlers of the requests of all clients except elections and heartbeats: one thread per core.
    pub(crate) others: Runtime,
}

impl ClientThreads {
    pub(crate) fn start() -> Result<Self> {
        let thread = |name| start(Builder::new_multi_thread().worker_threads(1).thread_name(name));
        Ok(Self {
            elections: thread("elections")?,
            informers: thread("informers")?,
            scheduler: thread("scheduler")?,
            heartbeats: start(Builder::new_multi_thread().worker_threads(HEARTBEAT_THREADS).thread_name("heartbeats"))?,
            others: start(Builder::new_multi_thread().thread_name("clients"))?,
        })
    }
}

fn start(builder: &mut Builder) -> Result<Runtime> {
    builder.enable_all().build().context("cannot start the runtime")
}
