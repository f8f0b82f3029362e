//! Starts and removes the network services of a real node. They read from the API server with the identity of the machine.

use crate::config::{Component, Config, KUBELET_PORT, PodNetwork};
use anyhow::{Context, Result, ensure};
use api_client::isolation::{Enforcement, SandboxAddresses};
use api_client::{Informer, InformerFactory, Key, Recorder, isolation};
use daemon::Supervisor;
use k8s_openapi::api::core::v1::Pod;
use kube::api::WatchParams;
use kube::{Api, Client};
use node_proxy::firewall::{self, PodRead};
use node_proxy::host;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;

const CLUSTER_DOMAIN: &str = "cluster.local";
const DNS_PORT: u16 = 53;
const SSH_PORT: u16 = 22;
const DHCP_CLIENT_PORT: u16 = 68;
const LOCK_RETRIES_MAX: usize = 50;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(100);
const NO_FIREWALL: &str = "failed to enforce NetworkPolicies (--disable network-policy runs pods without them)";
const NO_BRIDGE_FILTER: &str = "failed to enable br_netfilter";

/// Values that the network services provide to the node agent.
pub(crate) struct NodeNetwork {
    /// The name servers for pods.
    pub(crate) cluster_dns: Vec<IpAddr>,
    /// See [`node::Real::firewall`].
    pub(crate) firewall: Option<watch::Receiver<bool>>,
    pub(crate) sandboxes: watch::Sender<SandboxAddresses>,
    pub(crate) enforcement: watch::Sender<Enforcement>,
}

/// Starts the services that are not disabled. Errors of the service proxy and DNS are only logged, since many pods work without
/// them. `servers` are the addresses of the API that an agent knows. `node_client` has the identity of the node, because that of the
/// machine may not read pods.
///
/// # Errors
/// NetworkPolicies are enabled, but the machine lacks a requirement for them. The node must not start then.
pub(crate) async fn start(
    client: Client,
    node_client: Client,
    config: &Config,
    servers: &[SocketAddr],
    supervisor: &Supervisor,
) -> Result<NodeNetwork> {
    let has_policies = !config.disabled.contains(&Component::NetworkPolicy);
    let mut firewall = None;
    let sandboxes = watch::Sender::new(SandboxAddresses::default());
    let enforcement = watch::Sender::new(Enforcement::default());
    let started = match retry_lock(host::lock).await {
        Ok(lock) => {
            if has_policies {
                let started = start_firewall(
                    client.clone(),
                    node_client,
                    config,
                    sandboxes.subscribe(),
                    enforcement.clone(),
                    supervisor,
                )
                .await;
                firewall = Some(started.context(NO_FIREWALL)?);
            } else {
                firewall::remove().await;
            }
            node_sockets::spawn(supervisor, "network lock", async move {
                let _lock = lock;
                std::future::pending::<()>().await;
            });
            start_proxy_and_dns(client, config, servers, supervisor).await
        }
        Err(error) if has_policies && error.kind() != ErrorKind::WouldBlock => return Err(error).context(NO_FIREWALL),
        Err(error) => Err(error).context("failed to lock the network rules"),
    };
    let built_in = started.unwrap_or_else(|error| {
        tracing::error!(error = format!("{error:#}"), "failed to start the network services of this node");
        None
    });
    let cluster_dns = if config.cluster_dns.is_empty() { Vec::from_iter(built_in) } else { config.cluster_dns.clone() };
    Ok(NodeNetwork { cluster_dns, firewall, sandboxes, enforcement })
}

/// Checks the machine's requirements for NetworkPolicies, without changing its network.
pub(crate) async fn check_firewall(config: &Config) -> Result<()> {
    host::check_lock().context(NO_FIREWALL)?;
    if !has_foreign_cni(config) {
        host::check_bridge_filter().await.context(NO_BRIDGE_FILTER).context(NO_FIREWALL)?;
    }
    firewall::check().await.context(NO_FIREWALL)
}

/// Finds the second address of the node if Services have both IP families. A node without one has no node ports in that family.
///
/// # Errors
/// The machine has no IPv6.
pub(crate) async fn add_second_family(config: &mut Config) -> Result<()> {
    if !config.service_cidr.is_dual_stack() {
        return Ok(());
    }
    ensure!(
        std::fs::read_to_string("/proc/sys/net/ipv6/conf/default/disable_ipv6").is_ok_and(|text| text.trim() == "0"),
        "Services have both IP families, but IPv6 is disabled on this machine (net.ipv6.conf.default.disable_ipv6)"
    );
    config.node.second_ip = match (config.node.second_ip, config.advertise_address) {
        (Some(given), _) => Some(given),
        (None, IpAddr::V4(own)) if own.is_loopback() => Some(Ipv6Addr::LOCALHOST.into()),
        (None, IpAddr::V6(own)) if own.is_loopback() => Some(Ipv4Addr::LOCALHOST.into()),
        (None, own) => outside_address(own.is_ipv4()).await,
    };
    if config.node.second_ip.is_none() {
        tracing::warn!("this node has no address of the second IP family for node ports; --node-ip sets one");
    }
    Ok(())
}

/// Removes the rules, addresses and routes of a stopped node, unless another node of this machine uses them.
/// Only a node with its own containerd can have the built-in pod network.
pub(crate) async fn remove(has_own_containerd: bool) -> Result<()> {
    // Other errors, such as a read-only `/run`, do not mean that another node runs.
    let lock = host::lock();
    if lock.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        return Ok(());
    }
    if has_own_containerd {
        node::pod_network::remove().await;
    }
    node_proxy::remove_rules().await;
    firewall::remove().await;
    Ok(host::remove_link().await?)
}

/// The ports of nodes that no Service may take over.
pub(crate) fn reserved_ports(config: &Config) -> Vec<u16> {
    let fixed = [SSH_PORT, DHCP_CLIENT_PORT, node::pod_network::VXLAN_PORT, KUBELET_PORT];
    let own = [config.secure_port, config.peer_port, config.join_port, config.node.port];
    let etcd_urls = config.etcd.iter().flat_map(|etcd| &etcd.urls);
    let peer_urls = config.initial_cluster.iter().map(|(_, url)| url).chain(&config.listen_peer_urls);
    let of_urls = etcd_urls.chain(peer_urls).filter_map(|url| url.parse::<http::Uri>().ok()?.port_u16());
    std::collections::BTreeSet::from_iter(own.into_iter().chain(fixed).chain(of_urls)).into_iter().collect()
}

/// Waits for a process that holds the lock briefly, such as `deploy/down` or a node that is ending. Without a limit, this node would
/// take the lock during a restart of its owner, and replace the rules that isolate the owner's pods.
async fn retry_lock<T>(mut lock: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..LOCK_RETRIES_MAX {
        match lock() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            outcome => return outcome,
        }
        tokio::time::sleep(LOCK_RETRY_DELAY).await;
    }
    lock()
}

async fn start_firewall(
    client: Client,
    node_client: Client,
    config: &Config,
    sandboxes: watch::Receiver<SandboxAddresses>,
    enforcement: watch::Sender<Enforcement>,
    supervisor: &Supervisor,
) -> Result<watch::Receiver<bool>> {
    if !has_foreign_cni(config) {
        host::filter_bridges().await.context(NO_BRIDGE_FILTER)?;
    }
    let recorder = Recorder::start(client.clone(), "raftsman-firewall", supervisor).on_host(&config.node.name);
    let api = Api::namespaced(client, isolation::NAMESPACE);
    let resolved = Informer::start(api, WatchParams::default().labels(isolation::LABEL), supervisor);
    let read_pod = move |key| read_pod(node_client.clone(), key);
    let node = config.node.name.clone();
    Ok(firewall::start(&resolved, node, sandboxes, enforcement, read_pod, recorder, supervisor).await)
}

async fn read_pod(client: Client, key: Key) -> PodRead {
    match Api::<Pod>::namespaced(client, &key.namespace).get_metadata(&key.name).await {
        Ok(found) => PodRead::Found(Box::new(Pod { metadata: found.metadata, ..Pod::default() })),
        // The Node authorizer returns 403 for a pod that is not on this node, but only after its cache has caught up.
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => PodRead::Absent,
        Err(error) => {
            tracing::warn!(%key, %error, "failed to read an isolated pod; retrying");
            PodRead::Failed
        }
    }
}

fn has_foreign_cni(config: &Config) -> bool {
    config.node.pod_network == PodNetwork::Cni || config.node.runtime_socket.is_some()
}

async fn start_proxy_and_dns(
    client: Client,
    config: &Config,
    servers: &[SocketAddr],
    supervisor: &Supervisor,
) -> Result<Option<IpAddr>> {
    let is_enabled = |component| !config.disabled.contains(&component);
    if !is_enabled(Component::Proxy) {
        node_proxy::remove_rules().await;
        host::remove_link().await?;
    }
    host::prepare().await?;
    let factory = InformerFactory::new(client.clone());
    let named = |name: &str| WatchParams::default().fields(&format!("metadata.name={name}"));
    if is_enabled(Component::Proxy) {
        let informers = node_proxy::Informers {
            services: factory.informer(supervisor),
            slices: factory.informer(supervisor),
            service_cidrs: factory.informer(supervisor),
            nodes: Informer::start(Api::all(client.clone()), named(&config.node.name), supervisor),
        };
        node_proxy::start(informers, proxy_options(config, servers).await, supervisor);
    }
    if !is_enabled(Component::Dns) {
        return Ok(None);
    }
    let (namespace, name) = node_dns::SETTINGS;
    let informers = node_dns::Informers {
        services: factory.informer(supervisor),
        slices: factory.informer(supervisor),
        settings: Informer::start(Api::namespaced(client, namespace), named(name), supervisor),
    };
    let address = host::local_address(config.service_cidr.first_address());
    let listen = SocketAddr::new(address, DNS_PORT);
    let dns = node_dns::Options { listen, domain: CLUSTER_DOMAIN.to_owned(), resolv_conf: "/etc/resolv.conf".into() };
    node_dns::start(informers, dns, supervisor).await.with_context(|| format!("cannot serve DNS at {listen}"))?;
    Ok(Some(address))
}

/// The source of the default route. If its link has no such address, the kernel selects one that is useless for other machines.
async fn outside_address(is_ipv6: bool) -> Option<IpAddr> {
    let address = host::primary_address(is_ipv6)?;
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    let interfaces = node::pod_network::host::interfaces().await.ok()?;
    let own = interfaces.iter().filter(|interface| interface.name.starts_with("raftsman"));
    let is_own = own.flat_map(|interface| &interface.addresses).any(|network| network.addr() == address);
    (!is_own && !is_link_local && !address.is_loopback()).then_some(address)
}

async fn proxy_options(config: &Config, servers: &[SocketAddr]) -> node_proxy::Options {
    let ip = config.advertise_address;
    let is_hidden = ip.is_loopback() || ip.is_unspecified();
    let own = if ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
    // Node ports are meant for other machines, also if the API server is not.
    let primary_v4 = host::primary_address(false).filter(|_| is_hidden);
    let primary_v6 = if is_hidden && config.service_cidr.is_dual_stack() { outside_address(true).await } else { None };
    node_proxy::Options {
        mode: config.proxy_mode,
        node_name: config.node.name.clone(),
        node_addresses: [primary_v4, primary_v6, Some(own), config.node.second_ip].into_iter().flatten().collect(),
        pod_cidrs: config.node.pod_cidr.iter().flat_map(|ranges| ranges.iter()).collect(),
        has_foreign_cni: has_foreign_cni(config),
        reserved_ports: reserved_ports(config),
        tunnel_port: Some(node::pod_network::VXLAN_PORT),
        api_servers: servers.to_vec(),
        local_api: is_hidden.then(|| SocketAddr::new(config.bind_address, config.secure_port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_403_and_404_show_that_a_pod_is_absent() {
        let server = api_client::testing::Server::default();
        for (code, is_absent) in [(401, false), (403, true), (404, true), (429, false), (500, false)] {
            server.fail_requests(Some(code));
            let read = tokio::time::timeout(Duration::from_secs(60), read_pod(server.client(), Key::new("n", "p")));
            assert_eq!(matches!(read.await.unwrap(), PodRead::Absent), is_absent, "{code}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_network_lock_is_retried_for_a_limited_time() {
        for (kind, failures, wanted) in [
            (ErrorKind::WouldBlock, LOCK_RETRIES_MAX, Ok(())),
            (ErrorKind::WouldBlock, LOCK_RETRIES_MAX + 1, Err(ErrorKind::WouldBlock)),
            (ErrorKind::Other, 1, Err(ErrorKind::Other)),
        ] {
            let mut errors = std::iter::repeat_n(kind, failures).map(io::Error::from);
            let outcome = retry_lock(|| errors.next().map_or(Ok(()), Err)).await;
            assert_eq!(outcome.map_err(|error| error.kind()), wanted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_firewall_that_cannot_list_its_policies_does_not_block_the_start() {
        let (server, supervisor) = (api_client::testing::Server::default(), Supervisor::new());
        server.fail_requests(Some(500));
        let api = Api::<k8s_openapi::api::core::v1::ConfigMap>::namespaced(server.client(), isolation::NAMESPACE);
        let resolved = Informer::start(api, WatchParams::default(), &supervisor);
        let (_sender, sandboxes) = watch::channel(SandboxAddresses::default());
        let (enforcement, recorder) = (watch::Sender::default(), Recorder::disconnected("test"));
        let starting = firewall::start(
            &resolved,
            "n".to_owned(),
            sandboxes,
            enforcement,
            |_| async { PodRead::Absent },
            recorder,
            &supervisor,
        );
        let started = tokio::time::timeout(Duration::from_secs(60), starting).await;
        // New pods wait, and the task of the firewall still runs.
        assert!(started.is_ok_and(|is_current| is_current.has_changed().is_ok() && !*is_current.borrow()));
    }
}
