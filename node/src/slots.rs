//! Limits work that a pod can delay for any time, such as the lookup of a host name, and divides the limit among namespaces.
//!
//! Work on a thread cannot be cancelled and can outlast its pod. Without a limit it could occupy all threads for blocking work,
//! which the agent shares with API server and store.

use crate::tasks::blocking;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The slots are divided into this many shares. A namespace gets at most one, so that it cannot block the others.
const SHARES: usize = 8;
/// Longest wait for a thread. A pod's worker cannot restart containers meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The slots for one kind of work.
pub(crate) struct Slots {
    all: Arc<Semaphore>,
    namespace_max: usize,
    namespaces: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

pub(crate) type Slot = [OwnedSemaphorePermit; 2];

impl Slots {
    pub(crate) fn new(count: usize) -> Self {
        let all = Arc::new(Semaphore::new(count));
        Self { all, namespace_max: count.div_ceil(SHARES), namespaces: Mutex::default() }
    }

    pub(crate) async fn acquire(&self, namespace: &str) -> Slot {
        let of_namespace = self.slots_of(namespace).acquire_owned().await;
        let of_all = Arc::clone(&self.all).acquire_owned().await;
        [of_namespace, of_all].map(|permit| permit.expect("the semaphores are never closed"))
    }

    /// Waits for a slot and runs the work on a thread. The slot is held until the work ends, also if the future is dropped.
    ///
    /// # Errors
    /// The work fails, or no slot becomes free within [`WAIT_MAX`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let busy = |_| io::Error::new(io::ErrorKind::TimedOut, "too many slow operations of pods are in progress");
        let slot = tokio::time::timeout(WAIT_MAX, self.acquire(namespace)).await.map_err(busy)?;
        let counted = move || {
            let _slot = slot;
            work()
        };
        blocking(counted).await
    }

    fn slots_of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut namespaces = self.namespaces.lock();
        namespaces.retain(|_, slots| slots.strong_count() > 0);
        let known = namespaces.entry(namespace.to_owned()).or_default();
        let slots = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(self.namespace_max)));
        *known = Arc::downgrade(&slots);
        slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::mpsc::sync_channel;

    #[tokio::test]
    async fn work_that_hangs_occupies_only_the_threads_of_its_namespace() {
        let slots = Slots::new(SHARES);
        let mut senders = Vec::new();
        for _ in 0..2 * SHARES {
            let (sender, receiver) = sync_channel::<()>(0);
            senders.push(sender);
            assert!(slots.run("hanging", move || receiver.recv().map_err(io::Error::other)).now_or_never().is_none());
        }
        assert_eq!(slots.all.available_permits(), SHARES - 1);
        slots.run("other", || Ok(())).await.unwrap();
        drop(senders);
        slots.run("hanging", || Ok(())).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_thread_is_limited() {
        let slots = Slots::new(SHARES);
        let _hanging = slots.acquire("a").await;
        let waiting = tokio::time::timeout(Duration::from_secs(3600), slots.run("a", || Ok(())));
        assert_eq!(waiting.await.expect("the wait ends").unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
