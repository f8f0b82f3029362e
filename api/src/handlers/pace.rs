//! Paces the loops that encode a list before it is sent.
//!
//! They yield to other tasks, so hundreds of lists can be incomplete at the same time. These count as memory of their connections.

use super::Call;
use super::table::row_budget_bytes;
use crate::auth::UserInfo;
use crate::http::usage::WorkingBytes;
use crate::registry::{Kind, Registry};
use api_storage::Stored;
use std::sync::Arc;
use tokio::task::coop::consume_budget;

/// A list yields to other tasks after objects of this length, or less with expensive columns.
const YIELD_BYTES: usize = 256 * 1024;

pub(super) struct Pace {
    yield_bytes: usize,
    /// Length of the objects since the last yield.
    read_bytes: usize,
    output: Arc<WorkingBytes>,
    turns: Option<(Arc<Registry>, Arc<UserInfo>)>,
}

impl Pace {
    /// The output counts for the connection of the call until the result is dropped.
    pub(super) fn new(kind: &Kind, call: Option<&Call<'_>>) -> Self {
        Self {
            yield_bytes: row_budget_bytes(kind, YIELD_BYTES),
            read_bytes: 0,
            output: WorkingBytes::new(call.and_then(|call| call.cx.connection.as_deref()), 0),
            turns: call.map(|call| (Arc::clone(&call.handlers.registry), Arc::clone(&call.cx.user))),
        }
    }

    /// Waits until the item may be encoded. The list has `output_bytes` so far.
    pub(super) async fn before(&mut self, item: &Stored, output_bytes: usize) {
        self.output.set(output_bytes);
        self.read_bytes += item.json_bytes_max();
        if self.read_bytes >= self.yield_bytes {
            self.read_bytes = 0;
            tokio::task::yield_now().await;
        }
        consume_budget().await;
        if let Some((registry, user)) = &self.turns {
            registry.wait_to_parse(user, item).await;
        }
    }
}
