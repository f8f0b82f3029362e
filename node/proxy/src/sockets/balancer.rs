//! Selects the backend for a client of a socket, in turn or by its affinity. Pure.

use super::clients::SharedSets;
use crate::route::{Backend, Frontend, Route};
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) struct Balancer {
    frontend: Frontend,
    pub(super) route: Arc<Route>,
    internal: Arc<[IpNet]>,
    turn: usize,
    clients: Arc<SharedSets>,
}

impl Balancer {
    pub(super) fn new(frontend: Frontend, route: Arc<Route>, internal: Arc<[IpNet]>, clients: Arc<SharedSets>) -> Self {
        Self { frontend, route, internal, turn: 0, clients }
    }

    /// Returns `None` if the client is not allowed, or there is no backend for it.
    pub(super) fn select(&mut self, client: IpAddr, now: Instant) -> Option<SocketAddr> {
        self.turn = self.turn.wrapping_add(1);
        let backends = self.backends(client);
        let next = backends[self.turn.checked_rem(backends.len())?].address;
        let Some(seconds) = self.route.affinity_seconds else { return Some(next) };
        let key = (self.frontend, client);
        let mut set = self.clients[usize::from(self.route.affinity_set)].lock();
        let backend = set.take(key, now).filter(|backend| self.allows(client, *backend)).unwrap_or(next);
        set.record(key, backend, Duration::from_secs(seconds.into()), now);
        Some(backend)
    }

    /// True if an existing flow may stay on its backend.
    pub(super) fn keeps(&self, client: IpAddr, backend: SocketAddr) -> bool {
        self.allows(client, backend) || (self.route.flow_only.contains(&backend) && !self.backends(client).is_empty())
    }

    fn allows(&self, client: IpAddr, backend: SocketAddr) -> bool {
        self.backends(client).iter().any(|other| other.address == backend)
    }

    fn backends(&self, client: IpAddr) -> &[Backend] {
        let is_in = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&client));
        match &*self.route {
            Route { sources: Some(sources), .. } if !is_in(sources) => &[],
            Route { external: Some(backends), .. } if !is_in(&self.internal) => backends,
            route => &route.backends,
        }
    }
}
