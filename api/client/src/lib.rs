//! Library that controllers, scheduler and node agent share as clients of the API server: informers, work queues, leader
//! election, events. It does not depend on the server or the store.
//!
//! Controllers follow the pattern of client-go: watch events put keys into a queue, and a reconciler reads only its key and
//! the state of the informers.

pub mod budget;
pub mod cached;
pub mod devices;
pub mod errors;
pub mod events;
pub mod index;
pub mod informer;
pub mod isolation;
pub mod key;
pub mod leader;
pub mod lists;
pub mod metrics;
pub mod post;
pub mod queue;
pub mod retry;
pub mod selector;
pub mod slices;
pub mod taints;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod volumes;
pub mod worker;

pub use api_machinery::addresses::parse_cidr;
pub use budget::Budget;
pub use cached::Cached;
pub use events::Recorder;
pub use index::Index;
pub use informer::{Delta, Informer, InformerFactory, Writes};
pub use key::Key;
pub use post::Poster;
pub use queue::Queue;

/// Marks a mirror pod. Its value is the UID of the static pod.
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
