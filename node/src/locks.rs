//! One asynchronous lock for each name. The value of a lock lasts only while the lock is held or awaited.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

#[derive(Default)]
pub(crate) struct Locks<T = ()>(Mutex<Table<T>>);

#[derive(Default)]
struct Table<T> {
    by_name: BTreeMap<String, Weak<AsyncMutex<T>>>,
    /// A scan for unused locks is followed by one call without a scan for each lock that it kept. So the average cost of scans per
    /// call is constant, and the table at most doubles between two of them.
    calls_until_scan: usize,
}

impl<T: Default> Locks<T> {
    pub(crate) fn lock(&self, name: String) -> impl Future<Output = OwnedMutexGuard<T>> + use<T> {
        let mut table = self.0.lock();
        if table.calls_until_scan == 0 {
            table.by_name.retain(|_, lock| lock.strong_count() > 0);
            table.calls_until_scan = table.by_name.len();
        } else {
            table.calls_until_scan -= 1;
        }
        let known = table.by_name.entry(name).or_default();
        let lock = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&lock);
        lock.lock_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unused_locks_are_removed_without_a_scan_at_each_call() {
        let (locks, mut held, mut scans) = (Locks::<()>::default(), Vec::new(), 0);
        for number in 0..1_000 {
            drop(locks.lock("unused".to_owned()).await);
            held.push(locks.lock(number.to_string()).await);
            scans += usize::from(!locks.0.lock().by_name.contains_key("unused"));
        }
        assert!(scans < 50, "{scans}");

        held.clear();
        for _ in 0..2_000 {
            drop(locks.lock("unused".to_owned()).await);
        }
        assert_eq!(locks.0.lock().by_name.len(), 1);
    }
}
