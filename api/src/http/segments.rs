//! Segments: parts of a response body whose content is identified before it is generated.
//!
//! Lists of the same objects have the same segments, so `filters/compress` compresses each of them only once.

use crate::http::BoxError;
use bytes::Bytes;

/// A segment ends at the latest with the object that reaches this length.
pub(crate) const SEGMENT_BYTES: usize = 256 * 1024;

/// Identifies the content of a segment: equal keys mean equal bytes.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct SegmentKey {
    pub(crate) api_version: String,
    pub(crate) is_protobuf: bool,
    /// True if no object precedes the segment, so that it begins without a separator.
    pub(crate) is_first: bool,
    /// `Stored::serial` of each object.
    pub(crate) objects: Vec<u64>,
}

/// A body that has segments. It never returns `Poll::Pending`.
pub(crate) trait Segmented: http_body::Body<Data = Bytes, Error = BoxError> + Send + Unpin {
    /// Makes the next frame a segment and returns its key; `None` if the next frame is the head or tail of the body, or if no
    /// other body can have it.
    fn begin_segment(&mut self) -> Option<SegmentKey>;

    /// Continues after the segment that was begun, without generating it.
    fn skip_segment(&mut self);
}
