//! Responses of a webhook, by the hash of the request, which can contain a token.

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A cache with this many entries is cleared.
const ENTRIES_MAX: usize = 8192;
/// Memory of all values, such as 1,000 users with 1,000 groups each. Above it the large values are removed. The others stay,
/// because a client can cause this with a few requests: many webhooks repeat the audiences of a TokenReview.
const BYTES_MAX: usize = 64 << 20;
/// Values up to this size are not large. Together they take at most half of [`BYTES_MAX`].
const SMALL_VALUE_BYTES_MAX: usize = BYTES_MAX / 2 / ENTRIES_MAX;

#[derive(Debug)]
pub(super) struct Cache<T>(Mutex<Entries<T>>);

#[derive(Debug)]
struct Entries<T> {
    by_hash: HashMap<[u8; 32], Entry<T>>,
    /// Memory of all values, including expired ones.
    bytes: usize,
}

#[derive(Debug)]
struct Entry<T> {
    since: Instant,
    lifetime: Duration,
    value: T,
    bytes: usize,
}

impl<T: Clone> Cache<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Entries { by_hash: HashMap::new(), bytes: 0 }))
    }

    pub(super) fn get(&self, request: &str) -> Option<T> {
        let key: [u8; 32] = Sha256::digest(request).into();
        let entries = self.0.lock();
        let entry = entries.by_hash.get(&key)?;
        (entry.since.elapsed() < entry.lifetime).then(|| entry.value.clone())
    }

    /// `bytes` is the memory that the value has on the heap.
    pub(super) fn put(&self, request: &str, value: T, bytes: usize, lifetime: Duration) {
        let key: [u8; 32] = Sha256::digest(request).into();
        let mut entries = self.0.lock();
        if entries.by_hash.len() >= ENTRIES_MAX {
            entries.by_hash.clear();
            entries.bytes = 0;
        } else if entries.bytes + bytes > BYTES_MAX {
            entries.by_hash.retain(|_, entry| entry.bytes <= SMALL_VALUE_BYTES_MAX);
            entries.bytes = entries.by_hash.values().map(|entry| entry.bytes).sum();
        }
        let replaced = entries.by_hash.insert(key, Entry { since: Instant::now(), lifetime, value, bytes });
        entries.bytes += bytes;
        entries.bytes -= replaced.map_or(0, |entry| entry.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_above_its_limit_in_bytes_removes_only_its_large_values() {
        let cache = Cache::<()>::new();
        let put = |request: &str, bytes: usize| cache.put(request, (), bytes, Duration::MAX);
        let cached = || ["small", "a", "b", "c", "d"].map(|request| cache.get(request).is_some());
        put("small", SMALL_VALUE_BYTES_MAX);
        // A replaced value no longer counts.
        for request in ["a", "b", "b", "b", "c"] {
            put(request, BYTES_MAX / 4);
        }
        assert_eq!(cached(), [true, true, true, true, false]);
        put("d", BYTES_MAX / 4);
        put("a", BYTES_MAX / 4);
        assert_eq!(cached(), [true, true, false, false, true]);
    }
}
