//! The events of a watch of a custom kind: converted to its version, then filtered by the selectable fields of that version.

use super::watch_memory::WatchMemory;
use crate::auth::UserInfo;
use crate::registry::{Kind, Registry};
use api_machinery::status::Status;
use api_storage::{EventKind, Predicate, Stored, Watch, WatchItem};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio_util::sync::WaitForCancellationFutureOwned;

/// Conditions of the selector that are evaluated before the task yields, as in the watches of the storage.
const TURN_CONDITIONS_MAX: usize = 500;

type Items = Vec<Arc<WatchItem>>;

pub(super) struct CustomEvents {
    /// `None` if the client needs only metadata, which no conversion should hold up.
    conversion: Option<Arc<Conversion>>,
    running: Option<BoxFuture<'static, Result<Items, Status>>>,
    /// Ends the watch when the definition has changed.
    retired: Pin<Box<WaitForCancellationFutureOwned>>,
    has_failed: bool,
}

struct Conversion {
    registry: Arc<Registry>,
    kind: Arc<Kind>,
    user: Arc<UserInfo>,
    selected: Predicate,
}

impl CustomEvents {
    /// `None` for built-in kinds.
    pub(super) fn new(
        registry: &Arc<Registry>,
        kind: &Arc<Kind>,
        user: &Arc<UserInfo>,
        selected: Predicate,
        needs_content: bool,
    ) -> Option<Box<Self>> {
        let retired = Box::pin(kind.custom()?.retired().clone().cancelled_owned());
        let conversion = (needs_content || !selected.matches_all()).then(|| {
            Arc::new(Conversion {
                registry: Arc::clone(registry),
                kind: Arc::clone(kind),
                user: Arc::clone(user),
                selected,
            })
        });
        Some(Box::new(Self { conversion, running: None, retired, has_failed: false }))
    }

    /// True while initial events wait for their conversion.
    pub(super) fn converts_initial_events(&self, watch: &Watch) -> bool {
        self.running.is_some() && watch.has_returned_initial_events()
    }

    /// As [`Watch::poll_batch`], for an empty `items`.
    pub(super) fn poll_batch(
        &mut self,
        watch: &mut Watch,
        memory: &WatchMemory,
        cx: &mut Context<'_>,
        items: &mut Items,
    ) -> Poll<bool> {
        let running = match &mut self.running {
            _ if self.has_failed => return Poll::Ready(false),
            Some(running) => running,
            idle => match (memory.poll_batch(watch, cx, items), &self.conversion) {
                (Poll::Pending, _) if watch.is_initializing() || watch.waits_for_turn() => return Poll::Pending,
                (Poll::Pending, _) => {
                    ready!(self.retired.poll_unpin(cx));
                    return Poll::Ready(self.expire(memory, items));
                }
                (Poll::Ready(true), Some(conversion))
                    if !watch.has_returned_initial_events() && conversion.is_outdated() =>
                {
                    return Poll::Ready(self.expire(memory, items));
                }
                (Poll::Ready(true), Some(conversion)) => {
                    memory.count_small(items);
                    idle.insert(Arc::clone(conversion).apply(std::mem::take(items)).boxed())
                }
                (ready, _) => return ready,
            },
        };
        let outcome = ready!(running.poll_unpin(cx));
        (self.running, self.has_failed) = (None, outcome.is_err());
        *items = outcome.unwrap_or_else(|status| vec![WatchItem::failure(status)]);
        memory.set_events(items);
        if items.is_empty() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(true)
    }

    /// Replaces `items` by the error 410 if the client has content of an old schema. It must list the objects again, because new
    /// defaults or pruning change them without events. Returns false if the watch ends without an error.
    fn expire(&mut self, memory: &WatchMemory, items: &mut Items) -> bool {
        self.has_failed = self.conversion.as_ref().is_some_and(|conversion| conversion.is_outdated());
        if self.has_failed {
            *items = vec![WatchItem::failure(Status::resource_expired("the CustomResourceDefinition has changed"))];
            memory.set_events(items);
        }
        self.has_failed
    }
}

impl Conversion {
    /// True if new events need another schema.
    fn is_outdated(&self) -> bool {
        self.kind.custom().is_some_and(|custom| custom.is_replaced())
    }

    /// The state before an event, if the selector needs it.
    fn previous<'a>(&self, item: &'a WatchItem) -> Option<&'a Arc<Stored>> {
        item.previous().filter(|_| !self.selected.matches_all())
    }

    /// Converts the objects of the events, and their previous states. Each is paired with true if the selector matches it.
    /// The key is the [`address`] of the stored state.
    async fn show(&self, items: &Items) -> Result<HashMap<usize, (Arc<Stored>, bool)>, Status> {
        let mut states: Vec<_> = items.iter().flat_map(|item| [item.object(), self.previous(item)]).flatten().collect();
        // The previous state of an event is often the object of an earlier one.
        states.sort_unstable_by_key(|state| (state.resource_version(), address(state)));
        states.dedup_by_key(|state| address(state));
        // One call for all states, so that no results are kept while the watch waits for a turn.
        let objects = self.registry.show_events(&self.kind, &self.user, &states).await?;
        let (mut shown, mut conditions) = (HashMap::with_capacity(objects.len()), 0);
        for (state, object) in states.into_iter().zip(objects) {
            conditions += self.selected.conditions();
            if conditions >= TURN_CONDITIONS_MAX {
                conditions = 0;
                tokio::task::yield_now().await;
            }
            let is_selected = self.selected.matches(&object);
            shown.insert(address(state), (object, is_selected));
        }
        Ok(shown)
    }

    async fn apply(self: Arc<Self>, items: Items) -> Result<Items, Status> {
        let (states, mut events) = (self.show(&items).await?, Items::with_capacity(items.len()));
        for item in items {
            let Some(stored) = item.object() else {
                events.push(item);
                continue;
            };
            let (shown, is_selected) = &states[&address(stored)];
            let (before, was_selected) = &states[&address(self.previous(&item).unwrap_or(stored))];
            events.push(match (was_selected, is_selected) {
                (true, true) if Arc::ptr_eq(stored, shown) => item,
                (true, true) => item.converted(item.kind(), shown),
                (false, true) => item.converted(EventKind::Added, shown),
                (true, false) => item.converted(EventKind::Deleted, before),
                (false, false) => continue,
            });
        }
        Ok(events)
    }
}

/// Identifies a state of an object while it exists.
fn address(state: &Arc<Stored>) -> usize {
    Arc::as_ptr(state).addr()
}
