//! The file format of bbolt, the database of etcd, as far as snapshots need it: a file that is written once, from
//! beginning to end, and a reader for files of any origin.
//!
//! A file is a sequence of pages. Pages 0 and 1 locate the root bucket; the root bucket names the other buckets;
//! each bucket is a B+tree of leaf and branch pages. A page whose content does not fit continues in the pages after it
//! ("overflow"). All integers are little-endian.

mod page;
mod reader;
mod writer;

pub(super) use reader::{Bucket, Reader};
pub(super) use writer::{Layout, Writer};

#[cfg(test)]
mod tests;
