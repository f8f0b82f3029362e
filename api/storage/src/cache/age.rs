//! Records which revisions of a cache are more than a minute old.
//!
//! The cache does not know which revisions the store has compacted. Lists at old revisions therefore go to the store, so that their
//! continue tokens expire even if no object of the kind changes.

use std::time::Duration;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Age {
    /// The revision of the cache at least one [`PERIOD`] ago.
    pub(super) old_revision: i64,
    /// The revision that becomes `old_revision` next, and its time.
    next: (i64, Instant),
}

impl Age {
    pub(super) fn new() -> Self {
        Self { old_revision: 0, next: (0, Instant::now()) }
    }

    /// Must be called regularly with the revision of the cache.
    pub(super) fn tick(&mut self, revision: i64, now: Instant) {
        if now - self.next.1 >= PERIOD {
            (self.old_revision, self.next) = (self.next.0, (revision, now));
        }
    }
}
