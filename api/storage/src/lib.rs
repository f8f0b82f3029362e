//! Typed storage of API objects in the key-value store, with a watch cache per resource.
//!
//! Objects are kept as bytes: an [`envelope`] with a small header for selectors, and the JSON without its resourceVersion. A
//! read copies the JSON and inserts the resourceVersion; only an update parses it. To read the code, begin with [`Storage`],
//! which returns a [`ResourceStore`] per resource. Lists and watches are served by the [`cache`], which follows the store. A
//! [`Watch`] is a cursor into the cache's window or, if it is further behind, a watch on the store's history.
//!
//! Invariants: only this crate knows the key layout and the envelope; reads never parse JSON; a cache is updated only from
//! the store, never by the code that writes; watches never wait for each other.

mod cache;
mod confirm;
mod consistency;
mod continue_token;
mod encryption;
mod envelope;
mod error;
mod hub;
mod item;
mod leases;
pub mod metrics;
pub mod offline;
mod options;
mod predicate;
mod progress;
mod resource;
mod resource_store;
mod scope;
mod storage;
mod store_lists;
mod store_ops;
mod stored;
mod turns;
mod watch;
mod woken;

pub use cache::MembersVersion;
pub use consistency::Report;
pub use continue_token::ContinueKey;
pub use encryption::{ConfigError, DecryptError, Encryption, EncryptionConfig};
pub use envelope::EnvelopeError;
pub use error::{RETRY_AFTER_SECONDS, StorageError, UpdateError};
pub use item::{EventKind, INITIAL_EVENTS_END, WatchItem};
pub use options::{
    Change, Fields, ListOptions, ListPage, ListRevision, NewObject, Outcome, Preconditions, ReadRevision, Updated,
    WatchOptions, WatchStart,
};
pub use predicate::{DerivedField, Predicate};
pub use resource::Resource;
pub use resource_store::{Companion, Edit, Encoded, Members, Reencrypted, ResourceStore};
pub use storage::Storage;
pub use store_client::Store;
pub use stored::{EncodingKey, Stored};
pub use turns::{FairSemaphore, OwnerQueues};
pub use watch::Watch;
pub use woken::WhenWoken;
