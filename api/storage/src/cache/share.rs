//! The share of one cache in the total size of all caches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Bytes that count toward a total until this is dropped.
#[derive(Default)]
pub(crate) struct Share {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Share {
    pub(crate) fn of(total: &Arc<AtomicU64>) -> Self {
        Self { total: Arc::clone(total), bytes: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes as u64);
        // The addition wraps too, so a smaller size lowers the total.
        self.total.fetch_add(self.bytes.wrapping_sub(before), Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_follows_shares_that_shrink_or_end() {
        let total = Arc::new(AtomicU64::new(0));
        let (mut first, mut second) = (Share::of(&total), Share::of(&total));
        first.set(100);
        second.set(7);
        first.set(30);
        assert_eq!(total.load(Relaxed), 37);
        drop(first);
        assert_eq!(total.load(Relaxed), 7);
    }
}
