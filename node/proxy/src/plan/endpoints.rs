//! Selects the endpoints of a port that get new connections, by their conditions and hints.

use super::{addresses, port_number};
use crate::Options;
use crate::route::{BACKENDS_MAX, Backend, Family, Protocol};
use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(super) struct Endpoints(Vec<Candidate>);

struct Candidate {
    backend: Backend,
    is_here: bool,
    is_ready: bool,
    /// True if the endpoint terminates but still serves.
    is_draining: bool,
    /// For the hints about nodes and about zones: true if they name this node or its zone, `None` without such hints.
    hints: [Option<bool>; 2],
}

impl Endpoints {
    pub(super) fn of(
        slices: &[Arc<EndpointSlice>],
        port: &ServicePort,
        family: Family,
        options: &Options,
        zone: Option<&str>,
    ) -> Self {
        let (node, is_udp) = (&options.node_name, Protocol::parse(port.protocol.as_deref()) == Some(Protocol::Udp));
        let is_same = |other: &&EndpointPort| {
            other.name.as_deref().unwrap_or_default() == port.name.as_deref().unwrap_or_default()
                && Protocol::parse(other.protocol.as_deref()) == Protocol::parse(port.protocol.as_deref())
        };
        let mut candidates = Vec::new();
        // A name of the type FQDN can look like an address, but has not been validated as one.
        for slice in slices.iter().filter(|slice| slice.address_type != "FQDN" && !is_headless(slice)) {
            let target = slice.ports.iter().flatten().find(is_same).and_then(|target| port_number(target.port));
            let Some(target) = target.filter(|target| !is_udp || Some(*target) != options.tunnel_port) else {
                continue;
            };
            for endpoint in slice.endpoints.iter().flatten() {
                let ip = addresses(endpoint.addresses.iter()).next();
                let ip = ip.filter(|ip| Family::of(*ip) == family && !ip.is_loopback() && !ip.is_multicast());
                candidates.extend(ip.map(|ip| Candidate::new(endpoint, SocketAddr::new(ip, target), node, zone)));
            }
        }
        Self(candidates)
    }

    /// The backends for the traffic policy `Cluster`. Hints count if all ready endpoints have them and some name this place.
    pub(super) fn anywhere(&self) -> Vec<Backend> {
        let hints = |level: usize| self.0.iter().filter(|one| one.is_ready).map(move |one| one.hints[level]);
        let is_usable =
            |level: &usize| hints(*level).all(|hint| hint.is_some()) && hints(*level).any(|hint| hint == Some(true));
        let level = (0..2).find(is_usable);
        self.select(|one| level.is_none_or(|level| one.hints[level] == Some(true)))
    }

    /// The serving endpoints that are not in `backends`, because they terminate, or because of hints or a traffic policy.
    pub(super) fn serving_besides(&self, backends: &[Backend]) -> Vec<SocketAddr> {
        let used: BTreeSet<_> = backends.iter().map(|backend| backend.address).collect();
        let serving = self.0.iter().filter(|one| one.is_ready || one.is_draining).map(|one| one.backend.address);
        let others: BTreeSet<_> = serving.filter(|address| !used.contains(address)).collect();
        others.into_iter().take(BACKENDS_MAX).collect()
    }

    /// The backends for the traffic policy `Local`.
    pub(super) fn here(&self) -> Vec<Backend> {
        self.select(|one| one.is_here)
    }

    pub(super) fn ready_here(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter(|one| one.is_here && one.is_ready).map(|one| one.backend.address.ip())
    }

    /// The ready ones of the wanted endpoints or, if there are none, those that are draining.
    fn select(&self, is_wanted: impl Fn(&Candidate) -> bool) -> Vec<Backend> {
        let wanted = || self.0.iter().filter(|one| is_wanted(one));
        let has_ready = wanted().any(|one| one.is_ready);
        let usable = wanted().filter(|one| if has_ready { one.is_ready } else { one.is_draining });
        let mut backends: Vec<_> = usable.map(|one| one.backend).collect();
        // An endpoint is in two slices while it moves between them.
        backends.sort_unstable();
        backends.dedup_by_key(|backend| backend.address);
        backends.truncate(BACKENDS_MAX);
        backends
    }
}

impl Candidate {
    fn new(endpoint: &Endpoint, address: SocketAddr, node: &str, zone: Option<&str>) -> Self {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let nodes = endpoint.hints.as_ref().and_then(|hints| hints.for_nodes.as_ref());
        let zones = endpoint.hints.as_ref().and_then(|hints| hints.for_zones.as_ref());
        let is_here = endpoint.node_name.as_deref() == Some(node);
        Self {
            backend: Backend { address, may_be_local: is_here || endpoint.node_name.is_none() },
            is_here,
            is_ready: conditions.ready != Some(false),
            is_draining: conditions.serving != Some(false) && conditions.terminating == Some(true),
            hints: [
                nodes.map(|nodes| nodes.iter().any(|hint| hint.name == node)),
                zones.map(|zones| zones.iter().any(|hint| Some(hint.name.as_str()) == zone)),
            ],
        }
    }
}

/// True for a slice that is only meant for DNS. kube-proxy does not watch these.
fn is_headless(slice: &EndpointSlice) -> bool {
    slice.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key("service.kubernetes.io/headless"))
}
