//! Runs the computations of large writes outside the threads that serve requests.
//!
//! The runtime cannot interrupt a task, and has one thread per core. Decoding, merging and validating a large object takes up to a second,
//! or far longer if one of these steps has a bug. A few such writes would stop all other requests.
//!
//! Before each of these steps, a write calls [`WriteThreads::enter`]. If it is marked as large, it then has a thread of its own until it
//! waits the next time, for example for the store. The kernel shares the cores between these threads and all others.

use super::lane::compute;
use crate::cpu_use;
use crate::filters::deadline;
use crate::outbound::turns::Turns;
use api_machinery::status::Status;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Threads of one owner; see [`Cx::queue_owner`](super::Cx::queue_owner). The owner's further large writes wait.
const OWNER_THREADS_MAX: usize = 2;
/// All owners together have one thread per core, but at least this many. Each can need temporary memory that no limit counts.
const THREADS_MIN: usize = 4 * OWNER_THREADS_MAX;
/// Time after the deadline of a write within which its client gets 504.
const TIMEOUT_DELAY_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    static WRITE: State;
    /// Set within [`without_waiting`]. It is not in [`State`], because the deletions of a collection run concurrently in one write.
    static NO_WAIT: ();
}

#[derive(Debug)]
pub(crate) struct WriteThreads {
    /// Seats limit these queues.
    by_owner: Turns<OWNER_THREADS_MAX, { usize::MAX }>,
    all: Arc<Semaphore>,
}

/// The permits of `by_owner` and `all` for one thread.
type Permits = [OwnedSemaphorePermit; 2];

struct State {
    /// The time at which the client gets 504.
    end: Instant,
    is_large: Cell<bool>,
    /// True if the current poll has a thread of its own.
    has_thread: Cell<bool>,
    /// Set by [`WriteThreads::enter`]. With these permits, [`run`] gives the next poll a thread of its own.
    for_next_poll: Cell<Option<Permits>>,
}

/// Runs a write whose deadline is `end`. Outside of it, [`mark_as_large`] does nothing.
pub(crate) fn run<F: Future>(end: Instant, mut write: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let polls = poll_fn(move |cx| {
        let permits = WRITE.with(|state| state.for_next_poll.take());
        WRITE.with(|state| state.has_thread.set(permits.is_some()));
        if permits.is_some() { compute(|| write.as_mut().poll(cx)) } else { write.as_mut().poll(cx) }
    });
    let state = State { end, is_large: Cell::new(false), has_thread: Cell::new(false), for_next_poll: Cell::new(None) };
    WRITE.scope(state, polls)
}

pub(crate) fn mark_as_large() {
    let _ = WRITE.try_with(|state| state.is_large.set(true));
}

#[cfg(test)]
pub(crate) fn has_thread() -> bool {
    WRITE.with(|state| state.has_thread.get())
}

/// Runs a part of a write in which [`WriteThreads::enter`] neither waits nor fails.
pub(super) fn without_waiting<F: Future>(work: F) -> impl Future<Output = F::Output> {
    NO_WAIT.scope((), work)
}

/// Runs `work` until the client of the write has got 504. Outside of [`run`], there is no limit.
pub(crate) async fn while_client_waits<T>(work: impl Future<Output = T>) -> Option<T> {
    match WRITE.try_with(|state| state.end) {
        Ok(end) => timeout_at(end + TIMEOUT_DELAY_MAX, work).await.ok(),
        Err(_) => Some(work.await),
    }
}

impl Default for WriteThreads {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { by_owner: Turns::default(), all: Arc::new(Semaphore::new(cores.max(THREADS_MIN))) }
    }
}

impl WriteThreads {
    /// Waits for a thread if the write is large and has none. A small write waits for a turn if its user is over the CPU budget.
    ///
    /// The owner can prolong this wait with other writes. So the caller must hold no lock or turn that others need, and must not be
    /// within the timeout of a webhook, whose expiry can admit the object. Claimed addresses and ports stay reserved.
    ///
    /// # Errors
    /// 504 if a large write has no thread at the deadline of the request.
    pub(crate) async fn enter(&self, owner: &str) -> Result<(), Status> {
        if NO_WAIT.try_get().is_ok() {
            return Ok(());
        }
        if !WRITE.try_with(|state| state.is_large.get()).unwrap_or(false) {
            cpu_use::wait_if_over_budget().await;
        } else if !WRITE.with(|state| state.has_thread.get()) {
            // Boxed, because it would enlarge the futures of all writes.
            let reserved = Box::pin(timeout_at(WRITE.with(|state| state.end), self.reserve(owner)));
            let permits = reserved.await.map_err(|_| deadline::timed_out())?;
            WRITE.with(|state| state.for_next_poll.set(Some(permits)));
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn reserve(&self, owner: &str) -> Permits {
        let of_owner = self.by_owner.take_by_key(owner, Duration::MAX).await.expect("the queue has no limit");
        [of_owner, Arc::clone(&self.all).acquire_owned().await.expect("the semaphore is never closed")]
    }
}

#[cfg(test)]
pub(crate) mod tests;
