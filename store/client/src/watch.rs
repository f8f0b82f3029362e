//! A watch as a stream of [`WatchEvent`]s.

use bytes::Bytes;
use futures::Stream;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use store_types::Event;

/// Memory that is assumed for the unread events of a watch that does not report it, such as one over gRPC.
const UNREPORTED_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Event of a watch. The order is: `Created`, then `Events` and `Progress`, then at most one `Canceled`, then the end
/// of the stream.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchEvent {
    /// The watch is open. Without a start revision, it delivers all events after `revision`.
    Created { revision: i64 },
    /// All events of one or more complete revisions, in order. The list is shared with other watchers of the same
    /// range.
    Events {
        /// Revision of the store when the batch was created. At least that of the last event.
        revision: i64,
        /// Never empty.
        events: Arc<[Event]>,
    },
    /// Everything up to `revision` was delivered.
    Progress { revision: i64 },
    /// The server has ended the watch.
    Canceled {
        /// If above 0, the start revision was compacted, and this is the first revision that can be watched.
        compact_revision: i64,
        reason: Bytes,
    },
}

impl WatchEvent {
    /// Approximate memory of the events, with their keys and values.
    pub fn memory_bytes(&self) -> usize {
        let Self::Events { events, .. } = self else { return 0 };
        let states = events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv));
        size_of_val::<[Event]>(events) + states.map(|kv| kv.key.len() + kv.value.len()).sum::<usize>()
    }
}

/// An open watch. Dropping it cancels the watch.
pub struct WatchHandle {
    events: Pin<Box<dyn Stream<Item = WatchEvent> + Send>>,
    progress: Arc<dyn Fn() + Send + Sync>,
    buffered_bytes: Option<Arc<AtomicUsize>>,
}

impl WatchHandle {
    /// Wraps a stream. `progress` requests a [`WatchEvent::Progress`]. It must not block, and the event must go through
    /// the same queue as the others.
    pub fn new(
        events: impl Stream<Item = WatchEvent> + Send + 'static,
        progress: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self { events: Box::pin(events), progress: Arc::new(progress), buffered_bytes: None }
    }

    /// Sets the counter in which the stream reports [`Self::buffered_bytes`].
    pub fn reporting(self, buffered_bytes: Arc<AtomicUsize>) -> Self {
        Self { buffered_bytes: Some(buffered_bytes), ..self }
    }

    /// Estimated memory of the events that the watch has read ahead.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes.as_ref().map_or(UNREPORTED_BUFFER_BYTES, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Requests a [`WatchEvent::Progress`]. It arrives in order with the other events.
    pub fn request_progress(&self) {
        (self.progress)();
    }

    /// Returns a function that requests progress events while another task reads the stream.
    pub fn progress_requester(&self) -> Arc<dyn Fn() + Send + Sync> {
        Arc::clone(&self.progress)
    }
}

impl Stream for WatchHandle {
    type Item = WatchEvent;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.as_mut().poll_next(context)
    }
}

impl std::fmt::Debug for WatchHandle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("WatchHandle")
    }
}
