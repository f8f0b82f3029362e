//! Session affinity of sockets: the clients of all Services are in a fixed number of sets with a limited size, as in nftables. Pure.

use crate::affinity::SHARED_SETS;
use crate::route::Frontend;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Maximum number of entries of a set. Further clients have no affinity. An entry takes 100 to 250 bytes.
pub(super) const CLIENTS_PER_SET_MAX: usize = 32_768;
/// Minimum time between the scans of a full set for expired entries.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

pub(super) type SharedSets = [Mutex<Set>; SHARED_SETS as usize];

#[derive(Default)]
pub(super) struct Set {
    /// The backend of each client of a frontend, and the end of its affinity.
    entries: BTreeMap<(Frontend, IpAddr), (SocketAddr, Instant)>,
    next_scan: Option<Instant>,
}

impl Set {
    /// Removes the entry of a client. Returns its backend unless the affinity has ended.
    pub(super) fn take(&mut self, key: (Frontend, IpAddr), now: Instant) -> Option<SocketAddr> {
        let (backend, end) = self.entries.remove(&key)?;
        (now < end).then_some(backend)
    }

    /// Adds an entry, unless the set is full.
    pub(super) fn record(&mut self, key: (Frontend, IpAddr), backend: SocketAddr, timeout: Duration, now: Instant) {
        if self.entries.len() >= CLIENTS_PER_SET_MAX && self.next_scan.is_none_or(|due| due <= now) {
            self.next_scan = Some(now + SCAN_INTERVAL);
            self.entries.retain(|_, (_, end)| now < *end);
        }
        if self.entries.len() < CLIENTS_PER_SET_MAX {
            self.entries.insert(key, (backend, now + timeout));
        }
    }
}
