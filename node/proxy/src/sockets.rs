//! Serves frontends with sockets of this process: all in the mode `userspace`, otherwise those that the kernel cannot serve.

mod balancer;
mod clients;
mod tcp;
mod udp;

use crate::route::{Frontend, Protocol, Route};
use crate::table::RouteChange;
use crate::{Options, host};
use balancer::Balancer;
use clients::SharedSets;
use daemon::Supervisor;
use ipnet::IpNet;
use node_sockets::{Quota, spawn};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio_util::sync::DropGuard;

/// Limits for TCP connections, and separately for UDP flows. Further ones are rejected, or replace one of a client that has more.
const FLOWS_MAX: usize = 16_384;
const FLOWS_PER_CLIENT_MAX: usize = 2048;
/// Maximum number of frontends with a socket, so that open files are left for the store. Routes to the API server are exempt.
const LISTENERS_MAX: usize = 16_384;
/// Without this limit, a few small Services could take all sockets.
pub(crate) const LISTENERS_PER_NAMESPACE_MAX: usize = 8000;

pub(crate) struct Sockets {
    listeners: HashMap<Frontend, (Arc<Listener>, DropGuard)>,
    /// The frontends beyond [`LISTENERS_MAX`].
    waiting: BTreeMap<Frontend, Arc<Route>>,
    /// The networks of clients inside the cluster.
    internal: Arc<[IpNet]>,
    clients: Arc<SharedSets>,
    tcp_quota: Quota,
    /// Separate, because datagrams with forged senders could otherwise close TCP connections.
    udp_quota: Quota,
    supervisor: Supervisor,
}

struct Listener {
    address: SocketAddr,
    balancer: Mutex<Balancer>,
    quota: Quota,
    /// Shuts down when the frontend is removed.
    supervisor: Supervisor,
}

impl Sockets {
    pub(crate) fn new(options: &Options, supervisor: &Supervisor) -> Self {
        let local = [IpAddr::V4(host::LOCAL_V4), IpAddr::V6(host::LOCAL_V6)];
        let own = options.node_addresses.iter().copied().chain(local).map(IpNet::from);
        let internal: Arc<[IpNet]> = own.chain(options.pod_cidrs.iter().copied()).collect();
        Self {
            listeners: HashMap::new(),
            waiting: BTreeMap::new(),
            tcp_quota: flow_quota(options, Arc::clone(&internal)),
            udp_quota: flow_quota(options, Arc::clone(&internal)),
            internal,
            clients: Arc::default(),
            supervisor: supervisor.clone(),
        }
    }

    /// Closes all sockets, and uses these options for new ones.
    pub(crate) fn reset(&mut self, options: &Options) {
        *self = Self::new(options, &self.supervisor);
    }

    pub(crate) fn apply(&mut self, RouteChange { frontend, new, .. }: RouteChange) {
        let address = frontend.address;
        match (new, self.listeners.get(&frontend)) {
            (None, None) => drop(self.waiting.remove(&frontend)),
            (None, Some(_)) => {
                self.listeners.remove(&frontend);
                if let Some((frontend, route)) = self.waiting.pop_first() {
                    self.apply(RouteChange { frontend, old: None, new: Some(route) });
                }
            }
            (Some(route), Some((listener, _))) => listener.balancer.lock().route = route,
            (Some(route), None) if self.listeners.len() >= LISTENERS_MAX && !route.leads_to_api() => {
                tracing::warn!(%address, "failed to serve a port of a Service: too many sockets");
                self.waiting.insert(frontend, route);
            }
            (Some(route), None) => {
                let (internal, clients) = (Arc::clone(&self.internal), Arc::clone(&self.clients));
                let balancer = Mutex::new(Balancer::new(frontend, route, internal, clients));
                let quota = if frontend.protocol == Protocol::Udp { &self.udp_quota } else { &self.tcp_quota };
                let (quota, supervisor) = (quota.clone(), self.supervisor.child());
                let listener = Arc::new(Listener { address, balancer, quota, supervisor: supervisor.clone() });
                self.listeners.insert(frontend, (Arc::clone(&listener), supervisor.token().clone().drop_guard()));
                match frontend.protocol {
                    Protocol::Tcp => spawn(&supervisor, "service port", tcp::serve(listener)),
                    Protocol::Udp => spawn(&supervisor, "service port", udp::serve(listener)),
                    Protocol::Sctp => {
                        tracing::warn!(%address, "failed to serve a port of a Service: no sockets for SCTP")
                    }
                }
            }
        }
    }
}

/// A quota in which an IPv6 /64 is one client for eviction, except for the addresses of this node and its pods.
fn flow_quota(options: &Options, internal: Arc<[IpNet]>) -> Quota {
    if options.has_foreign_cni {
        // Any address can be that of a pod.
        return Quota::new(FLOWS_MAX, FLOWS_PER_CLIENT_MAX);
    }
    Quota::grouped(FLOWS_MAX, FLOWS_PER_CLIENT_MAX, move |client: IpAddr| {
        let is_internal = internal.iter().any(|network| network.contains(&client));
        if is_internal { client } else { daemon::addresses::network(client) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{Backend, Origin};
    use std::time::{Duration, Instant};

    #[tokio::test]
    async fn frontends_share_a_limited_set_of_clients_with_affinity() {
        let mut sockets = Sockets::new(&Options::default(), &Supervisor::new());
        let [first, second, in_other_set] = [(1_u16, 0_u8), (2, 0), (3, 1)].map(|(port, affinity_set)| {
            // SCTP opens no socket.
            let frontend = Frontend { address: ([127, 0, 0, 1], port).into(), protocol: Protocol::Sctp };
            let backend = |host: u8| Backend { address: ([10, 0, 0, host], 8080).into(), may_be_local: false };
            let backends = vec![backend(1), backend(2)];
            let route = Route { backends, affinity_seconds: Some(60), affinity_set, ..Route::default() };
            sockets.apply(RouteChange { frontend, old: None, new: Some(Arc::new(route)) });
            Arc::clone(&sockets.listeners[&frontend].0)
        });
        let start = Instant::now();
        let has_affinity = |listener: &Arc<Listener>, client: u32, seconds: u64| {
            let (client, now) = (IpAddr::from(client.to_be_bytes()), start + Duration::from_secs(seconds));
            let [one, other] = [(); 2].map(|()| listener.balancer.lock().select(client, now));
            one == other
        };
        let limit = u32::try_from(clients::CLIENTS_PER_SET_MAX).unwrap();
        assert!((0..limit).all(|client| has_affinity(&first, client, 0)));
        assert!(!has_affinity(&second, 0, 0), "the set is full");
        assert!(has_affinity(&first, 0, 0) && has_affinity(&in_other_set, 0, 0));
        assert!(has_affinity(&second, 0, 60), "the entries have expired");
    }

    #[tokio::test]
    async fn udp_flows_do_not_compete_with_tcp_connections() {
        let mut sockets = Sockets::new(&Options::default(), &Supervisor::new());
        let [tcp, udp] = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            let frontend = Frontend { address: "127.0.0.1:0".parse().unwrap(), protocol };
            sockets.apply(RouteChange { frontend, old: None, new: Some(Arc::default()) });
            sockets.listeners[&frontend].0.quota.clone()
        });
        let forged = (0..).map(|number: u32| IpAddr::from(number.to_be_bytes()));
        let _flows: Vec<_> = forged.map_while(|client| udp.take(client)).collect();
        assert!(tcp.take(IpAddr::from([192, 0, 2, 1])).is_some());
    }

    #[tokio::test]
    async fn an_address_at_its_limit_does_not_lock_out_its_ipv6_network() {
        let quota = Sockets::new(&Options::default(), &Supervisor::new()).tcp_quota;
        let flows: Vec<_> = std::iter::from_fn(|| quota.take("2001:db8::2".parse().unwrap())).collect();
        assert_eq!(flows.len(), FLOWS_PER_CLIENT_MAX);
        assert!(quota.take("2001:db8::3".parse().unwrap()).is_some());
    }

    #[tokio::test]
    async fn an_ipv6_network_is_one_client_except_for_the_node_and_its_pods() {
        for (first, second, has_foreign_cni, is_shared) in [
            ("2001:db8::2", "2001:db8::3", false, true),
            ("2001:db8::2", "2001:db8:0:1::2", false, false),
            ("2001:db8::2", "2001:db8::1", false, false),
            ("fd42::2", "fd42::3", false, false),
            ("fd43::2", "fd43::3", true, false),
        ] {
            let options = Options {
                node_addresses: vec!["2001:db8::1".parse().unwrap()],
                pod_cidrs: vec!["fd42::/64".parse().unwrap()],
                has_foreign_cni,
                ..Options::default()
            };
            let sockets = Sockets::new(&options, &Supervisor::new());
            for quota in [&sockets.tcp_quota, &sockets.udp_quota] {
                let others = (0..).map(|number: u32| IpAddr::from(number.to_be_bytes()));
                let clients = [first.parse::<IpAddr>().unwrap(); 2].into_iter().chain(others);
                let _flows: Vec<_> = clients.map_while(|client| quota.take(client)).collect();
                assert_eq!(quota.take_or_evict(second.parse().unwrap()).is_none(), is_shared, "{second}");
            }
        }
    }

    #[tokio::test]
    async fn a_frontend_beyond_the_limit_gets_the_next_free_socket() {
        let mut sockets = Sockets::new(&Options::default(), &Supervisor::new());
        // SCTP counts, but opens no socket.
        let frontend = |port: u16| Frontend { address: ([127, 0, 0, 1], port).into(), protocol: Protocol::Sctp };
        let limit = u16::try_from(LISTENERS_MAX).unwrap();
        for port in 1..=limit + 2 {
            sockets.apply(RouteChange { frontend: frontend(port), old: None, new: Some(Arc::default()) });
        }
        for port in [limit + 1, 1] {
            sockets.apply(RouteChange { frontend: frontend(port), old: None, new: None });
        }
        assert!(sockets.listeners.contains_key(&frontend(limit + 2)));
        assert_eq!(sockets.listeners.len(), LISTENERS_MAX);

        for (port, origin) in [(1, Origin::LocalApi), (limit + 1, Origin::ApiClusterIp)] {
            let route = Arc::new(Route { origin, ..Route::default() });
            sockets.apply(RouteChange { frontend: frontend(port), old: None, new: Some(route) });
            assert!(sockets.listeners.contains_key(&frontend(port)), "a route to the API server must not wait");
        }
    }
}
