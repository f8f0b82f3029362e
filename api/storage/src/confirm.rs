//! Current revision of the store, confirmed by a quorum. Every consistent read from a cache waits for it.
//!
//! Concurrent requests share confirmations: one serves every request that arrived before it began. So any number of
//! concurrent requests needs at most two. Its result wakes all of them at once: if each woke the next, as a lock does, a busy
//! server would serve only one of them for each pass through its queue of tasks.

use crate::error::StorageError;
use crate::store_ops;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use store_client::Store;
use store_types::KeyRange;
use store_types::etcdserverpb::RangeRequest;
use tokio::sync::OnceCell;

/// A key that is never written: only the header of the response is used.
const KEY: &[u8] = b"/registry";

pub(crate) struct Confirmer {
    store: Arc<dyn Store>,
    /// The result of the next confirmation, which has not begun yet.
    next: Mutex<Arc<OnceCell<i64>>>,
    /// Locked during a confirmation.
    turn: tokio::sync::Mutex<()>,
}

impl Confirmer {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { store, next: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }

    /// Returns a revision at least as new as every write acknowledged before the call.
    pub(crate) async fn current_revision(&self) -> Result<i64, StorageError> {
        let next = Arc::clone(&self.next.lock());
        // If the request that confirms fails or is cancelled, another one takes over.
        next.get_or_try_init(|| self.confirm(&next)).await.copied()
    }

    async fn confirm(&self, result: &Arc<OnceCell<i64>>) -> Result<i64, StorageError> {
        let _turn = self.turn.lock().await;
        {
            // Requests that arrive from now on need a later confirmation.
            let mut next = self.next.lock();
            if Arc::ptr_eq(&next, result) {
                *next = Arc::default();
            }
        }
        let range = KeyRange::One(Bytes::from_static(KEY));
        let request = RangeRequest { count_only: true, ..store_ops::range_request(range, 0, 0) };
        Ok(store_ops::header_revision(self.store.range(request).await?.header.as_ref()))
    }
}
