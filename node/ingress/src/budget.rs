//! Limits the buffers that HTTP/2 connections keep, per client and in total.

use node_sockets::{Quota, Slot};
use std::net::IpAddr;
use tokio_util::sync::CancellationToken;

/// Bytes per slot of the quota. The size of each connection is rounded down, so new connections always work.
const SLOT_BYTES: usize = 128 * 1024;
/// A connection whose buffers grow takes no new requests if its client keeps more than this.
const CLIENT_DRAIN_BYTES: usize = 128 * 1024 * 1024;
/// A connection whose buffers grow is closed if its client keeps more than this.
const CLIENT_CLOSE_BYTES: usize = 384 * 1024 * 1024;
/// Above this total, a connection of the client that keeps the most takes no new requests.
const TOTAL_DRAIN_BYTES: usize = 512 * 1024 * 1024;
/// Above this total, the client that keeps the most loses a connection.
const TOTAL_CLOSE_BYTES: usize = 1024 * 1024 * 1024;

/// The budgets of one port. Clones share them.
#[derive(Clone)]
pub(crate) struct Budgets {
    drain: Budget,
    close: Budget,
}

/// The parts of the [`Budgets`] that one connection holds.
pub(crate) struct Shares {
    pub(crate) drain: Share,
    pub(crate) close: Share,
}

/// A memory limit in total, and one for each IPv4 address or IPv6 /64. Clones share it.
#[derive(Clone)]
struct Budget(Quota);

/// The part of a budget that one connection holds until it is dropped.
pub(crate) struct Share {
    quota: Quota,
    client: IpAddr,
    slots: Vec<Slot>,
}

impl Budgets {
    pub(crate) fn new() -> Self {
        Self {
            drain: Budget::new(TOTAL_DRAIN_BYTES, CLIENT_DRAIN_BYTES),
            close: Budget::new(TOTAL_CLOSE_BYTES, CLIENT_CLOSE_BYTES),
        }
    }

    pub(crate) fn shares(&self, client: IpAddr) -> Shares {
        Shares { drain: self.drain.share(client), close: self.close.share(client) }
    }
}

impl Budget {
    fn new(total_bytes: usize, per_client_bytes: usize) -> Self {
        Self(Quota::per_network(total_bytes / SLOT_BYTES, per_client_bytes / SLOT_BYTES))
    }

    fn share(&self, client: IpAddr) -> Share {
        Share { quota: self.0.clone(), client, slots: Vec::new() }
    }
}

impl Share {
    /// Returns false if the budget is too small for the new size. At the total limit, the share takes slots from a client that has more.
    /// `ending` is cancelled when this share loses a slot in that way. A share that is ending takes only free slots.
    pub(crate) fn resize(&mut self, bytes: usize, ending: &CancellationToken) -> bool {
        let wanted = bytes / SLOT_BYTES;
        self.slots.truncate(wanted);
        while self.slots.len() < wanted {
            let slot = if ending.is_cancelled() {
                self.quota.take(self.client)
            } else {
                self.quota.take_or_evict_with(self.client, ending.clone())
            };
            let Some(slot) = slot else { return false };
            self.slots.push(slot);
        }
        true
    }
}
