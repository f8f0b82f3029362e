//! Selects the backend for a client of a socket, in turn or by its affinity. Pure.

use crate::route::{Backend, Route};
use ipnet::IpNet;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of clients of a frontend whose backend is remembered. Further ones have no affinity.
const CLIENTS_MAX: usize = 4096;

pub(super) struct Balancer {
    pub(super) route: Arc<Route>,
    internal: Arc<[IpNet]>,
    turn: usize,
    /// The backend of each client, and the end of its affinity.
    affinities: HashMap<IpAddr, (SocketAddr, Instant)>,
}

impl Balancer {
    pub(super) fn new(route: Arc<Route>, internal: Arc<[IpNet]>) -> Self {
        Self { route, internal, turn: 0, affinities: HashMap::new() }
    }

    /// Returns `None` if the client is not allowed, or there is no backend for it.
    pub(super) fn select(&mut self, client: IpAddr, now: Instant) -> Option<SocketAddr> {
        self.turn = self.turn.wrapping_add(1);
        let backends = self.backends(client);
        let next = backends[self.turn.checked_rem(backends.len())?].address;
        let Some(seconds) = self.route.affinity_seconds else { return Some(next) };
        let known =
            self.affinities.remove(&client).filter(|(backend, end)| now < *end && self.allows(client, *backend));
        let backend = known.map_or(next, |(backend, _)| backend);
        if self.affinities.len() >= CLIENTS_MAX {
            self.affinities.retain(|_, (_, end)| now < *end);
        }
        if self.affinities.len() < CLIENTS_MAX {
            self.affinities.insert(client, (backend, now + Duration::from_secs(seconds.into())));
        }
        Some(backend)
    }

    pub(super) fn allows(&self, client: IpAddr, backend: SocketAddr) -> bool {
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
