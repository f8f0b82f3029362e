//! A cache of recently used compressed segments.
//!
//! All users share it. A response builds its keys from the objects that it would send anyway, so it cannot get other content.
//! Entries need no invalidation, because a changed object has a new key.

use crate::http::segments::SegmentKey;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;

/// Memory of each of the two generations. When the newer one is full, the older one is dropped.
const GENERATION_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Longer compressed segments, such as those of Helm's Secrets, are not kept: a few lists of them would displace all others.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// Deflate blocks that refer to no earlier data and end at a byte boundary, so that they can be inserted into any stream.
#[derive(Clone)]
pub(super) struct Compressed {
    pub(super) blocks: Bytes,
    /// Checksum of the uncompressed content.
    pub(super) checksum: crc32fast::Hasher,
    /// Length of the uncompressed content.
    pub(super) content_bytes: usize,
}

#[derive(Default)]
pub(crate) struct SegmentCache(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    newer: HashMap<SegmentKey, Compressed>,
    newer_bytes: usize,
    older: HashMap<SegmentKey, Compressed>,
}

impl SegmentCache {
    pub(super) fn get(&self, key: &SegmentKey) -> Option<Compressed> {
        let mut generations = self.0.lock();
        if let Some(segment) = generations.newer.get(key) {
            return Some(segment.clone());
        }
        let (key, segment) = generations.older.remove_entry(key)?;
        generations.insert(key, segment.clone());
        Some(segment)
    }

    pub(super) fn insert(&self, key: SegmentKey, segment: Compressed) {
        if segment.blocks.len() <= KEPT_BYTES_MAX {
            self.0.lock().insert(key, segment);
        }
    }

    /// Number of segments in the newer generation.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.0.lock().newer.len()
    }
}

impl Generations {
    fn insert(&mut self, key: SegmentKey, segment: Compressed) {
        let key_bytes = key.api_version.len() + size_of_val(key.objects.as_slice());
        let bytes = size_of::<(SegmentKey, Compressed)>() + key_bytes + segment.blocks.len();
        if self.newer_bytes + bytes > GENERATION_BYTES_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }
        // Concurrent lists can compress the same segment.
        if self.newer.insert(key, segment).is_none() {
            self.newer_bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(object: usize) -> SegmentKey {
        SegmentKey { api_version: "v1".into(), is_protobuf: false, is_first: false, objects: vec![object as u64] }
    }

    fn segment(bytes: usize) -> Compressed {
        Compressed { blocks: vec![0; bytes].into(), checksum: crc32fast::Hasher::new(), content_bytes: 0 }
    }

    #[test]
    fn a_full_cache_drops_unused_segments_and_keeps_used_ones() {
        let cache = SegmentCache::default();
        for object in 0..=2 * GENERATION_BYTES_MAX / KEPT_BYTES_MAX {
            cache.insert(key(object), segment(KEPT_BYTES_MAX));
            assert!(cache.get(&key(0)).is_some());
        }
        assert!(cache.get(&key(1)).is_none());
    }

    #[test]
    fn segments_that_compress_badly_are_not_kept() {
        let cache = SegmentCache::default();
        cache.insert(key(0), segment(KEPT_BYTES_MAX + 1));
        assert!(cache.get(&key(0)).is_none());
    }
}
