//! Limits concurrent work in total and per client address, so that one client cannot lock out the others.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

/// A number of slots. Clones share them.
#[derive(Clone, Debug)]
pub struct Quota {
    total_max: usize,
    per_client_max: usize,
    used: Arc<Mutex<Used>>,
}

/// A slot of a quota. Dropping it releases the slot.
#[derive(Debug)]
pub struct Slot {
    client: IpAddr,
    used: Arc<Mutex<Used>>,
}

#[derive(Debug, Default)]
struct Used {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

impl Quota {
    pub fn new(total_max: usize, per_client_max: usize) -> Self {
        Self { total_max, per_client_max, used: Arc::default() }
    }

    /// Returns `None` if one of the limits is reached.
    pub fn take(&self, client: IpAddr) -> Option<Slot> {
        let mut used = self.used.lock();
        if used.total >= self.total_max || used.by_client.get(&client) >= Some(&self.per_client_max) {
            return None;
        }
        used.total += 1;
        *used.by_client.entry(client).or_default() += 1;
        Some(Slot { client, used: Arc::clone(&self.used) })
    }
}

impl Slot {
    pub fn client(&self) -> IpAddr {
        self.client
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.total -= 1;
        if let Entry::Occupied(mut count) = used.by_client.entry(self.client) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_slots() {
        let quota = Quota::new(3, 2);
        let take = |client: u8| quota.take([10, 0, 0, client].into());
        let slots = [1, 1, 1, 2, 3].map(take);
        assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(slots);
        assert!(quota.used.lock().by_client.is_empty() && take(1).is_some());
    }
}
