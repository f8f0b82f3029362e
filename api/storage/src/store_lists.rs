//! Limits the memory of lists that are read from the store, such as those at an old revision. They are not shared, unlike those
//! from the watch cache.

use crate::error::StorageError;
use crate::turns::FairSemaphore;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Concurrent reads of the store. Each returns one page, whose length is known only afterwards.
const READS_MAX: usize = 2;
/// Time after which the read of a cancelled list loses its turn, even if the store has not responded.
const CANCELLED_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Memory for unfinished lists. Above this, clients get a 429 and retry, unless there is only one list.
const BYTES_MAX: usize = 256 * 1024 * 1024;

/// The unfinished lists of all resources.
#[derive(Debug)]
pub(crate) struct StoreLists {
    reads: FairSemaphore,
    tasks: Mutex<JoinSet<()>>,
    bytes: AtomicUsize,
}

/// An unfinished list.
#[derive(Debug)]
pub(crate) struct StoreList<'a> {
    lists: &'a StoreLists,
    owner: String,
    bytes: usize,
}

impl Default for StoreLists {
    fn default() -> Self {
        Self { reads: FairSemaphore::new(READS_MAX), tasks: Mutex::default(), bytes: AtomicUsize::new(0) }
    }
}

impl StoreLists {
    pub(crate) fn begin(&self, owner: String) -> StoreList<'_> {
        StoreList { lists: self, owner, bytes: 0 }
    }

    fn spawn(&self, read: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(read);
    }
}

impl StoreList<'_> {
    /// Waits for a turn and reads a page. A task keeps the turn if the list is cancelled, because the store continues to read.
    pub(crate) async fn read(&self, store: Arc<dyn Store>, range: RangeRequest) -> store_client::Result<RangeResponse> {
        let turn = self.lists.reads.acquire_for(&self.owner).await.expect("the semaphore is never closed");
        let (mut sender, receiver) = oneshot::channel::<store_client::Result<RangeResponse>>();
        self.lists.spawn(async move {
            let _turn = turn;
            let mut read = store.range(range);
            tokio::select! {
                page = &mut read => drop(sender.send(page)),
                () = sender.closed() => drop(tokio::time::timeout(CANCELLED_READ_TIMEOUT, read).await),
            }
        });
        receiver.await.map_err(|_| store_client::Error::STOPPED)?
    }

    /// Counts a page that has been read.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), StorageError> {
        self.bytes += bytes;
        let all = self.lists.bytes.fetch_add(bytes, Relaxed) + bytes;
        if all > BYTES_MAX && all > self.bytes { Err(StorageError::Busy) } else { Ok(()) }
    }
}

impl Drop for StoreList<'_> {
    fn drop(&mut self) {
        self.lists.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_long_lists_at_the_same_time_are_rejected_but_a_single_one_is_not() {
        let lists = StoreLists::default();
        let (mut one, mut other) = (lists.begin("a".into()), lists.begin("b".into()));
        assert_eq!(one.add(2 * BYTES_MAX), Ok(()));
        assert_eq!(other.add(1), Err(StorageError::Busy));
        drop(one);
        assert_eq!(other.add(BYTES_MAX), Ok(()));
    }
}
