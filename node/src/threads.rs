//! Limits the threads for work that a pod can delay for any time, such as the lookup of a host name.
//!
//! Such work cannot be cancelled and can outlast its pod. Without a limit it could occupy all threads for blocking work, which
//! the agent shares with API server and store.

use crate::tasks::blocking;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{AcquireError, Semaphore};

/// The threads are divided into this many shares. A namespace gets at most one, so that it cannot block the others.
const SHARES: usize = 8;
/// Longest wait for a thread. A pod's worker cannot stop or restart containers meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The threads for one kind of work.
pub(crate) struct Threads {
    all: Semaphore,
    namespace_max: usize,
    namespaces: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl Threads {
    pub(crate) const fn new(threads_max: usize) -> Self {
        Self {
            all: Semaphore::const_new(threads_max),
            namespace_max: threads_max / SHARES,
            namespaces: Mutex::new(BTreeMap::new()),
        }
    }

    /// Waits for a thread and runs the work on it. The thread counts until the work ends, also if the future is dropped.
    ///
    /// # Errors
    /// The work fails, or no thread becomes free within [`WAIT_MAX`].
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        namespace: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let acquire = async {
            let of_namespace = self.slots_of(namespace).acquire_owned().await?;
            Ok::<_, AcquireError>((of_namespace, self.all.acquire().await?))
        };
        let busy = |_| io::Error::new(io::ErrorKind::TimedOut, "too many slow operations of pods are in progress");
        let slots = tokio::time::timeout(WAIT_MAX, acquire).await.map_err(busy)?.map_err(io::Error::other)?;
        let counted = move || {
            let _slots = slots;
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
        static THREADS: Threads = Threads::new(SHARES);
        let mut senders = Vec::new();
        for _ in 0..2 * SHARES {
            let (sender, receiver) = sync_channel::<()>(0);
            senders.push(sender);
            assert!(THREADS.run("hanging", move || receiver.recv().map_err(io::Error::other)).now_or_never().is_none());
        }
        assert_eq!(THREADS.all.available_permits(), SHARES - 1);
        THREADS.run("other", || Ok(())).await.unwrap();
        drop(senders);
        THREADS.run("hanging", || Ok(())).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_thread_is_limited() {
        static THREADS: Threads = Threads::new(SHARES);
        let _hanging = THREADS.slots_of("a").acquire_owned().await.unwrap();
        let waiting = tokio::time::timeout(Duration::from_secs(3600), THREADS.run("a", || Ok(())));
        assert_eq!(waiting.await.expect("the wait ends").unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
