//! Prepares the network of the machine: a link with an address that is the same on every node, and routes to the Services.

use crate::command::{Error, run};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// A bridge without ports. A dummy link would do, but not every kernel has them.
pub(crate) const LINK: &str = "raftsman-node";
/// See [`local_address`]. `node_cri::supervise` repeats both addresses in the CNI configuration.
pub(crate) const LOCAL_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 53, 53);
pub(crate) const LOCAL_V6: Ipv6Addr = Ipv6Addr::new(0xfd72, 0x6166, 0x7473, 0, 0, 0, 0, 0x53);
/// The metric of the routes to Services. It leaves precedence to an administrator's route for the same network.
const METRIC: &str = "5353";
/// Contains a lock file for each network namespace. The files are never removed: two processes could then lock different ones.
const RUN_FOLDER: &str = "/run/raftsman";
/// Other users must be able to pass through the folder, because it also has the state of the agent's containerd.
const RUN_FOLDER_MODE: u32 = 0o711;
/// A user who could open a lock file could lock it, and the node would then enforce no NetworkPolicies.
const LOCK_MODE: u32 = 0o600;
/// The switches of br_netfilter. In a container they can be read-only.
const BRIDGE_FILTERS: [&str; 2] =
    ["/proc/sys/net/bridge/bridge-nf-call-iptables", "/proc/sys/net/bridge/bridge-nf-call-ip6tables"];
const FORWARDING_V4: &str = "/proc/sys/net/ipv4/ip_forward";
/// Applies to IPv6, too.
const LOCAL_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const LOCAL_PORTS_DEFAULT: RangeInclusive<u16> = 32768..=60999;

/// The right to change the rules of this network namespace. It ends when it is dropped, or with the process.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

/// Prevents that two clusters on one machine overwrite each other's rules.
///
/// # Errors
/// [`io::ErrorKind::WouldBlock`] if another process has the lock; another kind if its file cannot be opened.
pub fn lock() -> io::Result<Lock> {
    let file = open_lock_file().map_err(lock_file_error)?;
    match file.try_lock() {
        Ok(()) => Ok(Lock { _file: file }),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::new(io::ErrorKind::WouldBlock, "another node runs in this network namespace"))
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Checks that [`lock`] can open its file. It takes no lock, which a starting node would mistake for that of another node.
///
/// # Errors
/// The file cannot be opened.
pub fn check_lock() -> io::Result<()> {
    open_lock_file().map(drop).map_err(lock_file_error)
}

/// The source ports of this machine's outgoing connections.
pub(crate) fn local_ports() -> RangeInclusive<u16> {
    let text = fs::read_to_string(LOCAL_PORTS).unwrap_or_default();
    let mut ends = text.split_whitespace().flat_map(str::parse);
    ends.next().zip(ends.next()).map_or(LOCAL_PORTS_DEFAULT, |(first, last)| first..=last)
}

fn lock_file_error(error: io::Error) -> io::Error {
    io::Error::other(format!("failed to open a lock file in {RUN_FOLDER}: {error}"))
}

fn open_lock_file() -> io::Result<File> {
    let namespace = fs::metadata("/proc/thread-self/ns/net")?.ino();
    DirBuilder::new().recursive(true).mode(RUN_FOLDER_MODE).create(RUN_FOLDER)?;
    let path = format!("{RUN_FOLDER}/network-{namespace}.lock");
    File::options().append(true).create(true).mode(LOCK_MODE).open(path)
}

/// The address at which pods reach their own node, in the family of `like`.
pub fn local_address(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { LOCAL_V4.into() } else { LOCAL_V6.into() }
}

/// The source address of the machine's default route for one family.
pub fn primary_address(is_ipv6: bool) -> Option<IpAddr> {
    // Selects a route to an address for documentation, and sends nothing.
    let target = if is_ipv6 { ([0x3fff_u16, 0, 0, 0, 0, 0, 0, 1], 9).into() } else { ([203_u8, 0, 113, 1], 9).into() };
    let socket = UdpSocket::bind(node_sockets::any_address_for(target)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Creates the link, and passes the packets between the pods of a bridge through netfilter. The replies of an endpoint would
/// otherwise not be translated back.
///
/// # Errors
/// The link cannot be created.
pub async fn prepare() -> Result<(), Error> {
    if !has_link().await {
        run(&format!("ip link add {LINK} type bridge"), "").await?;
    }
    run(&format!("ip link set {LINK} arp off up"), "").await?;
    run(&format!("ip address replace {LOCAL_V4}/32 dev {LINK} scope link"), "").await?;
    // As a deprecated address it does not become the source of other connections.
    if let Err(error) = run(&format!("ip address replace {LOCAL_V6}/128 dev {LINK} nodad preferred_lft 0"), "").await {
        tracing::debug!(%error, "this machine has no IPv6");
    }
    if let Err(error) = filter_bridges().await {
        tracing::error!(%error, "failed to enable br_netfilter: Services fail between pods of this node");
    }
    Ok(())
}

/// Passes the packets between the ports of a bridge through netfilter.
///
/// # Errors
/// The kernel has no br_netfilter, or it is off and cannot be turned on.
pub async fn filter_bridges() -> Result<(), Error> {
    for path in BRIDGE_FILTERS {
        if !Path::new(path).exists() {
            // A failure shows in the next step.
            let _ = run("modprobe br_netfilter", "").await;
        }
        if !is_on(path) {
            fs::write(path, "1").map_err(|error| Error::Write { path: path.to_owned(), error })?;
        }
    }
    Ok(())
}

/// A dry run of [`filter_bridges`]. Even loading the module would change the filtering of the machine's other bridges.
///
/// # Errors
/// As for [`filter_bridges`].
pub async fn check_bridge_filter() -> Result<(), Error> {
    for path in BRIDGE_FILTERS {
        if !Path::new(path).exists() {
            run("modprobe --dry-run --first-time br_netfilter", "").await?;
        } else if !is_on(path) {
            File::options().write(true).open(path).map_err(|error| Error::Write { path: path.to_owned(), error })?;
        }
    }
    Ok(())
}

/// Turns on the sysctls of the built-in network that are off. The CNI plugin turns on forwarding only when it adds a pod, but node
/// ports need it without pods, too. IPv6 forwarding is left to the plugin, because it can remove the machine's default route.
pub(crate) fn enable_sysctls() {
    for path in BRIDGE_FILTERS.into_iter().chain([FORWARDING_V4]).filter(|path| !is_on(path)) {
        match fs::write(path, "1") {
            Ok(()) => tracing::info!(path, "turned on a sysctl for the network of pods"),
            // `prepare` and the CNI plugin report this, too.
            Err(error) => tracing::debug!(path, %error, "failed to turn on a sysctl"),
        }
    }
}

fn is_on(path: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|value| value.trim() == "1")
}

/// Removes the link with its addresses and routes.
///
/// # Errors
/// The link exists and cannot be removed.
pub async fn remove_link() -> Result<(), Error> {
    if has_link().await {
        run(&format!("ip link delete {LINK}"), "").await?;
    }
    Ok(())
}

/// Routes a network of Services to the link. Programs of the machine need a route before their packets are translated, and
/// packets for unused addresses must not leave the machine. With `is_local` the addresses belong to this machine's sockets.
pub(crate) async fn add_route(network: IpNet, is_local: bool) -> Result<(), Error> {
    let source = local_address(network.addr());
    run(&format!("ip route replace {} src {source}", route(network, is_local)), "").await?;
    remove_route(network, !is_local).await;
    Ok(())
}

/// The networks that [`add_route`] has routed, also in an earlier run. Routes that have lost their source address are left out.
pub(crate) async fn routed_networks() -> Result<BTreeSet<IpNet>, Error> {
    let routes = run(&format!("ip route show table all dev {LINK}"), "").await?;
    Ok(routes.lines().filter_map(routed_network).collect())
}

/// Reads a line of `ip route show`. Returns `None` for a route that [`add_route`] cannot have made, which must not be removed.
fn routed_network(line: &str) -> Option<IpNet> {
    let words = || line.trim_start_matches("local ").split_whitespace();
    let value = |key: &str| words().skip_while(|word| *word != key).nth(1);
    let destination = words().next()?;
    // `ip` prints no prefix length for a single address, and omits the table `main` and the protocol `boot`.
    let network = destination.parse::<IpNet>().or_else(|_| destination.parse::<IpAddr>().map(IpNet::from)).ok()?;
    let source = local_address(network.addr()).to_string();
    let is_own = ["src", "metric", "proto", "via"].map(value) == [Some(source.as_str()), Some(METRIC), None, None];
    (is_own && value("table").is_none_or(|table| table == "local")).then_some(network)
}

pub(crate) async fn remove_route(network: IpNet, is_local: bool) {
    // Fails if there is no such route.
    let _ = run(&format!("ip route delete {}", route(network, is_local)), "").await;
}

/// `boot` is the default protocol of a new route. Without it, a deletion would match the routes of all protocols.
fn route(network: IpNet, is_local: bool) -> String {
    format!("{} {} dev {LINK} proto boot metric {METRIC}", if is_local { "local" } else { "unicast" }, network.trunc())
}

async fn has_link() -> bool {
    run(&format!("ip link show {LINK}"), "").await.is_ok()
}
