//! Delays the replacement of objects that end repeatedly, such as pods that their node rejects.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;
use tokio::time::Instant;

/// Delay before the second replacement. It doubles each time.
const DELAY_FIRST: Duration = Duration::from_secs(1);
/// Keys whose delays are remembered. Above this they are forgotten.
const KEYS_MAX: usize = 16_384;

/// The delays of one controller. An object and its replacements have the same key.
pub(crate) struct Replacements<K> {
    delay_max: Duration,
    /// The time of the last replacement, and the delay before the next one.
    last: Mutex<HashMap<K, (Instant, Duration)>>,
}

impl<K: Eq + Hash> Replacements<K> {
    pub(crate) fn new(delay_max: Duration) -> Self {
        Self { delay_max, last: Mutex::default() }
    }

    /// Records a replacement, or returns the time until the next one is allowed.
    pub(crate) fn try_begin(&self, key: K) -> Result<(), Duration> {
        let (now, mut last) = (Instant::now(), self.last.lock());
        let next = match last.get(&key).map(|(at, delay)| (now - *at, *delay)) {
            Some((passed, delay)) if passed < delay => return Err(delay - passed),
            // An object that has lasted longer than that begins with the first delay again.
            Some((passed, delay)) if passed < self.delay_max * 2 => (delay * 2).min(self.delay_max),
            _ => DELAY_FIRST,
        };
        if last.len() >= KEYS_MAX {
            last.clear();
        }
        last.insert(key, (now, next));
        Ok(())
    }
}
