//! The routes of Services, independent of the mode. They contain no text from API objects that could end up in a rule.

use api_client::Key;
use ipnet::IpNet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// Maximum number of backends of one frontend; further ones get no connections. A power of two.
pub(crate) const BACKENDS_MAX: usize = 8192;
/// Bit of the packet mark that requests masquerading. CNI plugins leave it to kube-proxy.
pub(crate) const MASQUERADE_MARK: u32 = 0x4000;
/// Bit of the packet mark for packets that arrive for a virtual server of IPVS. CNI plugins leave it to Kubernetes, too.
pub(crate) const IPVS_MARK: u32 = 0x8000;
/// The bits that are compared with [`IPVS_MARK`]. The default mark of WireGuard, 0xca6c, must not match.
pub(crate) const IPVS_MASK: u32 = IPVS_MARK | 0xff;

/// An address at which clients reach one port of a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Frontend {
    pub(crate) address: SocketAddr,
    pub(crate) protocol: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    /// True unless the endpoint is known to be on another node. Only such a backend can be its own client.
    pub(crate) may_be_local: bool,
}

/// The treatment of new connections to a frontend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) origin: Origin,
    pub(crate) backends: Vec<Backend>,
    /// Replaces `backends` for clients outside the cluster, which keep their address (`externalTrafficPolicy: Local`).
    pub(crate) external: Option<Vec<Backend>>,
    /// Only for UDP: further endpoints that still serve. They keep their flows, but get no new ones.
    pub(crate) flow_only: Vec<SocketAddr>,
    /// True if the Service has endpoints on some node. Without a backend, packets are then dropped instead of rejected, so that
    /// a load balancer can send the next one elsewhere.
    pub(crate) has_endpoints: bool,
    /// The only networks that may connect (`loadBalancerSourceRanges`).
    pub(crate) sources: Option<Vec<IpNet>>,
    /// Time for which a client keeps its backend.
    pub(crate) affinity_seconds: Option<u32>,
    /// The [`crate::affinity::shared_set`] of the Service's namespace.
    pub(crate) affinity_set: u8,
    /// True if nftables serves the frontend in the mode `ipvs`, too; see [`crate::plan::Plan::bypass_ipvs`].
    pub(crate) bypasses_ipvs: bool,
}

/// The field that defines a frontend. If Services claim the same frontend, the earlier variant wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// The way from pods to an API server on a loopback address.
    LocalApi,
    /// The cluster IP and first port of the Service `kubernetes`.
    ApiClusterIp,
    #[default]
    ClusterIp,
    NodePort,
    /// `healthCheckNodePort`: reports the number of ready endpoints on this node over HTTP.
    HealthCheck {
        service: Key,
        local_endpoints: usize,
    },
    LoadBalancer,
    ExternalIp,
}

impl Route {
    /// True if the addresses of pods are masqueraded, too, and not only those of other clients.
    pub(crate) fn masquerades_pods(&self) -> bool {
        !matches!(self.origin, Origin::ApiClusterIp | Origin::ClusterIp) && self.external.is_none()
    }

    /// True if pods need the route to reach the API server. The limits of namespaces and of sockets do not apply to these
    /// few routes, so that other Services cannot displace them.
    pub(crate) fn leads_to_api(&self) -> bool {
        matches!(self.origin, Origin::LocalApi | Origin::ApiClusterIp)
    }

    pub(crate) fn all_backends(&self) -> impl Iterator<Item = &Backend> {
        self.backends.iter().chain(self.external.iter().flatten())
    }

    /// True if the route is served by a socket in every mode. The kernel could translate loopback addresses only with
    /// `route_localnet`, which exposes them to other machines (CVE-2020-8558).
    pub(crate) fn needs_socket(&self, frontend: Frontend) -> bool {
        frontend.address.ip().is_loopback() || matches!(self.origin, Origin::LocalApi | Origin::HealthCheck { .. })
    }
}

/// The values are the protocol numbers of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Protocol {
    Tcp = 6,
    Udp = 17,
    Sctp = 132,
}

impl Protocol {
    /// Reads the name in the API.
    pub(crate) fn parse(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The first of the networks that has this family.
    pub(crate) fn select(self, networks: &[IpNet]) -> Option<IpNet> {
        networks.iter().find(|network| Self::of(network.addr()) == self).map(IpNet::trunc)
    }
}

/// The name in nftables, and the prefix of the programs of iptables.
impl fmt::Display for Family {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Self::V4 { "ip" } else { "ip6" })
    }
}
