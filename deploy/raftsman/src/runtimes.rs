//! The threads of a server. Requests and consensus have their own, so that a request that computes for long
//! cannot delay a heartbeat, a vote or the renewal of a lease.

use anyhow::{Context, Result};
use std::time::Duration;
use thread_priority::{
    NormalThreadSchedulePolicy as Policy, ThreadPriority, ThreadPriorityOsValue, ThreadSchedulePolicy,
};
use tokio::runtime::{Builder, Runtime};

/// Threads of consensus: one applies entries while the other sends heartbeats. Its work is short, and log and state have
/// threads of their own for the disk.
const CONSENSUS_THREADS: usize = 2;
/// Threads for the heartbeats of simulated nodes. 5,000 nodes renew 500 Leases per second, and on busy cores a thread gets only a
/// part of one.
const HEARTBEAT_THREADS: usize = 2;
/// Stack of each thread; only the used pages take memory. An overflow aborts the process. The deepest regular expression needs
/// about 3 MiB if its compiler is not optimized, as in the profile `up`, and the default is 2 MiB.
const STACK_BYTES: usize = 8 << 20;

/// Both runtimes. `requests` stops first.
pub(crate) struct Runtimes {
    /// API server and clients of the store: one thread per core.
    pub(crate) requests: Runtime,
    /// Raft, the log and leases.
    pub(crate) consensus: Runtime,
}

impl Runtimes {
    pub(crate) fn for_server() -> Result<Self> {
        Ok(Self { requests: one()?, consensus: consensus()? })
    }

    /// Starts the runtimes with the policy `SCHED_BATCH` for request threads. On busy cores these do not preempt other threads, so they
    /// read several requests per wakeup. See `store/decisions/2026-12-27-batch-scheduling.md`.
    pub(crate) fn for_store() -> Result<Self> {
        // Threads inherit the policy. The calling thread must keep its own, because it starts the threads of the WAL.
        let requests = std::thread::spawn(|| {
            if let Err(error) = use_batch_policy() {
                tracing::info!(%error, "failed to set the scheduling policy SCHED_BATCH; continuing without it");
            }
            one()
        });
        let requests = requests.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(Self { requests, consensus: consensus()? })
    }
}

fn consensus() -> Result<Runtime> {
    start(Builder::new_multi_thread().worker_threads(CONSENSUS_THREADS).thread_name("consensus"))
}

/// Sets `SCHED_BATCH` for this thread, unless the operator has chosen a policy or a nice value.
fn use_batch_policy() -> Result<()> {
    let has_default_policy = thread_priority::thread_schedule_policy()? == ThreadSchedulePolicy::Normal(Policy::Other);
    if has_default_policy && rustix::process::getpriority_process(None)? == 0 {
        let (thread, nice_zero) =
            (thread_priority::thread_native_id(), ThreadPriority::Os(ThreadPriorityOsValue::default()));
        thread_priority::set_thread_priority_and_policy(
            thread,
            nice_zero,
            ThreadSchedulePolicy::Normal(Policy::Batch),
        )?;
    }
    Ok(())
}

/// A runtime with one thread per core.
pub(crate) fn one() -> Result<Runtime> {
    start(&mut Builder::new_multi_thread())
}

/// Runs `work` on [`one`] runtime. Then waits at most `limit` for its threads, because they can hang in a volume.
pub(crate) fn run_and_stop(work: impl Future<Output = Result<()>>, limit: Duration) -> Result<()> {
    let runtime = one()?;
    let outcome = runtime.block_on(work);
    runtime.shutdown_timeout(limit);
    outcome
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
    /// The proxy for Ingresses: one thread per core. Anyone can start thousands of TLS handshakes, which take milliseconds each.
    pub(crate) ingress: Runtime,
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
            ingress: start(Builder::new_multi_thread().thread_name("ingress"))?,
            others: start(Builder::new_multi_thread().thread_name("clients"))?,
        })
    }
}

/// Stops all threads of a server. Waits at most `limit` for each runtime, because backups, volumes and the audit log can hang in a
/// file system. Only consensus has no limit: the process must not exit while RocksDB opens or closes.
pub(crate) fn stop(clients: ClientThreads, runtimes: Runtimes, limit: Duration) {
    let ClientThreads { elections, informers, scheduler, heartbeats, ingress, others } = clients;
    for runtime in [elections, informers, scheduler, heartbeats, ingress, others, runtimes.requests] {
        runtime.shutdown_timeout(limit);
    }
    drop(runtimes.consensus);
}

fn start(builder: &mut Builder) -> Result<Runtime> {
    builder.thread_stack_size(STACK_BYTES).enable_all().build().context("cannot start the runtime")
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::cel::Program;
    use rustix::process::{getpriority_process, setpriority_process};
    use thread_priority::thread_schedule_policy;

    fn policy_of(runtime: &Runtime) -> ThreadSchedulePolicy {
        runtime.block_on(runtime.spawn(async { thread_schedule_policy() })).unwrap().unwrap()
    }

    #[test]
    fn a_server_stops_although_blocking_work_hangs() {
        let (clients, runtimes) = (ClientThreads::start().unwrap(), Runtimes::for_server().unwrap());
        let jobs = [&clients.others, &runtimes.requests].map(|runtime| {
            let (sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
            let job = runtime.spawn_blocking(move || while receiver.recv_timeout(Duration::from_secs(30)).is_ok() {});
            // Returns when the job has started.
            sender.send(()).unwrap();
            (job, sender)
        });
        stop(clients, runtimes, Duration::ZERO);
        assert!(jobs.iter().all(|(job, _)| !job.is_finished()));
    }

    #[test]
    fn an_agent_stops_although_blocking_work_hangs() {
        let (sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
        let mut job = None;
        let work = async {
            job = Some(tokio::task::spawn_blocking(
                move || while receiver.recv_timeout(Duration::from_secs(30)).is_ok() {},
            ));
            // Returns when the job has started.
            Ok(sender.send(())?)
        };
        run_and_stop(work, Duration::ZERO).unwrap();
        assert!(!job.unwrap().is_finished());
    }

    #[test]
    fn the_deepest_regular_expression_fits_the_stack() {
        // The empty quotations allow nested repetitions without groups. The crate `regex` accepts 250 levels.
        let expression = format!("'a'.matches(r'a{}'){}", r"+\Q\E".repeat(245), " == true".repeat(245));
        let runtime = one().unwrap();
        let compiled = runtime.spawn(async move { Program::compile(&expression, &[]).map(drop) });
        assert_eq!(runtime.block_on(compiled).unwrap(), Ok(()));
    }

    #[test]
    fn only_the_requests_of_a_store_with_default_scheduling_get_the_batch_policy() {
        // In a thread of its own, because it changes the nice value.
        let test = std::thread::spawn(|| {
            let inherited = thread_schedule_policy().unwrap();
            let is_default =
                inherited == ThreadSchedulePolicy::Normal(Policy::Other) && getpriority_process(None) == Ok(0);
            let store = Runtimes::for_store().unwrap();
            let want = if is_default { ThreadSchedulePolicy::Normal(Policy::Batch) } else { inherited };
            assert_eq!(policy_of(&store.requests), want);
            assert_eq!(policy_of(&store.consensus), inherited);
            assert_eq!(policy_of(&Runtimes::for_server().unwrap().requests), inherited);

            setpriority_process(None, 19).unwrap();
            assert_eq!(policy_of(&Runtimes::for_store().unwrap().requests), inherited);
        });
        test.join().unwrap();
    }
}
