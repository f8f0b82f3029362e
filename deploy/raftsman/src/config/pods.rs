//! Settings of the network of pods.

use super::Settings;
use anyhow::{Result, anyhow, ensure};
use controllers::node_ipam::Pool;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

const CLUSTER_CIDR: &str = "10.42.0.0/16";
/// Prefix lengths of the range of a node, as in kube-controller-manager.
const MASK_SIZE_IPV4: u8 = 24;
const MASK_SIZE_IPV6: u8 = 64;

/// The connection between the pods of this node and those of others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PodNetwork {
    /// Routes to nodes in the same network, VXLAN to others
    #[default]
    Auto,
    /// VXLAN to all nodes, for clouds that drop packets with the addresses of pods
    Vxlan,
    /// The CNI plugin that is installed in /opt/cni/bin and /etc/cni/net.d
    Cni,
}

pub(super) fn pools(settings: &Settings) -> Result<Vec<Pool>> {
    let default = [CLUSTER_CIDR.parse()?];
    let networks: &[IpNet] = if settings.cluster_cidr.is_empty() { &default } else { &settings.cluster_cidr };
    let ipv4 = networks.iter().filter(|network| network.addr().is_ipv4()).count();
    ensure!(ipv4 <= 1 && networks.len() - ipv4 <= 1, "--cluster-cidr: at most one network per address family");
    let pool = |network: &IpNet| match network {
        IpNet::V4(_) => Pool::new(*network, settings.node_cidr_mask_size.unwrap_or(MASK_SIZE_IPV4)),
        IpNet::V6(_) => Pool::new(*network, MASK_SIZE_IPV6),
    };
    networks.iter().map(pool).collect::<Result<_, _>>().map_err(|error| anyhow!("--cluster-cidr: {error}"))
}
