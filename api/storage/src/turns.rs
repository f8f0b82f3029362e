//! Queues by owner, so that an owner with many requests waits mostly behind its own ones.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// A semaphore whose waiting owners take turns. An owner that is alone can use all permits.
///
/// The methods of [`Semaphore`] take no turn. They are for callers that have already waited in a queue of their owner.
#[derive(Debug)]
pub struct FairSemaphore {
    permits: Arc<Semaphore>,
    /// Lets only one caller per owner wait for a permit.
    turns: OwnerQueues<1, { usize::MAX }>,
    /// Each caller that waits in [`Self::acquire_for`] has a reference.
    waiting: Arc<()>,
}

impl FairSemaphore {
    pub fn new(permits: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(permits)), turns: OwnerQueues::default(), waiting: Arc::default() }
    }

    /// Waits for a permit, behind the earlier callers of this owner and then behind at most one of each other owner. A future that
    /// is no longer polled blocks its owner.
    pub async fn acquire_for(&self, owner: &str) -> Result<OwnedSemaphorePermit, AcquireError> {
        if !self.is_busy()
            && let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned()
        {
            return Ok(permit);
        }
        // Boxed, because it would enlarge the futures of requests that never wait.
        Box::pin(self.wait(owner)).await
    }

    /// True if no permit is free, or callers wait. Permits can be free while an owner's turn passes to its next caller.
    pub fn is_busy(&self) -> bool {
        self.permits.available_permits() == 0 || Arc::strong_count(&self.waiting) > 1
    }

    async fn wait(&self, owner: &str) -> Result<OwnedSemaphorePermit, AcquireError> {
        let _waiting = Arc::clone(&self.waiting);
        let queue = self.turns.join(owner).expect("the queue has no limit");
        let _turn = queue.acquire_owned().await?;
        Arc::clone(&self.permits).acquire_owned().await
    }
}

impl std::ops::Deref for FairSemaphore {
    type Target = Semaphore;

    fn deref(&self) -> &Semaphore {
        &self.permits
    }
}

/// A semaphore with `CALLS` permits per owner. Each running or waiting call has a reference to it.
#[derive(Debug, Default)]
pub struct OwnerQueues<const CALLS: usize, const QUEUE: usize>(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    by_key: HashMap<String, Arc<Semaphore>>,
    /// Empty queues are removed when there are this many queues: twice as many as were left last time.
    sweep_at: usize,
}

impl<const CALLS: usize, const QUEUE: usize> OwnerQueues<CALLS, QUEUE> {
    /// The queue of an owner; `None` if it already has `QUEUE` calls.
    pub fn join(&self, owner: &str) -> Option<Arc<Semaphore>> {
        let mut queues = self.0.lock();
        let Queues { by_key, sweep_at } = &mut *queues;
        if by_key.len() >= *sweep_at && !by_key.contains_key(owner) {
            by_key.retain(|_, queue| Arc::strong_count(queue) > 1);
            *sweep_at = 2 * by_key.len();
            by_key.shrink_to(*sweep_at);
        }
        let queue = by_key.entry(owner.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(CALLS)));
        if Arc::strong_count(queue) > QUEUE { None } else { Some(Arc::clone(queue)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_limited_and_is_forgotten_when_it_is_empty() {
        let turns = OwnerQueues::<1, 4>::default();
        let calls: Vec<_> = (0..4).map(|_| turns.join("a").unwrap()).collect();
        assert!(turns.join("b").is_some());
        assert!(turns.join("a").is_none());
        drop(calls);
        assert!(turns.join("c").is_some());
        assert_eq!(turns.0.lock().by_key.len(), 1);
    }

    #[test]
    fn empty_queues_are_not_searched_for_each_new_key() {
        let turns = OwnerQueues::<1, 4>::default();
        let _busy: Vec<_> = (0..100).map(|key| turns.join(&key.to_string()).unwrap()).collect();
        let queues_after = |key: usize| {
            turns.join(&key.to_string()).unwrap();
            turns.0.lock().by_key.len()
        };
        assert_eq!((100..1000).map(queues_after).max(), Some(200));
    }

    #[tokio::test]
    async fn a_semaphore_is_busy_until_its_last_caller_stops_waiting() {
        let semaphore = FairSemaphore::new(2);
        let all = (semaphore.acquire_for("a").await, semaphore.acquire_for("a").await);
        let mut waiting = ["a"; 3].map(|owner| Box::pin(semaphore.acquire_for(owner)));
        for caller in &mut waiting {
            assert!(futures::poll!(caller).is_pending());
        }
        drop(all);
        assert!(semaphore.is_busy());
        drop(waiting);
        assert!(!semaphore.is_busy());
    }
}
