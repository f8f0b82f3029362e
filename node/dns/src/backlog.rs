//! A fair queue for UDP queries: the client that has used the least processing time is served next.
//!
//! A query for a huge Service takes a thousand times as long as an ordinary one. In the kernel's queue, which all clients share, a few
//! hundred such queries per second would displace those of other clients.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum number of waiting queries. A query is dropped if its client already holds as many slots as are free.
const WAITING_MAX: usize = 2048;
/// Minimum time that is charged for a query, because clocks can be coarse.
const COST_MIN: Duration = Duration::from_micros(1);

#[derive(Default)]
pub(crate) struct Backlog {
    /// The waiting queries. An empty queue stays until its next turn, so that its client is charged for the last query.
    by_client: HashMap<IpAddr, VecDeque<(SocketAddr, Vec<u8>)>>,
    /// The same clients, sorted by the virtual time of their next turn: that of their last turn plus the time that its query took.
    order: BTreeSet<(Duration, IpAddr)>,
    /// Virtual time of the latest turn. New clients are queued at this time.
    current: Duration,
    waiting: usize,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    pub(crate) fn push(&mut self, client: SocketAddr, query: &[u8]) {
        let own = self.by_client.get(&client.ip()).map(VecDeque::len);
        if self.waiting + own.unwrap_or(0) >= WAITING_MAX {
            return;
        }
        if own.is_none() {
            self.order.insert((self.current, client.ip()));
        }
        self.by_client.entry(client.ip()).or_default().push_back((client, query.to_vec()));
        self.waiting += 1;
    }

    /// Passes the next query to `serve`, which returns the time that it took. Returns false if no query waits.
    pub(crate) fn serve_next(&mut self, serve: impl FnOnce(SocketAddr, Vec<u8>) -> Duration) -> bool {
        while let Some((used, address)) = self.order.pop_first() {
            if let Some((client, query)) = self.by_client.get_mut(&address).and_then(VecDeque::pop_front) {
                // Always advances. Otherwise a stream of new addresses would starve the other clients and fill `by_client`.
                self.current = used.max(self.current + COST_MIN);
                self.waiting -= 1;
                self.order.insert((self.current + serve(client, query).max(COST_MIN), address));
                return true;
            }
            self.by_client.remove(&address);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_with_slow_queries_leaves_capacity_and_time_for_others() {
        let mut backlog = Backlog::default();
        // Each query consists of its cost in milliseconds.
        for (host, cost, count) in [(1_u8, 10_u8, WAITING_MAX), (2, 1, 3)] {
            (0..count).for_each(|_| backlog.push(SocketAddr::from(([10, 0, 0, host], 1)), &[cost]));
        }
        let mut served: Vec<u8> = Vec::new();
        let mut serve = |_: SocketAddr, query: Vec<u8>| {
            served.push(query[0]);
            Duration::from_millis(u64::from(query[0]))
        };
        while backlog.serve_next(&mut serve) {}
        assert_eq!(served[..5], [10, 1, 1, 1, 10]);
        assert_eq!(served.len(), WAITING_MAX / 2 + 3);
        assert!(backlog.is_empty() && backlog.by_client.is_empty());
    }
}
