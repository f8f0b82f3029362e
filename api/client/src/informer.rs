//! Keeps the objects of one kind current in memory and reports their changes (client-go: shared informers).
//!
//! A process has one informer per kind ([`InformerFactory`]), which all controllers and the scheduler use: each event is
//! decoded once, and each object is in memory once. While an informer lists again, changed objects are held twice.

mod decode;
mod factory;
mod list;
mod watch;
mod writes;

#[cfg(test)]
mod tests;

pub(crate) use decode::map_event;
pub use factory::InformerFactory;
pub use writes::Writes;

use crate::{Cached, Index, Key, Queue};
use daemon::{OnError, Supervisor, TaskKind};
use kube::Api;
use kube::api::WatchParams;
use list::List;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch::Sender;
use watch::Watch;

const INFORMER: TaskKind = TaskKind { name: "informer", on_error: OnError::ShutDown };

/// A change of one object.
#[derive(Clone, Debug)]
pub enum Delta<K> {
    /// The object was added or changed.
    Applied {
        /// Previous state; `None` if the object is new.
        old: Option<Arc<K>>,
        new: Arc<K>,
    },
    /// The object was deleted. This is its last known state.
    Deleted(Arc<K>),
}

impl<K> Delta<K> {
    /// The newest known state.
    pub fn object(&self) -> &Arc<K> {
        match self {
            Self::Applied { new, .. } => new,
            Self::Deleted(old) => old,
        }
    }

    /// The object before and after the change.
    pub fn states(&self) -> [Option<&K>; 2] {
        match self {
            Self::Applied { old, new } => [old.as_deref(), Some(new)],
            Self::Deleted(old) => [Some(old), None],
        }
    }
}

/// Gets each change, and `None` at the end of each full list.
type Handler<K> = Box<dyn Fn(Option<&Delta<K>>) + Send>;

/// The informer of a kind, as one component uses it during a term of leadership.
///
/// At the end of the term its handlers are removed. When no term uses the informer any more, its watch ends, and the objects
/// are released.
pub struct Informer<K> {
    shared: Arc<Shared<K>>,
    term: Supervisor,
    /// Number of the term among those that have joined the watch, from 0 on.
    term_number: u64,
}

impl<K: Cached> Informer<K> {
    /// Watches the objects that `params` selects, for this term only. Use [`InformerFactory`] for all objects of a kind.
    pub fn start(api: Api<K>, params: WatchParams, term: &Supervisor) -> Arc<Self> {
        Self::join(Arc::new(Watch::new(api, params, term)), term)
    }

    /// Uses a watch until the end of the term.
    fn join(watch: Arc<Watch<K>>, term: &Supervisor) -> Arc<Self> {
        let term_number = watch.add_term(term);
        let informer = Arc::new(Self { shared: Arc::clone(&watch.shared), term: term.clone(), term_number });
        let user = User { watch, term: term.clone() };
        term.spawn(INFORMER, async move {
            tokio::select! {
                () = user.term.token().cancelled() => {}
                () = user.watch.run() => {}
            }
            Ok::<(), Infallible>(())
        });
        informer
    }

    /// Creates an informer without a watch, for tests that apply changes themselves. It is synced from the beginning.
    pub fn detached() -> Arc<Self> {
        let shared = Shared::default();
        shared.advance(Some(0));
        Arc::new(Self { shared: Arc::new(shared), term: Supervisor::new(), term_number: 0 })
    }

    pub fn index(&self) -> &Index<K> {
        &self.shared.index
    }

    /// Calls `handler` for every known object (as an addition), then for every change, in order.
    ///
    /// All handlers run on the task of the watch, one after another. There is no queue between them, so a slow handler delays
    /// the others and the watch. Therefore handlers do not block: they only put keys into queues.
    pub fn on_change(&self, handler: impl Fn(&Delta<K>) + Send + 'static) {
        let mut handlers = self.shared.handlers.lock();
        // Handlers are removed once, at the end of the term.
        if self.term.token().is_cancelled() {
            return;
        }
        catch_panic(&self.term, || {
            for object in self.index().list() {
                handler(&Delta::Applied { old: None, new: object });
            }
        });
        handlers.push((self.term.clone(), Box::new(move |delta| delta.into_iter().for_each(&handler))));
    }

    /// Calls `handler` after each further full list, under the rules of [`Self::on_change`].
    ///
    /// An object that was created and deleted between the end of a watch and the next list causes no change. A controller that
    /// has created it, or has read it from the API server, would otherwise wait for its events forever.
    pub fn on_list(&self, handler: impl Fn() + Send + 'static) {
        let mut handlers = self.shared.handlers.lock();
        if !self.term.token().is_cancelled() {
            let handler = move |delta: Option<&Delta<K>>| {
                if delta.is_none() {
                    handler();
                }
            };
            handlers.push((self.term.clone(), Box::new(handler)));
        }
    }

    /// Queues all objects of `reconciled` after each further full list of this informer; see [`Self::on_list`].
    pub fn queue_on_list<R: Cached>(&self, reconciled: &Arc<Informer<R>>, queue: &Queue<Key>) {
        self.queue_matching_on_list(reconciled, queue, |_| true);
    }

    /// As [`Self::queue_on_list`], but only for the objects that `filter` accepts.
    pub fn queue_matching_on_list<R: Cached>(
        &self,
        reconciled: &Arc<Informer<R>>,
        queue: &Queue<Key>,
        filter: fn(&R) -> bool,
    ) {
        let (reconciled, queue) = (Arc::clone(reconciled), queue.clone());
        self.on_list(move || {
            for object in reconciled.index().list().iter().filter(|object| filter(object)) {
                queue.add(Key::of(object.as_ref()));
            }
        });
    }

    /// True once a full list has arrived that was requested during this term. It shows all writes of the previous leader.
    pub fn is_synced(&self) -> bool {
        self.has_seen(0) && *self.shared.listed_for.borrow() >= self.term_number
    }

    /// Waits until [`Self::is_synced`] is true.
    pub async fn synced(&self) {
        // The senders are part of `self`, so waiting cannot fail.
        let _ = self.shared.seen.subscribe().wait_for(Option::is_some).await;
        let _ = self.shared.listed_for.subscribe().wait_for(|number| *number >= self.term_number).await;
    }

    /// True if the informer is synced, and does not wait for a new list because its watch has expired or a term has joined.
    pub fn is_current(&self) -> bool {
        self.is_synced() && !self.shared.needs_list.load(Ordering::SeqCst)
    }

    /// False if the informer counts as synced only because the server does not serve the kind. Objects may still be stored then. Check
    /// this before you read the index.
    pub fn is_kind_served(&self) -> bool {
        !self.shared.is_unserved.load(Ordering::SeqCst)
    }

    /// True while the handlers get the changes at the end of a full list. The index already has all of them, but a state that a
    /// handler keeps has only some. This ends before the handlers of [`Self::on_list`] are called.
    pub fn is_listing(&self) -> bool {
        self.shared.is_listing.load(Ordering::SeqCst)
    }

    /// True if the index shows all changes up to this resourceVersion.
    fn has_seen(&self, version: u64) -> bool {
        *self.shared.seen.borrow() >= Some(version)
    }

    /// Applies an object as if the watch had reported it, for tests.
    pub fn apply(&self, object: K) {
        let version = version(&object);
        self.shared.apply(&Arc::new(object), version);
    }

    /// Deletes an object as if the watch had reported it, for tests.
    pub fn delete(&self, key: &Key) {
        self.shared.delete(key, None);
    }

    /// Makes [`Self::is_current`] false until the next list, as if the watch had expired, for tests.
    pub fn expire(&self) {
        self.shared.set_needs_list(true);
    }

    /// Makes [`Self::is_kind_served`] false until the next list, for tests.
    pub fn switch_off(&self) {
        self.shared.is_unserved.store(true, Ordering::SeqCst);
    }

    /// Makes [`Self::is_listing`] true until [`Self::end_list`], for tests.
    pub fn begin_list(&self) {
        self.shared.is_listing.store(true, Ordering::SeqCst);
    }

    /// Ends a full list that had the objects with these keys, for tests.
    pub fn end_list(&self, listed: &BTreeSet<Key>) {
        self.shared.end_list(&List { keys: listed.clone(), changed: Vec::new() }, None, self.term_number);
    }
}

/// The part of an informer that all terms share.
struct Shared<K> {
    index: Index<K>,
    /// Handlers with the terms that registered them.
    handlers: Mutex<Vec<(Supervisor, Handler<K>)>>,
    /// The index shows all changes up to this resourceVersion; `None` until the first full list has arrived.
    seen: Sender<Option<u64>>,
    /// Number of the newest term that had joined when the last full list was requested.
    listed_for: Sender<u64>,
    /// See [`Informer::is_listing`].
    is_listing: AtomicBool,
    /// See [`Informer::is_current`].
    needs_list: AtomicBool,
    /// See [`Informer::is_kind_served`].
    is_unserved: AtomicBool,
}

impl<K> Default for Shared<K> {
    fn default() -> Self {
        Self {
            index: Index::default(),
            handlers: Mutex::default(),
            seen: Sender::new(None),
            listed_for: Sender::new(0),
            is_listing: AtomicBool::new(false),
            needs_list: AtomicBool::new(false),
            is_unserved: AtomicBool::new(false),
        }
    }
}

impl<K: Cached> Shared<K> {
    /// Applies an added or changed object. `seen` is the version that the index shows completely with this change.
    fn apply(&self, object: &Arc<K>, seen: Option<u64>) {
        let handlers = self.handlers.lock();
        let applied = self.index.apply(object);
        self.advance(seen);
        applied.into_iter().for_each(|delta| report(&handlers, delta));
    }

    fn delete(&self, key: &Key, seen: Option<u64>) {
        let handlers = self.handlers.lock();
        let deleted = self.index.delete(key);
        self.advance(seen);
        deleted.iter().for_each(|delta| call(&handlers, Some(delta)));
    }

    fn set_needs_list(&self, needs_list: bool) {
        self.needs_list.store(needs_list, Ordering::SeqCst);
    }

    /// Applies a complete list that counts for the terms up to `term_number`.
    fn end_list(&self, list: &List<K>, seen: Option<u64>, term_number: u64) {
        // Locked first, so that a controller which starts because of this list is not called for it.
        let handlers = self.handlers.lock();
        self.is_listing.store(true, Ordering::SeqCst);
        self.index.replace(&list.changed, &list.keys).into_iter().for_each(|delta| report(&handlers, delta));
        self.set_needs_list(false);
        self.is_unserved.store(false, Ordering::SeqCst);
        self.advance(seen);
        self.listed_for.send_replace(term_number);
        self.is_listing.store(false, Ordering::SeqCst);
        call(&handlers, None);
    }

    /// Sets the version that the index shows completely. This happens before handlers are called: they trigger reconciliations
    /// that wait for this version. At the end of a list, it happens only before the handlers of `on_list`.
    fn advance(&self, seen: Option<u64>) {
        if seen.is_some() {
            // Notifies only if a task waits, which none does after the first list. A task that subscribes later reads the new value.
            self.seen.send_if_modified(|own| {
                *own = seen;
                self.seen.receiver_count() > 0
            });
        }
    }
}

/// Calls the handlers for a change. If an object has the name of another one, which was deleted while the watch was interrupted, they
/// see the deletion of the old one and the addition of the new one.
fn report<K: Cached>(handlers: &[(Supervisor, Handler<K>)], delta: Delta<K>) {
    match delta {
        Delta::Applied { old: Some(old), new } if old.meta().uid != new.meta().uid => {
            call(handlers, Some(&Delta::Deleted(old)));
            call(handlers, Some(&Delta::Applied { old: None, new }));
        }
        delta => call(handlers, Some(&delta)),
    }
}

fn call<K>(handlers: &[(Supervisor, Handler<K>)], delta: Option<&Delta<K>>) {
    for (term, handler) in handlers {
        catch_panic(term, || handler(delta));
    }
}

/// Runs a handler. A panic ends only its term: other terms must not miss the change, and the server must continue.
fn catch_panic(term: &Supervisor, handler: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(handler)).is_err() {
        term.spawn(INFORMER, async { Err("a handler panicked") });
    }
}

/// The resourceVersion of an object. The versions of all objects of a cluster are numbers that grow with each write.
fn version<K: Cached>(object: &K) -> Option<u64> {
    object.meta().resource_version.as_ref()?.parse().ok()
}

/// A term's use of a watch, which removes the handlers of the term at its end.
struct User<K: Cached> {
    watch: Arc<Watch<K>>,
    term: Supervisor,
}

impl<K: Cached> Drop for User<K> {
    fn drop(&mut self) {
        // After a panic of the watch the term is not cancelled yet.
        self.term.shut_down();
        let ended: Vec<_> =
            self.watch.shared.handlers.lock().extract_if(.., |(term, _)| term.token().is_cancelled()).collect();
        // Handlers may own the informer itself, so they are dropped after the lock was released.
        drop(ended);
    }
}
