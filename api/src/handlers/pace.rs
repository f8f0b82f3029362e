//! Paces the loops that encode a list before it is sent.
//!
//! They yield to other tasks, so hundreds of lists can be incomplete at the same time. These count as memory of their connections.

use super::Call;
use super::table::row_budget_bytes;
use crate::auth::UserInfo;
use crate::http::usage::WorkingBytes;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::registry::{Kind, Registry};
use api_storage::Stored;
use std::sync::Arc;
use tokio::task::coop::consume_budget;

/// Length of the objects between two yields, or less with expensive columns. The first yield of a request comes earlier.
const YIELD_BYTES: usize = 256 * 1024;

pub(super) struct Pace {
    yield_bytes: usize,
    /// Length of the objects that may still be read before the next yield.
    left_bytes: usize,
    output: Arc<WorkingBytes>,
    turns: Option<(Arc<Registry>, Arc<UserInfo>)>,
}

impl Pace {
    /// The output counts for the connection of the call until the result is dropped.
    pub(super) fn new(kind: &Kind, call: Option<&Call<'_>>) -> Self {
        let yield_bytes = row_budget_bytes(kind, YIELD_BYTES);
        Self {
            yield_bytes,
            // The first turn comes early, because several short objects cost as much as a large one. See `Registry::wait_for_turn`.
            left_bytes: if call.is_some() { yield_bytes.min(BRIEF_OBJECT_BYTES_MAX) } else { yield_bytes },
            output: WorkingBytes::new(call.and_then(|call| call.cx.connection.as_deref()), 0),
            turns: call.map(|call| (Arc::clone(&call.handlers.registry), Arc::clone(&call.cx.user))),
        }
    }

    /// Waits until the item may be encoded. The list has `output_bytes` so far.
    pub(super) async fn before(&mut self, item: &Stored, output_bytes: usize) {
        self.output.set(output_bytes);
        self.left_bytes = self.left_bytes.saturating_sub(item.json_bytes_max());
        let is_due = self.left_bytes == 0;
        if is_due {
            self.left_bytes = self.yield_bytes;
        }
        match &self.turns {
            // Boxed, because it would enlarge the futures of all requests.
            Some((registry, user)) if is_due => Box::pin(registry.wait_for_turn(user)).await,
            Some((registry, user)) => registry.wait_to_parse(user, item).await,
            None if is_due => tokio::task::yield_now().await,
            None => {}
        }
        consume_budget().await;
    }

    /// See [`Registry::convert`].
    pub(super) async fn convert<T>(&self, item: &Stored, work: impl FnOnce() -> T) -> T {
        match &self.turns {
            Some((registry, user)) => registry.convert(user, item.json_bytes_max(), work).await,
            None => work(),
        }
    }
}
