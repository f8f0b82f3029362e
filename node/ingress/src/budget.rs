//! Limits the input buffers that all HTTP/2 connections of one client keep together.

use node_sockets::{Quota, Slot};
use std::net::IpAddr;

/// Bytes per slot of the quota. The size of each connection is rounded down, so new connections always work.
const SLOT_BYTES: usize = 128 * 1024;

/// A memory limit for each IPv4 address or IPv6 /64. Clones share it.
#[derive(Clone)]
pub(crate) struct Budget(Quota);

/// The part of a budget that one connection holds until it is dropped.
pub(crate) struct Share {
    quota: Quota,
    client: IpAddr,
    slots: Vec<Slot>,
}

impl Budget {
    pub(crate) fn new(per_client_bytes: usize) -> Self {
        // No total limit: a few clients could use it up, and the connections of all others would be closed.
        Self(Quota::per_network(usize::MAX, per_client_bytes / SLOT_BYTES))
    }

    pub(crate) fn share(&self, client: IpAddr) -> Share {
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
