//! Arguments and results of storage operations.

use crate::predicate::Predicate;
use crate::stored::Stored;
use serde_json::Value;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// Selectable fields of an object besides `metadata.name` and `metadata.namespace`, extracted by the caller.
pub type Fields = SmallVec<(&'static str, String), 3>;

#[derive(Clone, Debug)]
pub struct NewObject<'a> {
    /// The whole object; `metadata.resourceVersion` is ignored.
    pub value: &'a Value,
    pub fields: Fields,
}

/// Required freshness of a get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ReadRevision {
    /// `resourceVersion` unset: includes everything acknowledged before the request.
    #[default]
    Consistent,
    /// `resourceVersion=0`: any state, possibly old.
    Any,
    /// At least this revision; waits for it up to 3 s.
    NotOlderThan(i64),
}

/// Required revision of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ListRevision {
    /// `resourceVersion` unset: includes everything acknowledged before the request.
    #[default]
    Consistent,
    /// `resourceVersion=0`: any state, possibly old.
    Any,
    /// At least this revision; waits for it up to 3 s.
    NotOlderThan(i64),
    /// The state at exactly this revision.
    Exact(i64),
}

impl ListRevision {
    /// The meaning of `resourceVersion=revision` without a `resourceVersionMatch`. With a limit the revision is exact, for
    /// compatibility with clients that do not know the match parameter; otherwise it is a lower bound.
    pub fn without_match(revision: Option<i64>, limited: bool) -> Self {
        match revision {
            None => Self::Consistent,
            Some(0) => Self::Any,
            Some(revision) if limited => Self::Exact(revision),
            Some(revision) => Self::NotOlderThan(revision),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    /// One namespace, or all.
    pub namespace: Option<String>,
    pub predicate: Predicate,
    /// Maximum number of items of a page; 0 for no limit.
    pub limit: usize,
    /// Token of the previous page. It determines the revision, so `revision` must be unset or 0.
    pub continue_token: Option<String>,
    pub revision: ListRevision,
}

#[derive(Clone, Debug, Default)]
pub struct ListPage {
    /// The objects, in key order.
    pub items: Vec<Arc<Stored>>,
    pub resource_version: i64,
    /// Token of the next page, if there is one.
    pub continue_token: Option<String>,
    /// Number of objects after this page. Only set if there are any and no selector is used.
    pub remaining_item_count: Option<i64>,
}

impl ListPage {
    /// Memory of the objects that no watch cache has; see [`Stored::kept_bytes`].
    pub fn kept_bytes(&self) -> usize {
        self.items.iter().map(Stored::kept_bytes).sum()
    }
}

/// Start of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum WatchStart {
    /// `resourceVersion` unset: ADDED events for the current state, which includes everything acknowledged before the
    /// request.
    #[default]
    Unset,
    /// `resourceVersion=0`: ADDED events for any state, possibly old.
    Any,
    /// All events after this revision.
    From(i64),
}

#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// One namespace, or all.
    pub namespace: Option<String>,
    pub predicate: Predicate,
    pub start: WatchStart,
    /// Sends bookmarks about once a minute and before the watch ends.
    pub bookmarks: bool,
    /// `sendInitialEvents`. With `true`, the watch begins with the state (at least as new as `start`), followed by a
    /// bookmark with the `k8s.io/initial-events-end` annotation; with `false`, it has no initial state.
    pub send_initial_events: Option<bool>,
    /// True if `send_initial_events` is only the default of the API. The client then does not wait for the bookmark.
    pub is_send_initial_events_default: bool,
    /// Ends the watch after this time.
    pub timeout: Option<Duration>,
    /// Watches with the same owner wait in one queue for long scans. The default is the namespace, or else the resource.
    pub owner: Option<String>,
    /// Ends the watch with 410 if it is behind the cache's window and the store is remote. etcd builds a response of up to 1,000
    /// revisions of any size for each watch of its history, and keeps it until it is read.
    pub forbids_remote_history: bool,
}

impl WatchOptions {
    /// True if a bookmark follows the initial events.
    pub(crate) fn ends_with_bookmark(&self) -> bool {
        self.bookmarks && self.send_initial_events == Some(true)
    }
}

/// Conditions for a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preconditions {
    pub uid: Option<String>,
    pub resource_version: Option<i64>,
}

impl Preconditions {
    /// Returns kube-apiserver's message for the first precondition that does not hold.
    pub(crate) fn check(&self, object: &Stored) -> Result<(), String> {
        if let Some(uid) = self.uid.as_deref().filter(|uid| *uid != object.uid()) {
            return Err(format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                object.uid()
            ));
        }
        match self.resource_version {
            Some(revision) if revision != object.resource_version() => Err(format!(
                "Precondition failed: ResourceVersion in precondition: {revision}, ResourceVersion in object meta: {}",
                object.resource_version()
            )),
            _ => Ok(()),
        }
    }
}

/// Result of an update function.
#[derive(Clone, Debug)]
pub enum Change {
    Write {
        /// The whole object; `metadata.resourceVersion` is ignored.
        value: Value,
        fields: Fields,
    },
    /// Delete the object, because its last finalizer was removed.
    Delete,
    Nothing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written,
    /// The new state equals the stored one, so nothing was written.
    Unchanged,
    Deleted,
}

#[derive(Clone, Debug)]
pub struct Updated {
    /// The state after the update; after a deletion the last state, with the revision of the deletion.
    pub object: Arc<Stored>,
    pub outcome: Outcome,
}
