//! Limits the input buffers that all HTTP/2 connections of one client keep together.

use node_sockets::{Quota, Slot};
use std::net::IpAddr;

/// Bytes per slot of the quota. The size of each connection is rounded down, so new connections always work.
const SLOT_BYTES: usize = 128 * 1024;
/// A connection whose buffers grow takes no new requests if its client keeps more than this.
const CLIENT_DRAIN_BYTES: usize = 128 * 1024 * 1024;
/// A connection whose buffers grow is closed if its client keeps more than this.
const CLIENT_CLOSE_BYTES: usize = 384 * 1024 * 1024;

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

/// A memory limit for each IPv4 address or IPv6 /64. Clones share it.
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
        Self { drain: Budget::new(CLIENT_DRAIN_BYTES), close: Budget::new(CLIENT_CLOSE_BYTES) }
    }

    pub(crate) fn shares(&self, client: IpAddr) -> Shares {
        Shares { drain: self.drain.share(client), close: self.close.share(client) }
    }
}

impl Budget {
    fn new(per_client_bytes: usize) -> Self {
        // No total limit: a few clients could use it up, and the connections of all others would be closed.
        Self(Quota::per_network(usize::MAX, per_client_bytes / SLOT_BYTES))
    }

    fn share(&self, client: IpAddr) -> Share {
        Share { quota: self.0.clone(), client, slots: Vec::new() }
    }
}

impl Share {
    /// Returns false if the client's budget is too small for the new size.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        let wanted = bytes / SLOT_BYTES;
        self.slots.truncate(wanted);
        while self.slots.len() < wanted {
            let Some(slot) = self.quota.take(self.client) else { return false };
            self.slots.push(slot);
        }
        true
    }
}
