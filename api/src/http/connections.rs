//! The table of open connections. Closes some of them when there are too many or when they occupy too much memory.
//!
//! The server never stops accepting. Above a limit, connections of the client that has the most are closed. A client is a
//! user, all service accounts of a namespace, or an IP address until a request on the connection has been authenticated.

use crate::auth::user::MASTERS;
use crate::http::peer::Peer;
use crate::http::throttle::{Budgets, Throttle};
use crate::http::usage::{Client, ResponseMemory, Usage};
use crate::metrics;
use daemon::addresses::network;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Open connections.
pub const CONNECTIONS_MAX: usize = 16_384;
/// Open connections without an authenticated request. Each may hold a header that is never completed.
pub const UNAUTHENTICATED_MAX: usize = 2_048;
/// Running requests of all clients. Almost all are watches, which take about 10 KiB each.
pub const REQUESTS_MAX: usize = 131_072;
/// Divisor of that limit: above an eighth of it, connections without an authenticated request are closed. A response that the client
/// does not read keeps its request running.
const UNAUTHENTICATED_REQUESTS_PART: usize = 8;
/// Memory for the unread responses and incomplete requests of all clients.
pub const MEMORY_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The part of it for connections without an authenticated request.
pub const UNAUTHENTICATED_MEMORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Limit for the [`Usage::table_bytes`] of one client at one address, except administrators. It allows 148 connections with many large
/// requests, or 1,191 with small ones. A limit for all addresses together would close the connections of large DaemonSets.
const TABLE_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// Interval at which the limits are enforced. In between, only [`Usage::reserve_or_close`] limits the memory.
pub const ENFORCED_EVERY: Duration = Duration::from_millis(250);
/// Above a limit, the excess plus this fraction (1/32) of the limit is closed, so that the next connection does not exceed
/// it again.
const SPARE_PART: usize = 32;
/// Concurrent TLS handshakes from one address, except loopback. Above this the oldest one is closed, not the new one: many
/// clients can share an address (NAT, a load balancer), and a handshake takes milliseconds unless it has stalled.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = UNAUTHENTICATED_MAX / 2;

/// The open connections of a server, over all its listeners.
#[derive(Debug, Default)]
pub struct Connections {
    limits: Limits,
    table: Mutex<Table>,
    budgets: Arc<Budgets>,
    response_memory: Arc<ResponseMemory>,
}

/// The limits of a table; the constants above are the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// [`CONNECTIONS_MAX`]
    pub connections: usize,
    /// [`UNAUTHENTICATED_MAX`]
    pub unauthenticated: usize,
    /// [`REQUESTS_MAX`]
    pub requests: usize,
    /// [`MEMORY_BYTES_MAX`]
    pub memory_bytes: usize,
    /// [`UNAUTHENTICATED_MEMORY_BYTES_MAX`]
    pub unauthenticated_memory_bytes: usize,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    open: HashMap<u64, Open>,
    /// Connections in their handshake, oldest first.
    handshakes: HashMap<IpAddr, VecDeque<u64>>,
}

#[derive(Clone, Debug)]
struct Open {
    address: IpAddr,
    usage: Arc<Usage>,
    /// Set after the handshake.
    peer: Weak<Peer>,
}

/// A connection in the table. Dropping it removes the connection.
#[derive(Debug)]
pub(crate) struct Entry {
    connections: Arc<Connections>,
    id: u64,
    address: IpAddr,
    usage: Arc<Usage>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: CONNECTIONS_MAX,
            unauthenticated: UNAUTHENTICATED_MAX,
            requests: REQUESTS_MAX,
            memory_bytes: MEMORY_BYTES_MAX,
            unauthenticated_memory_bytes: UNAUTHENTICATED_MEMORY_BYTES_MAX,
        }
    }
}

impl Connections {
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds a connection that begins its handshake.
    pub(crate) fn accept(self: &Arc<Self>, address: IpAddr) -> Entry {
        let address = network(address);
        let mut table = self.table.lock();
        let table = &mut *table;
        let handshakes = table.handshakes.entry(address).or_default();
        if handshakes.len() >= HANDSHAKES_PER_ADDRESS_MAX && !address.is_loopback() {
            let oldest = handshakes.pop_front().and_then(|id| table.open.get(&id));
            oldest.into_iter().for_each(Open::close);
        }
        let (id, usage) = (table.next_id, Arc::new(Usage::new(Arc::clone(&self.response_memory))));
        table.next_id += 1;
        handshakes.push_back(id);
        table.open.insert(id, Open { address, usage: Arc::clone(&usage), peer: Weak::new() });
        Entry { connections: Arc::clone(self), id, address, usage }
    }

    /// Closes connections if a limit is exceeded.
    ///
    /// The limits for unauthenticated connections come first, and closed connections do not count.
    /// Otherwise a stranger could exceed the limits for all clients with many addresses, each of which uses less than a user.
    pub(crate) fn enforce(&self) {
        self.budgets.remove_unused();
        // A copy, so that the threads of connections that end or finish their handshake do not wait for the measurements.
        let all: Vec<Open> = self.table.lock().open.values().cloned().collect();
        let open = || all.iter().filter(|open| !open.usage.is_closed());

        let unauthenticated = || open().filter(|open| open.usage.user().is_none());
        close_quiet(unauthenticated(), excess(unauthenticated().count(), self.limits.unauthenticated));
        close_largest(unauthenticated(), Usage::running, self.limits.requests / UNAUTHENTICATED_REQUESTS_PART);
        close_largest(unauthenticated(), Usage::memory_bytes, self.limits.unauthenticated_memory_bytes);

        close_quiet(open(), excess(open().count(), self.limits.connections));
        close_largest(open(), Usage::running, self.limits.requests);
        close_largest(open(), Usage::memory_bytes, self.limits.memory_bytes);
        if open().map(|open| open.usage.table_bytes()).sum::<usize>() > TABLE_BYTES_MAX {
            close_large_tables(open());
        }
    }

    /// Closes the connections of the selected clients, with their running requests. `is_selected` runs without the lock of the table.
    pub(crate) fn close_peers(&self, is_selected: impl Fn(&Peer) -> bool) {
        let peers: Vec<Arc<Peer>> = self.table.lock().open.values().filter_map(|open| open.peer.upgrade()).collect();
        for peer in peers {
            if is_selected(&peer) {
                peer.usage.close();
            }
        }
    }

    /// Closes some connections because the system has no file descriptor for another one.
    ///
    /// Unauthenticated ones are closed if they exceed their usual share. Below it they are not preferred, because every new client
    /// begins unauthenticated.
    pub(crate) fn close_some(&self) {
        let table = self.table.lock();
        let open = || table.open.values().filter(|open| !open.usage.is_closed());
        let open_count = open().count();
        // Closed connections release their descriptors as soon as their tasks run.
        let count = table.open.len().div_ceil(SPARE_PART).saturating_sub(table.open.len() - open_count);
        let share = open_count * UNAUTHENTICATED_MAX / CONNECTIONS_MAX;
        let unauthenticated = || open().filter(|open| open.usage.user().is_none());
        if unauthenticated().count() > share {
            close_quiet(unauthenticated(), count);
        } else {
            close_quiet(open(), count);
        }
    }
}

/// The amount that must be closed for a limit; see [`SPARE_PART`].
fn excess(used: usize, max: usize) -> usize {
    if used > max { used - max + max / SPARE_PART } else { 0 }
}

/// Closes this many connections. Those of the client with the most connections come first, then those that have been idle
/// for longest. Unauthenticated ones count as idle since they were opened. Otherwise a stranger could protect old ones with
/// requests, and the handshakes of new clients would be closed instead.
fn close_quiet<'a>(open: impl Iterator<Item = &'a Open>, count: usize) {
    if count == 0 {
        return;
    }
    let mut open = with_client_sums(open.map(|open| (open, 1)));
    open.sort_by_cached_key(|Measured { open, of_client, .. }| {
        let idle = if open.usage.user().is_some() { open.usage.idle() } else { Some(open.usage.age()) };
        (Reverse(*of_client), idle.is_none(), Reverse(idle.unwrap_or_else(|| open.usage.age())))
    });
    open.into_iter().take(count).for_each(|one| one.open.close());
}

/// Closes connections if the sum of what `measure` returns exceeds `max`. Those of the client with the largest sum come first,
/// then the largest.
fn close_largest<'a>(open: impl Iterator<Item = &'a Open>, measure: fn(&Usage) -> usize, max: usize) {
    // Measured only once. Memory is estimated from random samples, and other clients must not pay for a too high estimate.
    let usages: Vec<_> = open.map(|open| (open, measure(&open.usage))).collect();
    let amount = excess(usages.iter().map(|(_, used)| used).sum(), max);
    if amount == 0 {
        return;
    }
    let mut open = with_client_sums(usages.into_iter());
    open.retain(|one| one.used > 0);
    open.sort_by_key(|one| (Reverse(one.of_client), Reverse(one.used)));
    let mut closed = 0;
    for Measured { open, used, .. } in open {
        if closed >= amount {
            break;
        }
        closed += used;
        open.close();
    }
}

/// Closes the connections with the largest HPACK tables of each client and address that exceeds [`TABLE_BYTES_MAX`].
fn close_large_tables<'a>(open: impl Iterator<Item = &'a Open>) {
    let limited = open.filter(|open| !open.usage.user().is_some_and(|user| user.in_group(MASTERS)));
    let mut tables: Vec<_> = limited.map(|open| (open, open.usage.table_bytes())).collect();
    tables.sort_by_key(|(_, bytes)| *bytes);
    let mut totals: HashMap<(Client<&str>, IpAddr), usize> = HashMap::new();
    for (open, bytes) in tables {
        let total = totals.entry((open.client(), open.address)).or_default();
        *total += bytes;
        if *total > TABLE_BYTES_MAX {
            open.close();
        }
    }
}

/// A connection with the amount that it uses, and the sum for all connections of its client.
struct Measured<'a> {
    open: &'a Open,
    used: usize,
    of_client: usize,
}

fn with_client_sums<'a>(usages: impl Iterator<Item = (&'a Open, usize)>) -> Vec<Measured<'a>> {
    // The client is read only once, because another thread changes it at the first authenticated request.
    let all: Vec<_> = usages.map(|(open, used)| (open, open.client(), used)).collect();
    let mut totals: HashMap<Client<&str>, usize> = HashMap::new();
    for (_, client, used) in &all {
        *totals.entry(*client).or_default() += used;
    }
    all.into_iter().map(|(open, client, used)| Measured { open, used, of_client: totals[&client] }).collect()
}

impl Open {
    fn client(&self) -> Client<&str> {
        self.usage.user().map_or(Client::Address(self.address), |user| Client::User(user.owner()))
    }

    fn close(&self) {
        metrics::connection_closed();
        tracing::debug!(address = %self.address, "closing a connection because a limit of the server is exceeded");
        self.usage.close();
    }
}

impl Entry {
    /// The counters of the connection.
    pub(crate) fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    pub(super) fn throttle(&self) -> Throttle {
        Throttle::new(Arc::clone(&self.connections.budgets), self.address, Arc::clone(&self.usage))
    }

    /// Records the client for [`Connections::close_peers`].
    pub(crate) fn set_peer(&self, peer: &Arc<Peer>) {
        if let Some(open) = self.connections.table.lock().open.get_mut(&self.id) {
            open.peer = Arc::downgrade(peer);
        }
    }

    /// Marks the end of the handshake.
    pub(crate) fn established(&self) {
        self.connections.table.lock().end_handshake(self.address, self.id);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.usage.close();
        let mut table = self.connections.table.lock();
        table.end_handshake(self.address, self.id);
        table.open.remove(&self.id);
    }
}

impl Table {
    fn end_handshake(&mut self, address: IpAddr, id: u64) {
        let Some(handshakes) = self.handshakes.get_mut(&address) else { return };
        handshakes.retain(|other| *other != id);
        if handshakes.is_empty() {
            self.handshakes.remove(&address);
        }
    }
}

#[cfg(test)]
mod tests;
