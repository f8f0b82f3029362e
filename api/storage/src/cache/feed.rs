//! Keeps a watch cache in sync with the store: lists all objects once, then watches.
//!
//! A broken watch is resumed after the last applied revision. If the store has compacted that revision, the cache is filled
//! again; watchers then learn from the store's history if they have missed events.

use super::Cache;
use crate::error::StorageError;
use crate::progress::Progress;
use crate::store_ops;
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use store_client::{Store, WatchEvent, WatchHandle};
use store_types::{Event, KeyRange};
use tokio::time::{Instant, timeout};

/// After this time without events the feed requests a progress mark, so that bookmarks of quiet resources advance.
const QUIET: Duration = Duration::from_secs(10);
/// Minimum time between two calls of [`Cache::tick`].
const TICK_INTERVAL: Duration = QUIET;
/// First pause before reconnecting to the store; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// Pause before the cache is filled again after an object was unreadable. Each attempt reads all objects.
const BLOCKED_RETRY: Duration = Duration::from_secs(10);
/// Maximum number of batches of events that are applied at once when the feed has fallen behind. Watchers are then woken
/// only once.
const BATCHES_MAX: usize = 64;

/// Reason why a watch on the store ended.
enum End {
    /// The connection broke; resume after the last applied revision.
    Broken,
    /// The store has compacted the next revision, or has found its database damaged; list again. Contains its `compact_revision`.
    Compacted(i64),
}

/// Fills the cache and follows the store until the future is dropped.
pub(crate) async fn run(cache: Arc<Cache>, store: Arc<dyn Store>, progress: Arc<Progress>) {
    let mut retry = RETRY_MIN;
    let mut filled = false;
    loop {
        // Before the attempt, because the keys can be replaced while it reads with the old ones.
        let mut keys = cache.encryption.subscribe();
        let followed = if filled { Ok(()) } else { fill(&cache, &store).await };
        let followed = match followed {
            Ok(()) => {
                filled = true;
                let before = cache.inner.lock().revision;
                let end = follow(&cache, &*store, &progress).await;
                cache.disconnect();
                if cache.inner.lock().revision > before {
                    retry = RETRY_MIN;
                }
                end
            }
            Err(error) => Err(error),
        };
        match followed {
            Ok(End::Broken) => {}
            Ok(End::Compacted(revision)) => {
                tracing::warn!(resource = %cache.resource.qualified_name(), "the watch cache's revision is compacted, listing again");
                cache.expire_before(revision);
                cache.suspend();
                filled = false;
            }
            Err(error) => {
                tracing::warn!(resource = %cache.resource.qualified_name(), %error, "failed to update the watch cache from the store; retrying");
                if !matches!(error, StorageError::Store(_)) {
                    cache.block();
                    filled = false;
                    // Another key may make the object readable.
                    let _ = timeout(BLOCKED_RETRY, keys.changed()).await;
                    continue;
                }
                // The other members continue without this one, possibly for days. Objects and roles would become outdated.
                if matches!(&error, StorageError::Store(error) if *error == store_client::Error::UNHEALTHY) {
                    cache.suspend();
                    filled = false;
                }
            }
        }
        tokio::time::sleep(retry).await;
        retry = (retry * 2).min(RETRY_MAX);
    }
}

async fn fill(cache: &Cache, store: &Arc<dyn Store>) -> Result<(), StorageError> {
    let range = KeyRange::prefix(cache.resource.prefix());
    let (objects, revision) =
        store_ops::list_all(store, &cache.encryption.reader(&cache.resource), &range, None).await?;
    cache.fill(objects, revision);
    Ok(())
}

async fn follow(cache: &Cache, store: &dyn Store, progress: &Progress) -> Result<End, StorageError> {
    let range = KeyRange::prefix(cache.resource.prefix());
    let start = cache.inner.lock().revision + 1;
    let mut handle = store.watch(store_ops::watch_request(range, start, false)).await?;
    if progress.is_trusted_for_new_watch(store).await? {
        cache.set_progress_requester(handle.progress_requester());
    }
    let mut ticked = Instant::now();
    loop {
        if ticked.elapsed() >= TICK_INTERVAL {
            ticked = Instant::now();
            cache.tick();
        }
        let event = match timeout(QUIET, handle.next()).await {
            Ok(Some(event)) => event,
            Ok(None) => return Ok(End::Broken),
            Err(_) => {
                cache.request_progress();
                continue;
            }
        };
        if let Some(end) = apply_ready(cache, &mut handle, event)? {
            return Ok(end);
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Applies one event and all others that have already arrived.
fn apply_ready(cache: &Cache, handle: &mut WatchHandle, first: WatchEvent) -> Result<Option<End>, StorageError> {
    let mut batches: Vec<Arc<[Event]>> = Vec::new();
    let mut progress = 0;
    let mut end = None;
    let mut next = Some(first);
    while let Some(event) = next.take() {
        match event {
            WatchEvent::Created { .. } => {}
            // A progress mark covers the events before it. Later batches carry their own revisions.
            WatchEvent::Progress { revision } => progress = revision,
            WatchEvent::Events { events, .. } => batches.push(events),
            WatchEvent::Canceled { compact_revision, .. } if compact_revision > 0 => {
                end = Some(End::Compacted(compact_revision))
            }
            WatchEvent::Canceled { reason, .. } => {
                tracing::warn!(reason = %String::from_utf8_lossy(&reason), "the store canceled a watch; retrying");
                end = Some(End::Broken);
            }
        }
        if end.is_none() && batches.len() < BATCHES_MAX {
            next = match handle.next().now_or_never() {
                Some(Some(event)) => Some(event),
                Some(None) => {
                    end = Some(End::Broken);
                    None
                }
                None => None,
            };
        }
    }
    if !batches.is_empty() {
        cache.apply(batches.iter().flat_map(|batch| batch.iter()))?;
    }
    cache.advance(progress);
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::share::Share;
    use crate::cache::topics::TopicKey;
    use crate::resource::Resource;
    use store_client::MemoryStore;

    #[tokio::test(start_paused = true)]
    async fn progress_marks_do_not_postpone_the_release_of_snapshots() {
        let cache =
            Cache::new(Arc::new(Resource::new("", "v1", "pods", "Pod", true)), Arc::default(), Share::default(), false);
        let mut feed = Box::pin(run(Arc::clone(&cache), Arc::new(MemoryStore::new()), Arc::default()));
        let second = Duration::from_secs(1);
        assert!(timeout(second, &mut feed).await.is_err());
        let (snapshot, _, _subscription) = cache.snapshot_and_subscribe(&TopicKey::All).unwrap();
        for _ in 0..120 {
            cache.request_progress();
            assert!(timeout(second, &mut feed).await.is_err());
        }
        assert!(snapshot.objects().is_none());
    }
}
