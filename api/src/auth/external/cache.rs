//! Responses of a webhook, by the hash of the request, which can contain a token.

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A full cache is cleared.
const ENTRIES_MAX: usize = 8192;

#[derive(Debug)]
pub(super) struct Cache<T>(Mutex<HashMap<[u8; 32], Entry<T>>>);

#[derive(Debug)]
struct Entry<T> {
    since: Instant,
    lifetime: Duration,
    value: T,
}

impl<T: Clone> Cache<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(super) fn get(&self, request: &str) -> Option<T> {
        let key: [u8; 32] = Sha256::digest(request).into();
        self.0.lock().get(&key).filter(|entry| entry.since.elapsed() < entry.lifetime).map(|entry| entry.value.clone())
    }

    pub(super) fn put(&self, request: &str, value: T, lifetime: Duration) {
        let (key, mut entries) = (Sha256::digest(request).into(), self.0.lock());
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(key, Entry { since: Instant::now(), lifetime, value });
    }
}
