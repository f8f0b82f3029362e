//! Lists and watches the objects of a kind, and resumes the watch after interruptions (client-go: `Reflector`).

use super::decode::{self, Decoded};
use super::list::List;
use super::{Shared, version};
use crate::index::is_same;
use crate::{Cached, Key, lists};
use daemon::Supervisor;
use futures::{AsyncBufReadExt, StreamExt, pin_mut};
use http::HeaderValue;
use http::header::ACCEPT_ENCODING;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::Request;
use kube::{Api, Client, Error};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Time between the starts of two watches if the first one ended early. It doubles each time.
const RETRY_MIN: Duration = Duration::from_millis(800);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// A watch that lasts this long and ends without an error is resumed at once. Must be below the 5 s after which a server without a
/// leader ends new watches (`api/src/handlers/watch_leader.rs`).
const REGULAR_MIN: Duration = Duration::from_secs(4);
/// Longest time without an event. The server ends a watch earlier (kube: 290 s), so the connection must be dead.
const IDLE_MAX: Duration = Duration::from_secs(295);
/// Page size of lists (client-go: 500).
const PAGE_OBJECTS: u32 = 500;
/// Annotation of the bookmark after the last initial event.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// A watch that several tasks share: one of them runs it, and when that task ends, the next one continues.
pub(super) struct Watch<K> {
    client: Client,
    request: Request,
    params: WatchParams,
    pub(super) shared: Arc<Shared<K>>,
    /// The resourceVersion after which the watch continues; `None` if the objects must be listed. Locked by the task that
    /// runs the watch.
    position: tokio::sync::Mutex<Option<u64>>,
    /// Number and token of the term that has joined last.
    newest_term: Sender<(u64, CancellationToken)>,
}

impl<K: Cached> Watch<K> {
    pub(super) fn new(api: Api<K>, params: WatchParams, term: &Supervisor) -> Self {
        let (request, client) = (Request::new(api.resource_url()), Client::from(api));
        let newest_term = Sender::new((0, term.token().clone()));
        Self { client, request, params, shared: Arc::default(), position: tokio::sync::Mutex::default(), newest_term }
    }

    /// Returns the number of a term. A new term interrupts the watch, which then lists the objects again.
    pub(super) fn add_term(&self, term: &Supervisor) -> u64 {
        self.newest_term.send_if_modified(|newest| {
            let is_new = newest.1 != *term.token();
            if is_new {
                *newest = (newest.0 + 1, term.token().clone());
            }
            is_new
        });
        self.newest_term.borrow().0
    }

    /// Runs the watch as soon as no other task does. Never returns.
    pub(super) async fn run(&self) {
        let mut position = self.position.lock().await;
        let mut newest_term = self.newest_term.subscribe();
        loop {
            let term_number = newest_term.borrow_and_update().0;
            if *self.shared.listed_for.borrow() < term_number {
                *position = None;
                self.shared.set_needs_list(true);
            }
            tokio::select! {
                () = self.follow_with_retries(&mut position, term_number) => {}
                _ = newest_term.changed() => {}
            }
        }
    }

    /// Starts one watch after another. Never returns. Its lists count for the terms up to `term_number`.
    async fn follow_with_retries(&self, position: &mut Option<u64>, term_number: u64) {
        let mut delay = RETRY_MIN;
        loop {
            let start = Instant::now();
            let mut outcome = self.follow(position, term_number).await;
            // Many extension API servers reject `sendInitialEvents`; with 500 if their etcd is too old for it.
            if position.is_none()
                && matches!(&outcome, Err(Error::Api(status)) if matches!(status.code, 400 | 422 | 500))
            {
                outcome = self.list(term_number).await.map(|version| *position = version);
            }
            let duration_min = if outcome.is_ok() { REGULAR_MIN } else { RETRY_MAX };
            if matches!(&outcome, Err(Error::Api(status)) if status.code == 404) {
                // A kind that is switched off counts as synced, so that components that also use other kinds do not wait for it.
                tracing::debug!(kind = std::any::type_name::<K>(), "the server does not serve the kind");
                // With a position, the index still has the objects, and the watch resumes without a list.
                self.shared.is_unserved.store(position.is_none(), std::sync::atomic::Ordering::SeqCst);
                let seen = self.shared.seen.borrow().unwrap_or(0);
                self.shared.advance(Some(seen));
                self.shared.listed_for.send_replace(term_number);
                self.shared.set_needs_list(false);
            } else if let Err(error) = outcome {
                tracing::warn!(kind = std::any::type_name::<K>(), %error, "watch failed; resuming");
                // The events since that version are gone, or the CustomResourceDefinition has changed.
                if matches!(&error, Error::Api(status) if status.code == 410) {
                    *position = None;
                    self.shared.set_needs_list(true);
                }
            }
            if start.elapsed() >= duration_min {
                delay = RETRY_MIN;
                continue;
            }
            sleep_until(start + delay).await;
            delay = (delay * 2).min(RETRY_MAX);
        }
    }

    /// Replaces the objects by those of a list. Returns its resourceVersion.
    async fn list(&self, term_number: u64) -> Result<Option<u64>, Error> {
        let WatchParams { label_selector, field_selector, .. } = self.params.clone();
        let mut params = ListParams { label_selector, field_selector, ..ListParams::default() }.limit(PAGE_OBJECTS);
        let mut listed = List::default();
        loop {
            let request =
                if K::metadata_api() { self.request.list_metadata(&params) } else { self.request.list(&params) };
            let mut outcome: Result<(), Error> = Ok(());
            let apply = |item: Value| match decode::object(&item.to_string()) {
                Ok(object) => self.add_listed(object, &mut listed),
                Err(error) => outcome = Err(error),
            };
            let page = lists::for_each(&self.client, request.map_err(Error::BuildRequest)?, apply);
            let page = timeout(IDLE_MAX, page).await.map_err(|error| Error::Service(error.into()))??;
            outcome?;
            params.continue_token = page.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                let version = page.resource_version.and_then(|version| version.parse().ok());
                self.shared.end_list(&listed, Some(version.unwrap_or(0)), term_number);
                return Ok(version);
            }
        }
    }

    /// Applies the events of one watch until it ends. Without a position it begins with all existing objects.
    async fn follow(&self, position: &mut Option<u64>, term_number: u64) -> Result<(), Error> {
        // The initial events; `None` when they are complete.
        let mut listed = position.is_none().then(List::default);
        let params = WatchParams { send_initial_events: position.is_none(), ..self.params.clone() };
        // An empty version requests the current state. A new leader must see all writes of the previous one.
        let start = position.map(|version| version.to_string()).unwrap_or_default();
        let request = match K::metadata_api() {
            true => self.request.watch_metadata(&params, &start),
            false => self.request.watch(&params, &start),
        };
        let mut request = request.map_err(Error::BuildRequest)?;
        // kube decompresses only the first event of a watch.
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let lines = self.client.request_stream(request).await?.lines();
        pin_mut!(lines);
        while let Ok(Some(line)) = timeout(IDLE_MAX, lines.next()).await {
            // Informers may share a thread, and the events of a server in the same process can always be ready.
            tokio::task::coop::consume_budget().await;
            let version = match decode::event(&line.map_err(Error::ReadEvents)?) {
                Ok(WatchEvent::Added(object) | WatchEvent::Modified(object)) => {
                    if let Some(listed) = &mut listed {
                        self.add_listed(object, listed);
                        continue;
                    }
                    let version = version_of(&object);
                    self.apply(object, version);
                    version
                }
                Ok(WatchEvent::Deleted(object)) => {
                    if let Some(listed) = &mut listed {
                        self.remove_listed(&key_of(&object), listed);
                        continue;
                    }
                    let version = version_of(&object);
                    self.shared.delete(&key_of(&object), version);
                    version
                }
                Ok(WatchEvent::Bookmark(bookmark)) => {
                    let version = bookmark.metadata.resource_version.parse().ok();
                    if bookmark.metadata.annotations.contains_key(INITIAL_EVENTS_END)
                        && let Some(listed) = listed.take()
                    {
                        self.shared.end_list(&listed, version, term_number);
                    } else if listed.is_none() {
                        self.shared.advance(version);
                    }
                    version
                }
                Ok(WatchEvent::Error(status)) | Err(Error::Api(status)) => return Err(Error::Api(status)),
                // A line that is no event is skipped, since it would fail again. The last line can also be incomplete.
                Err(error) => {
                    tracing::warn!(kind = std::any::type_name::<K>(), %error, "failed to read an event of a watch");
                    continue;
                }
            };
            if listed.is_none() && version.is_some() {
                *position = version;
            }
        }
        Ok(())
    }

    /// Adds an item of a list or an initial event. These are not ordered by version.
    fn add_listed(&self, object: Decoded<K>, list: &mut List<K>) {
        let key = key_of(&object);
        let known = self.shared.index.get(&key);
        match object.map(trimmed) {
            // Handlers may keep the known object, so an equal copy in the index would double its memory.
            Ok(new) if known.as_ref().is_some_and(|known| is_same(known.as_ref(), new.as_ref())) => {}
            Ok(new) if self.is_first_list() => self.shared.apply(&new, None),
            Ok(new) => list.changed.push(new),
            // As in `apply`, the known object stays unless it was replaced.
            Err(identity) if known.is_some_and(|known| known.meta().uid != identity.uid) => return,
            Err(_) => {}
        }
        list.keys.insert(key);
    }

    /// Handles a deletion among the initial events, which client-go accepts too.
    fn remove_listed(&self, key: &Key, list: &mut List<K>) {
        list.keys.remove(key);
        if self.is_first_list() {
            self.shared.delete(key, None);
        }
    }

    /// The first list is applied while it arrives. No controller acts on it before its end, and handling all objects at once would block the
    /// thread.
    fn is_first_list(&self) -> bool {
        self.shared.seen.borrow().is_none()
    }

    /// An object that cannot be decoded keeps its last known state: controllers would otherwise take it for deleted.
    fn apply(&self, object: Decoded<K>, seen: Option<u64>) {
        match object {
            Ok(object) => self.shared.apply(&trimmed(object), seen),
            Err(identity) => match self.shared.index.get(&identity.key()) {
                Some(replaced) if replaced.meta().uid != identity.uid => self.shared.delete(&identity.key(), seen),
                _ => self.shared.advance(seen),
            },
        }
    }
}

fn trimmed<K: Cached>(mut object: Arc<K>) -> Arc<K> {
    Arc::make_mut(&mut object).trim();
    object
}

fn key_of<K: Cached>(object: &Decoded<K>) -> Key {
    object.as_deref().map_or_else(decode::Identity::key, Key::of)
}

fn version_of<K: Cached>(object: &Decoded<K>) -> Option<u64> {
    object.as_deref().map_or_else(|identity| identity.resource_version.parse().ok(), version)
}
