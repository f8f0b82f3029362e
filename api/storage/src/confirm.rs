//! Current revision of the store, confirmed by a quorum. Every consistent read from a cache waits for it.
//!
//! Concurrent requests share confirmations: one serves every request that arrived before it began. So any number of
//! concurrent requests needs at most two. Its result wakes all of them at once: if each woke the next, as a lock does, a busy
//! server would serve only one of them for each pass through its queue of tasks.

use crate::error::StorageError;
use crate::store_ops;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use store_client::Store;
use store_types::KeyRange;
use store_types::etcdserverpb::RangeRequest;
use tokio::sync::{OnceCell, OwnedMutexGuard};

/// A key that is never written: only the header of the response is used.
const KEY: &[u8] = b"/registry";

pub(crate) struct Confirmer {
    store: Arc<dyn Store>,
    /// The next confirmation, which has not begun yet.
    next: Mutex<Arc<Confirmation>>,
    /// Locked during a confirmation.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Shared by the requests that wait for it. Once it has begun, it is dropped with the last of them.
#[derive(Default)]
struct Confirmation {
    revision: OnceCell<i64>,
    /// Outlives the request that began it. Otherwise any client could restart it again and again by cancelling health checks.
    read: tokio::sync::Mutex<Option<Read>>,
}

/// A running read of the store's revision. It holds the turn.
type Read = BoxFuture<'static, Result<i64, StorageError>>;

impl Confirmer {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { store, next: Mutex::default(), turn: Arc::default() }
    }

    /// Returns a revision at least as new as every write acknowledged before the call.
    pub(crate) async fn current_revision(&self) -> Result<i64, StorageError> {
        let next = Arc::clone(&self.next.lock());
        // If the request that confirms fails or is cancelled, another one takes over.
        next.revision.get_or_try_init(|| self.confirm(&next)).await.copied()
    }

    /// Continues the read of a cancelled request, or begins one.
    async fn confirm(&self, confirmation: &Arc<Confirmation>) -> Result<i64, StorageError> {
        let mut slot = confirmation.read.lock().await;
        let read = match slot.take() {
            Some(read) => read,
            None => self.begin(confirmation, Arc::clone(&self.turn).lock_owned().await),
        };
        let result = slot.insert(read).await;
        *slot = None;
        result
    }

    fn begin(&self, confirmation: &Arc<Confirmation>, turn: OwnedMutexGuard<()>) -> Read {
        // Requests that arrive from now on need a later confirmation.
        let mut next = self.next.lock();
        if Arc::ptr_eq(&next, confirmation) {
            *next = Arc::default();
        }
        let store = Arc::clone(&self.store);
        Box::pin(async move {
            let _turn = turn;
            let range = KeyRange::One(Bytes::from_static(KEY));
            let request = RangeRequest { count_only: true, ..store_ops::range_request(range, 0, 0) };
            let response = store.range(request).await?;
            Ok::<_, StorageError>(store_ops::header_revision(response.header.as_ref()))
        })
    }
}
