//! A cache of compressed segments.
//!
//! All users share it. A response builds its keys from the objects that it would send anyway, so it cannot get other content.
//! Entries need no invalidation, because a changed object has a new key.
//!
//! A full cache drops random segments. If it dropped the least recently used ones, a repeated list that is larger than the cache
//! would lose each segment before its next use.

use crate::http::segments::SegmentKey;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Memory of all segments and their keys.
const CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;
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
pub(crate) struct SegmentCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    segments: HashMap<Arc<SegmentKey>, Compressed>,
    /// The keys of `segments`, for a random choice.
    keys: Vec<Arc<SegmentKey>>,
    bytes: usize,
    /// The hash of this counter selects the next segment to drop.
    evictions: u64,
}

impl SegmentCache {
    pub(super) fn get(&self, key: &SegmentKey) -> Option<Compressed> {
        self.0.lock().segments.get(key).cloned()
    }

    pub(super) fn insert(&self, key: SegmentKey, segment: Compressed) {
        if segment.blocks.len() <= KEPT_BYTES_MAX {
            self.0.lock().insert(Arc::new(key), segment);
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.0.lock().segments.len()
    }
}

impl Entries {
    fn insert(&mut self, key: Arc<SegmentKey>, segment: Compressed) {
        // Concurrent lists can compress the same segment.
        if self.segments.contains_key(&key) {
            return;
        }
        self.bytes += entry_bytes(&key, &segment);
        self.keys.push(Arc::clone(&key));
        self.segments.insert(key, segment);
        while self.bytes > CACHE_BYTES_MAX {
            self.evict();
        }
    }

    fn evict(&mut self) {
        self.evictions += 1;
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.evictions);
        let key = self.keys.swap_remove(random as usize % self.keys.len());
        let segment = self.segments.remove(&key).expect("each key has a segment");
        self.bytes -= entry_bytes(&key, &segment);
    }
}

fn entry_bytes(key: &SegmentKey, segment: &Compressed) -> usize {
    let key_bytes = key.api_version.len() + size_of_val(key.objects.as_slice());
    size_of::<(SegmentKey, Compressed)>() + key_bytes + segment.blocks.len()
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
    fn a_full_cache_replaces_old_segments() {
        const CAPACITY: usize = CACHE_BYTES_MAX / KEPT_BYTES_MAX;
        let (cache, segment) = (SegmentCache::default(), segment(KEPT_BYTES_MAX));
        (0..4 * CAPACITY).for_each(|object| cache.insert(key(object), segment.clone()));
        assert!(cache.count() <= CAPACITY);
        assert!((0..CAPACITY).filter_map(|object| cache.get(&key(object))).count() < CAPACITY / 4);
    }

    #[test]
    fn segments_that_compress_badly_are_not_kept() {
        let cache = SegmentCache::default();
        cache.insert(key(0), segment(KEPT_BYTES_MAX + 1));
        assert!(cache.get(&key(0)).is_none());
    }

    #[test]
    fn a_repeated_list_that_is_larger_than_the_cache_gets_hits() {
        // 24 MiB.
        const SEGMENTS: usize = 384;
        const REPEATS: usize = 10;
        let (cache, segment, mut hits) = (SegmentCache::default(), segment(KEPT_BYTES_MAX), 0);
        for object in (0..=REPEATS).flat_map(|_| 0..SEGMENTS) {
            match cache.get(&key(object)) {
                Some(_) => hits += 1,
                None => cache.insert(key(object), segment.clone()),
            }
        }
        assert!(hits > REPEATS * SEGMENTS / 4, "{hits}");
    }
}
