//! Keeps pods below the size limit of the store, so that they can always be bound and marked for deletion.
//!
//! kube-apiserver has no such reserve. There, a pod that its owner has padded to the limit keeps running after evictions and after the
//! deletion of its namespace.

use crate::registry::Cx;

/// The default limit of a request to the store.
const STORE_BYTES_MAX: usize = 1536 * 1024;
/// Reserved for the binding, an eviction and the deletion, and for the overhead of the request.
pub const LIFECYCLE_BYTES: usize = 16 * 1024;
/// Reserved for the status, in addition.
const STATUS_BYTES: usize = 48 * 1024;
/// The part of [`STATUS_BYTES`] that a node cannot use, so that controllers can mark its pods as not ready.
const CONDITIONS_BYTES: usize = 4 * 1024;

pub(super) fn bytes_max(cx: &Cx<'_>) -> usize {
    match cx.subresource {
        Some("status") if cx.user.node_name().is_some() => STORE_BYTES_MAX - LIFECYCLE_BYTES - CONDITIONS_BYTES,
        Some("status") => STORE_BYTES_MAX - LIFECYCLE_BYTES,
        _ => STORE_BYTES_MAX - LIFECYCLE_BYTES - STATUS_BYTES,
    }
}
