//! Keeps pods below the size limit of the store, so that they can always be bound and marked for deletion.
//!
//! kube-apiserver has no such reserve. There, a pod that its owner has padded to the limit keeps running after evictions and after the
//! deletion of its namespace.

use super::{Cx, Kind, Part};

/// The default limit of a request to the store.
const STORE_BYTES_MAX: usize = 1536 * 1024;
/// Reserved for the binding, an eviction and the deletion, and for the overhead of the request.
const LIFECYCLE_BYTES: usize = 16 * 1024;
/// Reserved for the status, in addition.
const STATUS_BYTES: usize = 48 * 1024;

/// The encoded size to which a create or update may grow an object. Above it, the write fails as if the store had rejected it.
pub(super) fn bytes_max(kind: &Kind, cx: &Cx<'_>, part: Part) -> usize {
    let resource = kind.resource();
    // Bindings and evictions are exact updates.
    if (resource.group, resource.resource) != ("", "pods") || part == Part::Exact {
        usize::MAX
    } else if cx.subresource == Some("status") {
        STORE_BYTES_MAX - LIFECYCLE_BYTES
    } else {
        STORE_BYTES_MAX - LIFECYCLE_BYTES - STATUS_BYTES
    }
}
