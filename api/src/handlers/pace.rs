//! Paces the loops that encode a list before it is sent.
//!
//! They yield to other tasks, so hundreds of lists can be incomplete at the same time. These count as memory of their connections.

use super::table::row_budget_bytes;
use crate::http::usage::{Usage, WorkingBytes};
use crate::registry::Kind;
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
}

impl Pace {
    /// The output counts for the connection until the result is dropped.
    pub(super) fn new(kind: &Kind, connection: Option<&Usage>) -> Self {
        let output = WorkingBytes::new(connection, 0);
        Self { yield_bytes: row_budget_bytes(kind, YIELD_BYTES), read_bytes: 0, output }
    }

    /// Records that an item has been encoded, and that the list now has `output_bytes`.
    pub(super) async fn after(&mut self, item: &Stored, output_bytes: usize) {
        self.output.set(output_bytes);
        self.read_bytes += item.json_bytes_max();
        if self.read_bytes >= self.yield_bytes {
            self.read_bytes = 0;
            tokio::task::yield_now().await;
        }
        consume_budget().await;
    }
}
