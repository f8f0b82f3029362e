//! Limits the work that one user causes with requests that take no seats, such as watches and `exec`: calls of webhooks, and the
//! conversion of events.
//!
//! The calls of a [`Client`](super::Client) wait in one queue. Here each user first waits behind only their own calls.

use crate::auth::UserInfo;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Concurrent calls of one user; see [`UserInfo::owner`]. Further ones wait.
pub(crate) const USER_CALLS_MAX: usize = super::CALLS_MAX / 8;
/// Running and waiting calls of one user. Further ones fail at once.
pub(crate) const USER_QUEUE_MAX: usize = 1024;

/// The queues of the users. Each running or waiting call has a reference to its queue.
#[derive(Debug, Default)]
pub(crate) struct Turns<const CALLS: usize = USER_CALLS_MAX, const QUEUE: usize = USER_QUEUE_MAX>(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    by_key: HashMap<String, Arc<Semaphore>>,
    /// Empty queues are removed when there are this many queues: twice as many as were left last time.
    sweep_at: usize,
}

/// One turn at a time, for the work of open watches. The limit of requests bounds these queues.
///
/// Wait only in a task of its own: a body that is not polled, because its client does not read, would keep its turn.
pub(crate) type WatchTurns = Turns<1, { usize::MAX }>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoTurn {
    QueueFull,
    Timeout,
}

impl<const CALLS: usize, const QUEUE: usize> Turns<CALLS, QUEUE> {
    /// Waits until the user may begin a call, which lasts until the result is dropped.
    pub(crate) async fn take(&self, user: &UserInfo, timeout: Duration) -> Result<OwnedSemaphorePermit, NoTurn> {
        self.take_by_key(user.owner(), timeout).await
    }

    /// As [`Self::take`], for queues that are not those of users.
    pub(crate) async fn take_by_key(&self, key: &str, timeout: Duration) -> Result<OwnedSemaphorePermit, NoTurn> {
        let queue = self.join(key)?;
        tokio::time::timeout(timeout, queue.acquire_owned()).await.ok().and_then(Result::ok).ok_or(NoTurn::Timeout)
    }

    fn join(&self, owner: &str) -> Result<Arc<Semaphore>, NoTurn> {
        let mut queues = self.0.lock();
        let Queues { by_key, sweep_at } = &mut *queues;
        if by_key.len() >= *sweep_at && !by_key.contains_key(owner) {
            by_key.retain(|_, queue| Arc::strong_count(queue) > 1);
            *sweep_at = 2 * by_key.len();
            by_key.shrink_to(*sweep_at);
        }
        let queue = by_key.entry(owner.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(CALLS)));
        if Arc::strong_count(queue) > QUEUE { Err(NoTurn::QueueFull) } else { Ok(Arc::clone(queue)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_limited_and_is_forgotten_when_it_is_empty() {
        let turns: Turns = Turns::default();
        let calls: Vec<_> = (0..USER_QUEUE_MAX).map(|_| turns.join("a").unwrap()).collect();
        assert!(turns.join("b").is_ok());
        assert_eq!(turns.join("a").unwrap_err(), NoTurn::QueueFull);
        drop(calls);
        assert!(turns.join("c").is_ok());
        assert_eq!(turns.0.lock().by_key.len(), 1);
    }

    #[test]
    fn empty_queues_are_not_searched_for_each_new_key() {
        let turns: Turns = Turns::default();
        let _busy: Vec<_> = (0..100).map(|key| turns.join(&key.to_string()).unwrap()).collect();
        let queues_after = |key: usize| {
            turns.join(&key.to_string()).unwrap();
            turns.0.lock().by_key.len()
        };
        assert_eq!((100..1000).map(queues_after).max(), Some(200));
    }
}
