//! Keeps the responses of one plugin for as long as it allows.

use super::plugin::{KeyType, Logins};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of responses. Then a new one replaces the oldest.
const ENTRIES_MAX: usize = 256;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    /// Identifies the service account or pod; empty for the whole node.
    pub(super) scope: String,
    /// A repository, a registry, or empty for all images.
    pub(super) subject: String,
}

impl Key {
    /// Converts the key of a repository to the key of this type.
    pub(super) fn widened(&self, key_type: KeyType) -> Self {
        let subject = match key_type {
            KeyType::Image => self.subject.as_str(),
            KeyType::Registry => self.subject.split('/').next().unwrap_or_default(),
            KeyType::Global => "",
        };
        Self { scope: self.scope.clone(), subject: subject.to_owned() }
    }
}

#[derive(Default)]
pub(super) struct Cache(HashMap<Key, Entry>);

struct Entry {
    logins: Arc<Logins>,
    stored_at: Instant,
    lifetime: Duration,
}

impl Cache {
    /// Returns the most specific response for the key of a repository.
    pub(super) fn get(&mut self, key: &Key) -> Option<Arc<Logins>> {
        self.0.retain(|_, entry| entry.stored_at.elapsed() < entry.lifetime);
        let keys = [KeyType::Image, KeyType::Registry, KeyType::Global].map(|key_type| key.widened(key_type));
        keys.iter().find_map(|key| self.0.get(key)).map(|entry| Arc::clone(&entry.logins))
    }

    pub(super) fn insert(&mut self, key: Key, logins: Arc<Logins>, lifetime: Duration) {
        if lifetime.is_zero() {
            return;
        }
        if self.0.len() >= ENTRIES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, entry)| entry.stored_at).map(|(key, _)| key.clone());
            self.0.retain(|key, _| Some(key) != oldest.as_ref());
        }
        self.0.insert(key, Entry { logins, stored_at: Instant::now(), lifetime });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn key(scope: &str, subject: &str) -> Key {
        Key { scope: scope.to_owned(), subject: subject.to_owned() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_is_found_by_its_key_type_and_scope_until_it_expires() {
        let keys = [key("", "a.test/x"), key("", "a.test/y"), key("", "b.test/x"), key("account", "a.test/x")];
        for (key_type, wanted) in [
            (KeyType::Image, [true, false, false, false]),
            (KeyType::Registry, [true, true, false, false]),
            (KeyType::Global, [true, true, true, false]),
        ] {
            let mut cache = Cache::default();
            cache.insert(keys[0].widened(key_type), Arc::default(), MINUTE);
            assert_eq!(keys.each_ref().map(|key| cache.get(key).is_some()), wanted);
            tokio::time::advance(MINUTE).await;
            assert!(cache.get(&keys[0]).is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_drops_its_oldest_response() {
        let mut cache = Cache::default();
        for number in 0..=ENTRIES_MAX {
            cache.insert(key("", &format!("a.test/{number}")), Arc::default(), Duration::MAX);
            tokio::time::advance(MINUTE).await;
        }
        assert_eq!(cache.0.len(), ENTRIES_MAX);
        assert_eq!(["a.test/0", "a.test/1"].map(|name| cache.get(&key("", name)).is_some()), [false, true]);
    }
}
