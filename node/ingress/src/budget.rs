//! Limits the input buffers that HTTP/2 connections keep, per client and in total.

use node_sockets::{Quota, Slot};
use std::net::IpAddr;
use tokio_util::sync::CancellationToken;

/// Bytes per slot of the quota. The size of each connection is rounded down, so new connections always work.
const SLOT_BYTES: usize = 128 * 1024;
/// A connection whose buffers grow takes no new requests if its client keeps more than this.
const CLIENT_DRAIN_BYTES: usize = 128 * 1024 * 1024;
/// A connection whose buffers grow is closed if its client keeps more than this.
const CLIENT_CLOSE_BYTES: usize = 384 * 1024 * 1024;
/// A connection whose buffers grow takes no new requests if all clients together keep more than this.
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
    /// Returns false if the budget is too small for the new size.
    pub(crate) fn resize(&mut self, bytes: usize) -> bool {
        self.resize_with(bytes, |quota, client| quota.take(client))
    }

    /// Like [`Self::resize`], but at the total limit it takes from a client that has more. Cancels `evicted` when another client takes
    /// from this share.
    pub(crate) fn resize_or_evict(&mut self, bytes: usize, evicted: &CancellationToken) -> bool {
        !evicted.is_cancelled()
            && self.resize_with(bytes, |quota, client| quota.take_or_evict_with(client, evicted.clone()))
    }

    fn resize_with(&mut self, bytes: usize, take: impl Fn(&Quota, IpAddr) -> Option<Slot>) -> bool {
        let wanted = bytes / SLOT_BYTES;
        self.slots.truncate(wanted);
        while self.slots.len() < wanted {
            let Some(slot) = take(&self.quota, self.client) else { return false };
            self.slots.push(slot);
        }
        true
    }
}
