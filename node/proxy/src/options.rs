//! Settings of the service proxy.

use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// A port on which nothing listens, and which no external address gets. A refused connection to it shows that a machine has the address.
pub const CLOSED_PORT: u16 = 1;

#[derive(Clone, Debug, Default)]
pub struct Options {
    pub mode: Mode,
    pub node_name: String,
    /// The addresses of this machine that have the node ports.
    pub node_addresses: Vec<IpAddr>,
    /// The networks of this node's pods, as long as its Node object has none.
    pub pod_cidrs: Vec<IpNet>,
    /// True if another program assigns the addresses of pods, possibly outside the networks of the Node object.
    pub has_foreign_cni: bool,
    /// Ports that the cluster and its machines need, and that `externalIPs` cannot take over.
    pub reserved_ports: Vec<u16>,
    /// The UDP port of VXLAN. Endpoints with it are ignored; otherwise a pod could send VXLAN packets with the address of its node.
    pub tunnel_port: Option<u16>,
    /// The addresses at which an agent reaches the API. `externalIPs` cannot take them over either.
    pub api_servers: Vec<SocketAddr>,
    /// An API server on this machine that is no endpoint of the Service `kubernetes`, because it listens on a loopback address
    /// or advertises none.
    pub local_api: Option<SocketAddr>,
}

/// The mechanism that forwards packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The first of `Nftables`, `Iptables` and `Userspace` that works on this machine.
    #[default]
    Auto,
    Nftables,
    Iptables,
    /// Virtual servers of IPVS, together with rules of nftables.
    Ipvs,
    /// Sockets of this process. Endpoints see the address of the node instead of the client's, and SCTP is not supported.
    Userspace,
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "auto" => Ok(Self::Auto),
            "nftables" => Ok(Self::Nftables),
            "iptables" => Ok(Self::Iptables),
            "ipvs" => Ok(Self::Ipvs),
            "userspace" => Ok(Self::Userspace),
            other => Err(format!("{other:?} is not one of auto, nftables, iptables, ipvs and userspace")),
        }
    }
}
