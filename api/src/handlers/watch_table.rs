//! Encodes the events of a watch as tables, or in a version whose conversion parses objects. An open watch has no seat. So the
//! watches of a user take turns, and large objects are parsed in the slow lane. The same holds for large events that a watch
//! converts to protobuf only for itself.

use super::table::row_budget_bytes;
use super::watch_body::Encoder;
use crate::auth::UserInfo;
use crate::registry::Registry;
use api_storage::WatchItem;
use bytes::Bytes;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};

/// Length of the objects that are parsed in one turn. A longer object has its own turn, in the slow lane.
const TURN_BYTES_MAX: usize = 32 * 1024;

pub(super) struct TableFrames {
    registry: Arc<Registry>,
    user: Arc<UserInfo>,
    /// The task that encodes the next frame, if there is one.
    running: JoinSet<Bytes>,
}

impl TableFrames {
    pub(super) fn new(registry: &Arc<Registry>, user: &Arc<UserInfo>) -> Box<Self> {
        Box::new(Self { registry: Arc::clone(registry), user: Arc::clone(user), running: JoinSet::new() })
    }

    /// Takes the events for one turn from `events`, at least one, and begins to encode them as a frame.
    pub(super) fn begin(&mut self, mut encoder: Encoder, events: &mut std::vec::IntoIter<Arc<WatchItem>>) {
        let (mut items, mut bytes) = (Vec::new(), 0);
        let bytes_max = row_budget_bytes(&encoder.kind, TURN_BYTES_MAX);
        while let Some(next_bytes) = events.as_slice().first().map(|item| item.wire_bytes_max())
            && (items.is_empty() || bytes + next_bytes <= bytes_max)
        {
            bytes += next_bytes;
            items.extend(events.next());
        }
        let mut encode =
            move || Bytes::from(items.iter().map(|item| encoder.encode(item)).collect::<Vec<_>>().concat());
        let (registry, user) = (Arc::clone(&self.registry), Arc::clone(&self.user));
        self.running.spawn(async move {
            let is_large = bytes > TURN_BYTES_MAX;
            let turns = if is_large { &registry.large_table_turns } else { &registry.table_turns };
            let _turn = turns.take(&user, Duration::MAX).await;
            // Other tasks and the network are served between two turns.
            tokio::task::yield_now().await;
            if is_large { registry.lane().run(encode).await } else { encode() }
        });
    }

    /// The frame that has been begun; `None` if there is none.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, JoinError>>> {
        self.running.poll_join_next(cx)
    }
}
