//! Limits the work that one user causes with requests that take no seats, such as watches and `exec`: calls of webhooks, and the
//! conversion of events.
//!
//! The calls of a [`Client`](super::Client) wait in one queue. Here each user first waits behind only their own calls.

use crate::auth::UserInfo;
use api_storage::OwnerQueues;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Concurrent calls of one user; see [`UserInfo::owner`]. Further ones wait.
pub(crate) const USER_CALLS_MAX: usize = super::CALLS_MAX / 8;
/// Running and waiting calls of one user. Further ones fail at once.
pub(crate) const USER_QUEUE_MAX: usize = 1024;

/// The queues of the users.
#[derive(Debug, Default)]
pub(crate) struct Turns<const CALLS: usize = USER_CALLS_MAX, const QUEUE: usize = USER_QUEUE_MAX>(
    OwnerQueues<CALLS, QUEUE>,
);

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
        let queue = self.0.join(key).ok_or(NoTurn::QueueFull)?;
        tokio::time::timeout(timeout, queue.acquire_owned()).await.ok().and_then(Result::ok).ok_or(NoTurn::Timeout)
    }
}
