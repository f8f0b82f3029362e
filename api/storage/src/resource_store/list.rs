//! LIST. Served by the watch cache if it has the requested revision, otherwise by the store.

use super::ResourceStore;
use crate::cache::{Cache, Snapshot};
use crate::continue_token::{self, LATEST, Position};
use crate::error::StorageError;
use crate::options::{ListOptions, ListPage, ListRevision};
use crate::predicate::Predicate;
use crate::scope::Scope;
use crate::store_ops::{after, bounds, header_revision, range_request, starting_at, successor};
use crate::stored::Stored;
use bytes::Bytes;
use std::sync::Arc;
use store_types::KeyRange;

/// First page size of store reads for a list without a limit.
const CHUNK_OBJECTS: i64 = 500;
/// Largest page size of store reads. Pages grow up to it when a selector matches few objects; `maxLimit` of kube-apiserver.
const CHUNK_OBJECTS_MAX: i64 = 10_000;

/// Number of objects that are visited before the task yields. Each condition of a selector counts as another object.
pub(super) const TURN_OBJECTS: usize = 4_096;
/// An object from the store counts as another object per this many [`Predicate::read_cost_bytes`].
const VISIT_BYTES: usize = 64;
/// Objects that are added to a page at once; see [`Stored::preload`].
const PRELOADED_OBJECTS: usize = 128;

/// A list request after its token and revision have been decoded.
struct Query<'a> {
    scope: Scope,
    /// Part of the scope's range that is not yet listed.
    rest: KeyRange,
    limit: usize,
    revision: ListRevision,
    /// True if this is not the first page.
    continued: bool,
    options: &'a ListOptions,
}

/// Counts the visit of an object, and yields at [`TURN_OBJECTS`].
async fn count_visit(predicate: &Predicate, visits: &mut usize) {
    *visits += 1 + predicate.conditions();
    if *visits >= TURN_OBJECTS {
        *visits = 0;
        tokio::task::yield_now().await;
    }
}

impl ListPage {
    /// Moves the objects to the end of the page.
    fn append(&mut self, objects: &mut Vec<&Arc<Stored>>) {
        Stored::preload(objects.iter().copied());
        self.items.extend(objects.drain(..).cloned());
    }

    /// Keeps the items that match. Yields to other tasks as often as a list with this predicate.
    pub async fn retain(&mut self, predicate: &Predicate) {
        let mut visits = 0;
        for item in std::mem::take(&mut self.items) {
            count_visit(predicate, &mut visits).await;
            if predicate.matches(&item) {
                self.items.push(item);
            }
        }
    }
}

impl ResourceStore {
    /// Lists objects in key order.
    pub async fn list(&self, options: ListOptions) -> Result<ListPage, StorageError> {
        let query = self.query(&options)?;
        if let Some(cache) = self.usable_cache()
            && let Some(snapshot) = self.usable_snapshot(cache, &query).await?
        {
            return Ok(self.page_of_snapshot(&query, &snapshot).await);
        }
        self.page_of_store(&query).await
    }

    /// The token that continues a list after `last`, for callers that end a page themselves.
    pub fn token_after(&self, options: &ListOptions, revision: i64, last: &Stored) -> Result<String, StorageError> {
        Ok(self.token(&self.query(options)?, revision, successor(last.key())))
    }

    fn query<'a>(&self, options: &'a ListOptions) -> Result<Query<'a>, StorageError> {
        // Use the cache's definition, which may have more indexed fields than this caller's.
        let resource = self.cache().map_or(&self.resource, |cache| &cache.resource);
        let scope = Scope::new(resource, options.namespace.as_deref(), &options.predicate)?;
        let mut query = Query {
            rest: scope.range.clone(),
            limit: options.limit,
            revision: options.revision,
            continued: false,
            scope,
            options,
        };
        let Some(token) = options.continue_token.as_deref().filter(|token| !token.is_empty()) else {
            return Ok(query);
        };
        let listed = self.resource.range(options.namespace.as_deref())?;
        let position = continue_token::decode(&self.hub.continue_key, &listed, token)
            .map_err(|error| StorageError::BadRequest(format!("invalid continue token: {error}")))?;
        if !matches!(options.revision, ListRevision::Consistent | ListRevision::Any) {
            let message = "specifying resource version is not allowed when using continue";
            return Err(StorageError::BadRequest(message.into()));
        }
        query.continued = true;
        query.revision = match position.revision {
            LATEST => ListRevision::Consistent,
            revision => ListRevision::Exact(revision),
        };
        // A range with a single key is empty if the token is already past that key.
        query.rest = match &query.scope.range {
            KeyRange::One(key) if *key < position.start => KeyRange::HalfOpen { start: key.clone(), end: key.clone() },
            KeyRange::One(key) => KeyRange::One(key.clone()),
            range => starting_at(range, position.start),
        };
        Ok(query)
    }

    /// A snapshot at the requested revision. `None` if the store must be read instead, for example while the cache is being
    /// filled.
    async fn usable_snapshot(&self, cache: &Cache, query: &Query<'_>) -> Result<Option<Snapshot>, StorageError> {
        if cache.wait_ready().await.is_err() {
            return Ok(None);
        }
        match query.revision {
            ListRevision::Any => {}
            ListRevision::NotOlderThan(revision) => match cache.wait_for_requested(revision, &self.hub).await {
                Err(StorageError::Initializing) => return Ok(None),
                waited => waited?,
            },
            ListRevision::Consistent => {
                let revision = self.hub.confirmer.current_revision().await?;
                // Without progress marks from the feed, waiting would be in vain.
                let cannot_catch_up = cache.revision() < revision && !cache.can_catch_up();
                if cannot_catch_up || cache.wait_for(revision).await.is_err() {
                    cache.metrics.consistent_read_fallbacks.inc();
                    return Ok(None);
                }
                cache.metrics.consistent_reads.inc();
            }
            ListRevision::Exact(revision) => return Ok(cache.snapshot_at(&query.scope.topic, revision)),
        }
        Ok(cache.snapshot(&query.scope.topic))
    }

    async fn page_of_snapshot(&self, query: &Query<'_>, snapshot: &Snapshot) -> ListPage {
        let mut page = ListPage { resource_version: snapshot.revision, ..Default::default() };
        let everything = query.scope.predicate.matches_all();
        let mut objects = snapshot.objects.range::<_, [u8]>(bounds(&query.rest)).map(|(_, object)| object);
        let (mut matches, mut visits) = (Vec::new(), 0);
        while let Some(object) = objects.next() {
            visits += query.scope.predicate.indexing_cost(object);
            count_visit(&query.scope.predicate, &mut visits).await;
            if !everything && !query.scope.predicate.matches(object) {
                continue;
            }
            matches.push(object);
            if matches.len() == PRELOADED_OBJECTS {
                page.append(&mut matches);
            }
            if page.items.len() + matches.len() == query.limit {
                // With selectors the number is not reported, so one object is enough.
                let mut remaining = i64::from(objects.next().is_some());
                while everything && remaining > 0 && objects.next().is_some() {
                    count_visit(&query.scope.predicate, &mut visits).await;
                    remaining += 1;
                }
                if remaining > 0 {
                    self.finish(query, &mut page, object.key(), remaining);
                }
                break;
            }
        }
        page.append(&mut matches);
        page
    }

    async fn page_of_store(&self, query: &Query<'_>) -> Result<ListPage, StorageError> {
        let mut page = ListPage::default();
        let mut rest = query.rest.clone();
        let mut revision = match query.revision {
            ListRevision::Exact(revision) => revision,
            _ => 0,
        };
        let mut chunk = match query.limit {
            0 => CHUNK_OBJECTS,
            limit => i64::try_from(limit).unwrap_or(CHUNK_OBJECTS_MAX).min(CHUNK_OBJECTS_MAX),
        };
        // Only this server reads resources without a cache.
        let mut reading = self.cache().map(|_| self.hub.lists.begin(query.scope.owner(&self.resource)));
        let (reader, mut visits) = (self.reader(), 0);
        loop {
            let range = range_request(rest.clone(), chunk, revision);
            let read = match &reading {
                Some(reading) => reading.read(Arc::clone(&self.hub.store), range).await,
                None => self.hub.store.range(range).await,
            };
            let response = match read {
                Ok(response) => response,
                Err(error) => return Err(self.list_error(query, revision, error).await),
            };
            let current = header_revision(response.header.as_ref());
            if revision == 0 {
                revision = current;
                if let ListRevision::NotOlderThan(requested) = query.revision
                    && requested > current
                {
                    return Err(StorageError::TooLargeResourceVersion { requested, current });
                }
            }
            page.resource_version = revision;
            if let Some(reading) = &mut reading {
                reading.add(response.kvs.iter().map(|kv| kv.value.len()).sum())?;
            }
            for (index, kv) in response.kvs.iter().enumerate() {
                visits += query.scope.predicate.read_cost_bytes(&kv.value) / VISIT_BYTES;
                count_visit(&query.scope.predicate, &mut visits).await;
                let object = reader.read(kv)?;
                if !query.scope.predicate.matches(&object) {
                    continue;
                }
                page.items.push(object);
                if query.limit > 0 && page.items.len() == query.limit {
                    let remaining = response.count - index as i64 - 1;
                    if remaining > 0 {
                        self.finish(query, &mut page, &kv.key, remaining);
                    }
                    return Ok(page);
                }
            }
            match response.kvs.last() {
                Some(last) if response.more => rest = after(&rest, &last.key),
                _ => return Ok(page),
            }
            chunk = (chunk * 2).min(CHUNK_OBJECTS_MAX);
        }
    }

    /// Adds the continue token and the number of remaining objects to a page that is not the last.
    fn finish(&self, query: &Query<'_>, page: &mut ListPage, last: &[u8], remaining: i64) {
        page.continue_token = Some(self.token(query, page.resource_version, successor(last)));
        // With selectors, the number of remaining objects that match is unknown.
        page.remaining_item_count = query.scope.predicate.matches_all().then_some(remaining);
    }

    fn token(&self, query: &Query<'_>, revision: i64, start: Bytes) -> String {
        let listed = match &query.scope.range {
            KeyRange::One(_) => self.resource.range(query.options.namespace.as_deref()),
            range => Ok(range.clone()),
        };
        let listed = listed.expect("the namespace was checked when the scope was made");
        continue_token::encode(&self.hub.continue_key, &listed, &Position { revision, start })
    }

    async fn list_error(&self, query: &Query<'_>, revision: i64, error: store_client::Error) -> StorageError {
        if error == store_client::Error::COMPACTED {
            return match query.continued {
                // The client continues at the start of this page, because it has received none of its objects.
                true => StorageError::ContinueExpired {
                    inconsistent: self.token(query, LATEST, query.rest.start().clone()),
                },
                false => StorageError::ListExpired,
            };
        }
        if error == store_client::Error::FUTURE_REVISION {
            return match self.hub.confirmer.current_revision().await {
                Ok(current) => StorageError::TooLargeResourceVersion { requested: revision, current },
                Err(error) => error,
            };
        }
        error.into()
    }
}
