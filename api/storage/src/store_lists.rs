//! Limits the memory of lists that are read from the store, such as those at an old revision. They are not shared, unlike those
//! from the watch cache.

use crate::error::StorageError;
use crate::turns::FairSemaphore;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Concurrent reads of the store. Each returns one page, whose length is known only afterwards.
const READS_MAX: usize = 2;
/// Time after which the read of a cancelled list loses its turn, even if the store has not responded.
const CANCELLED_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Memory for unfinished lists. Above this, clients get a 429 and retry, unless there is only one long list.
const BYTES_MAX: usize = 256 * 1024 * 1024;
/// Further memory for the owners whose lists need at most [`SMALL_OWNER_BYTES_MAX`], so that one owner cannot fail the lists of others.
const RESERVE_BYTES: usize = 128 * 1024 * 1024;
const SMALL_OWNER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The unfinished lists of all resources.
#[derive(Debug)]
pub(crate) struct StoreLists {
    reads: FairSemaphore,
    tasks: Mutex<JoinSet<()>>,
    bytes_by_owner: Mutex<HashMap<String, usize>>,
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
        Self { reads: FairSemaphore::new(READS_MAX), tasks: Mutex::default(), bytes_by_owner: Mutex::default() }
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
        let mut by_owner = self.lists.bytes_by_owner.lock();
        *by_owner.entry(self.owner.clone()).or_default() += bytes;
        let is_small = |bytes: &usize| *bytes <= SMALL_OWNER_BYTES_MAX;
        let of_small: usize = by_owner.values().copied().filter(is_small).sum();
        let is_in_reserve = is_small(&by_owner[&self.owner]) && of_small <= RESERVE_BYTES;
        let all: usize = by_owner.values().sum();
        let is_only_long_one = !is_small(&self.bytes) && all - of_small == self.bytes;
        if all <= BYTES_MAX || is_only_long_one || is_in_reserve { Ok(()) } else { Err(StorageError::Busy) }
    }
}

impl Drop for StoreList<'_> {
    fn drop(&mut self) {
        let mut by_owner = self.lists.bytes_by_owner.lock();
        match by_owner.get_mut(&self.owner) {
            Some(bytes) if *bytes > self.bytes => *bytes -= self.bytes,
            _ => drop(by_owner.remove(&self.owner)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_long_lists_at_the_same_time_are_rejected_but_a_single_one_is_not() {
        let lists = StoreLists::default();
        let (mut one, mut other) = (lists.begin("a".into()), lists.begin("a".into()));
        assert_eq!(one.add(2 * BYTES_MAX), Ok(()));
        assert_eq!(other.add(1), Err(StorageError::Busy));
        drop(one);
        assert_eq!(other.add(BYTES_MAX), Ok(()));
    }

    #[test]
    fn long_lists_leave_a_limited_reserve_for_the_short_ones_of_other_namespaces() {
        let lists = StoreLists::default();
        let start = |owner: usize, bytes| {
            let mut list = lists.begin(owner.to_string());
            list.add(bytes).ok().map(|()| list)
        };
        let mut long = start(0, 2 * BYTES_MAX).unwrap();
        assert!(start(1, SMALL_OWNER_BYTES_MAX + 1).is_none());
        let short: Vec<_> = (1..100).filter_map(|owner| start(owner, SMALL_OWNER_BYTES_MAX)).collect();
        assert_eq!(short.len(), RESERVE_BYTES / SMALL_OWNER_BYTES_MAX);
        assert_eq!(long.add(1), Ok(()), "the short lists do not fail the long one");
        drop(short);
        let _first = start(1, SMALL_OWNER_BYTES_MAX).unwrap();
        assert!(start(1, 1).is_none());
    }
}
