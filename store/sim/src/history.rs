//! Requests, leases and watches of the clients, each with its responses and times.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use store_client::Error;
use store_types::{Event, KeyValue};

/// Number of keys that all clients share.
pub const KEYS: usize = 8;

/// A request for one of the shared keys, or for all of them. Each value is written by one request only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// `serializable` reads may be old.
    Get {
        key: usize,
        serializable: bool,
    },
    /// All keys, as they were at a revision; 0 for now.
    List {
        revision: i64,
    },
    Put {
        key: usize,
        value: u64,
    },
    Delete {
        key: usize,
    },
    /// A write if the key was last changed at `revision`, with `expected` as its value; 0 for a key that does not exist.
    Update {
        key: usize,
        revision: i64,
        expected: u64,
        value: u64,
    },
    /// Deletes the history before a revision.
    Compact {
        revision: i64,
    },
}

/// Response to a request.
#[derive(Clone, Debug)]
pub enum Response {
    /// The keys that were read.
    Found(Vec<KeyValue>),
    /// A write; false for a deletion that found no key.
    Wrote(bool),
    /// An update whose key had changed, with the current value if it exists.
    Conflict(Vec<KeyValue>),
    Compacted,
    /// The request was rejected and had no effect.
    Rejected(Error),
}

/// One request.
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: usize,
    pub member: usize,
    pub request: Request,
    /// Position in the order of all requests and responses.
    pub called: u64,
    /// `None` if the outcome is unknown: it may take effect at any time after `called`, or never.
    pub reply: Option<Reply>,
}

/// The response to an [`Operation`].
#[derive(Clone, Debug)]
pub struct Reply {
    /// Position in the order of all requests and responses.
    pub at: u64,
    /// Revision in the response.
    pub revision: i64,
    pub response: Response,
}

/// The life of a lease. Times are in microseconds.
#[derive(Clone, Debug)]
pub struct Lease {
    pub id: i64,
    pub ttl_seconds: i64,
    /// When the request of the last acknowledged grant or renewal was sent.
    pub renewed: u64,
    /// When the client began to revoke it.
    pub revoked: Option<u64>,
}

/// One watch on all keys, from its start to its end.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    pub watcher: usize,
    pub member: usize,
    /// The first revision that was requested.
    pub from: i64,
    pub received: Vec<Received>,
}

/// A message to a watcher.
#[derive(Clone, Debug)]
pub enum Received {
    Events(Vec<Event>),
    /// Everything up to this revision was delivered.
    Progress(i64),
    /// The history up to this revision is compacted.
    Compacted(i64),
}

/// Everything that all clients saw.
#[derive(Default)]
pub struct History {
    clock: AtomicU64,
    pub operations: Mutex<Vec<Operation>>,
    pub leases: Mutex<Vec<Lease>>,
    pub watches: Mutex<Vec<Watch>>,
}

impl History {
    /// The next position in the order of requests and responses.
    pub fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    /// Number of requests so far.
    pub fn len(&self) -> usize {
        self.operations.lock().len()
    }

    /// True if there was no request yet.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.operations.lock().iter().filter(|operation| operation.wrote()).count()
    }
}

impl Request {
    /// The key, unless it concerns all.
    pub fn key(&self) -> Option<usize> {
        match *self {
            Self::Get { key, .. } | Self::Put { key, .. } | Self::Delete { key } | Self::Update { key, .. } => {
                Some(key)
            }
            Self::List { .. } | Self::Compact { .. } => None,
        }
    }

    /// The value that it writes; 0 for a deletion, `None` for a read.
    pub fn written(&self) -> Option<u64> {
        match *self {
            Self::Put { value, .. } | Self::Update { value, .. } => Some(value),
            Self::Delete { .. } => Some(0),
            Self::Get { .. } | Self::List { .. } | Self::Compact { .. } => None,
        }
    }

    /// True for reads and writes that show the newest state.
    pub fn is_linearizable(&self) -> bool {
        !matches!(self, Self::Get { serializable: true, .. } | Self::List { revision: 1.. })
    }
}

impl Operation {
    /// True if the response confirms a write.
    pub fn wrote(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| matches!(reply.response, Response::Wrote(true)))
    }
}
