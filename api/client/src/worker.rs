//! Workers that take keys from a queue and reconcile them.

use crate::{Key, Queue};
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

const WORKER: TaskKind = TaskKind { name: "controller worker", on_error: OnError::ShutDown };

/// Result of a reconciliation: when to reconcile the key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// When something changes.
    Wait,
    /// After this delay. A long one can end early ([`Queue::add_after`]), so the reconciler must check the time.
    After(Duration),
    /// With a delay that grows each time, as after an error, because the state allows no decision yet.
    Retry,
}

/// Starts `count` workers. Each reconciles one key at a time, and no key is processed by two workers at once. After an error
/// or a panic the key is queued again with a growing delay, so that one object cannot stop a controller. On shutdown,
/// workers finish their current key.
pub fn start<F, R, E>(queue: &Queue<Key>, count: usize, supervisor: &Supervisor, reconcile: F)
where
    F: Fn(Key) -> R + Send + Sync + 'static,
    R: Future<Output = Result<Next, E>> + Send + 'static,
    E: Display + Send + 'static,
{
    let reconcile = Arc::new(reconcile);
    for _ in 0..count {
        let (queue, reconcile, token) = (queue.clone(), Arc::clone(&reconcile), supervisor.token().clone());
        supervisor.spawn(WORKER, async move {
            loop {
                let key = tokio::select! {
                    biased;
                    () = token.cancelled() => return Ok::<(), Infallible>(()),
                    key = queue.next() => key,
                };
                let work = AssertUnwindSafe(async { reconcile(key.clone()).await }).catch_unwind();
                match work.await {
                    Ok(outcome) => finish(&queue, &key, outcome),
                    Err(_) => {
                        tracing::error!(controller = queue.name(), %key, "reconciliation panicked; retrying");
                        queue.add_rate_limited(key.clone());
                        queue.done(&key);
                    }
                }
                // A reconciliation without requests never waits, and one change can queue thousands of keys.
                tokio::task::yield_now().await;
            }
        });
    }
}

fn finish<E: Display>(queue: &Queue<Key>, key: &Key, outcome: Result<Next, E>) {
    match outcome {
        Ok(Next::Retry) => queue.add_rate_limited(key.clone()),
        Ok(next) => {
            queue.forget(key);
            if let Next::After(delay) = next {
                queue.add_after(key.clone(), delay);
            }
        }
        Err(error) => {
            tracing::debug!(controller = queue.name(), %key, %error, failures = queue.failures(key), "reconciliation failed; retrying");
            queue.add_rate_limited(key.clone());
        }
    }
    queue.done(key);
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn a_panic_stops_neither_the_worker_nor_other_keys() {
        let (queue, supervisor) = (Queue::new("test"), Supervisor::new());
        let (done, mut order) = mpsc::channel(4);
        let panics = Key::new("", "panics");
        queue.add(panics.clone());
        queue.add(Key::new("", "fine"));
        start(&queue, 1, &supervisor, move |key| {
            let done = done.clone();
            async move {
                done.send(key.name.clone()).await.unwrap();
                assert_eq!(key.name, "fine", "the test panics on purpose");
                Ok::<_, Infallible>(Next::Wait)
            }
        });
        let seen = [order.recv().await, order.recv().await, order.recv().await].map(Option::unwrap);
        assert_eq!(seen, ["panics", "fine", "panics"]);
        assert_eq!((supervisor.failure(), queue.failures(&panics) > 0), (None, true));
        supervisor.shut_down();
    }

    #[tokio::test]
    async fn a_worker_lets_other_tasks_run_between_its_keys() {
        let (queue, supervisor) = (Queue::new("test"), Supervisor::new());
        (0..1000).for_each(|number| queue.add(Key::new("", number.to_string())));
        start(&queue, 1, &supervisor, |_| std::future::ready(Ok::<_, Infallible>(Next::Wait)));
        while queue.len() == 1000 {
            tokio::task::yield_now().await;
        }
        assert!(!queue.is_empty());
        supervisor.shut_down();
    }
}
