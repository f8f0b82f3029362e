//! Runs work that blocks (files, large reads of the state) without delaying other tasks.

use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle, JoinSet};

/// Starts `work` on a thread for blocking work. It runs to its end, also if the caller does not wait for it.
#[cfg(not(simulation))]
pub(crate) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

/// Starts `work` after a random time, in the only thread of the simulation.
#[cfg(simulation)]
pub(crate) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    crate::simulation::process::spawn(async move {
        tokio::time::sleep(crate::simulation::random::blocking_delay()).await;
        work()
    })
}

/// A queue for blocking work that uses at most `THREADS` threads.
pub(crate) struct Queue<const THREADS: usize>(Arc<Semaphore>);

impl<const THREADS: usize> Default for Queue<THREADS> {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS)))
    }
}

impl<const THREADS: usize> Queue<THREADS> {
    /// Runs `work` when a thread is free. Dropping the future cancels work that still waits.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if cfg!(simulation) {
            return run(work).await;
        }
        // A separate task waits for the slot. The caller is not polled while its client does not read, so it could receive a slot
        // and never use or release it.
        let (slots, mut task) = (Arc::clone(&self.0), JoinSet::new());
        task.spawn(async move {
            let slot = slots.acquire_owned().await;
            let work = move || {
                let _slot = slot;
                work()
            };
            run(work).await
        });
        task.join_next().await.expect("a task was spawned")?
    }
}
