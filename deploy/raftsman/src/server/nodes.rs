//! The nodes that live in this process: each an ordinary node to the API server, under `system:node:NAME`.

use super::stages::Stages;
use super::{clients, volumes};
use crate::check::Finding;
use crate::config::{Config, PodNetwork};
use crate::network::NodeNetwork;
use crate::pki::{Pair, Pki};
use anyhow::{Context, Result};
use api::auth::UserInfo;
use api::server::Handle;
use api_machinery::machines;
use clap::ValueEnum;
use kube::Client;
use node::pod_network::{MODE_LABEL, Peers};
use node::{Capacity, CertificateSource, Certificates, Engine, HollowOptions, Options, Real, ServerOptions, Tools};
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Age at which the certificate of a simulated node is replaced; it is valid for a year.
const HOLLOW_CERTIFICATE_AGE: Duration = Duration::from_secs(200 * 24 * 60 * 60);
/// The kubelet's default of `podLogsDir`, where log collectors read.
const POD_LOGS_DIR: &str = "/var/log/pods";

/// Logs the requirements of a node that this machine does not meet. If one is essential, the server runs without its node: the
/// other nodes still need it.
pub(super) async fn check(mut config: Config) -> Config {
    if !config.node.is_wanted {
        return config;
    }
    let mut findings = crate::check::node(&config).await;
    findings.extend(check_no_kubelet(&config));
    if let Err(error) = crate::check::require(findings) {
        tracing::warn!("cannot run containers: {error} (--no-node disables the node)");
        config.node.is_wanted = false;
    }
    config
}

/// Checks that the node's port is free before its first start. A kubelet may hold it, and the node would take over the kubelet's name and
/// pods when the kubelet restarts. Later starts retry until the port is free.
fn check_no_kubelet(config: &Config) -> Option<Finding> {
    // An invalid `--kubelet-config` is left to `start`, which ends the server. A finding would only disable the node.
    config.node.kubelet_config.as_deref().map(node::KubeletConfig::read).transpose().ok()?;
    (!root(config).exists()).then(|| crate::check::kubelet_port(config, Some(config.bind_address)))
}

/// Frees space for the writes of a start if pods have filled the disk. The data directory must be claimed.
pub(crate) fn release_disk_reserve(config: &Config) {
    node::disk_reserve::release_if_full(&root(config));
}

fn root(config: &Config) -> PathBuf {
    config.data_dir.join("node")
}

/// Starts the simulated nodes, and this machine's node if it is wanted and the machine can run containers.
pub(super) async fn start(config: &Config, pki: &Pki, api: &Handle, stages: &Stages) -> Result<()> {
    let Stages { clients: supervisor, heartbeats, .. } = stages;
    let client = |name: &str| client(api, name);
    let server = |name: &str, address| match pki.signer("ca") {
        Ok(_) => Some(hollow_server(pki, name, address)),
        Err(error) => {
            tracing::warn!(node = name, error = format!("{error:#}"), "failed to serve the logs of a simulated node");
            None
        }
    };
    let hollow = if config.name == crate::config::NAME {
        HollowOptions::default()
    } else {
        HollowOptions::of_server(&config.name)
    };
    node::start_hollow(client, server, config.node.hollow_nodes, &hollow, supervisor, heartbeats).await?;
    let engine =
        match config.node.is_wanted.then(|| engine(config, Peers::All(machine(api, &config.node.name)))).transpose() {
            Ok(engine) => engine,
            Err(missing) => {
                tracing::warn!("cannot run containers: {missing} (--no-node disables the node)");
                None
            }
        };
    let Some(engine) = engine else { return volumes::start(config, api, false, &hollow, supervisor) };
    let mut config = config.clone();
    crate::network::add_second_family(&mut config).await?;
    let config = &config;
    let client = client(&config.node.name);
    let network =
        match crate::network::start(machine(api, &config.node.name), client.clone(), config, &[], supervisor).await {
            Ok(network) => network,
            Err(error) => {
                tracing::error!(error = crate::message(&error), "this server runs without its node");
                return volumes::start(config, api, false, &hollow, supervisor);
            }
        };
    volumes::start(config, api, true, &hollow, supervisor)?;
    super::network::start_ingress(config, api, &network, stages);
    let mut options =
        options(config, own_server(config, pki), network).context("cannot configure the node of this machine")?;
    options.use_kubelet_address(Some(config.bind_address));
    node::start_real(client, options, engine, supervisor).await;
    Ok(())
}

/// Each simulated node has its own certificate, and any free port, so that servers on one machine do not conflict.
fn hollow_server(pki: &Pki, name: &str, address: IpAddr) -> ServerOptions {
    let (pki, name) = (pki.clone(), name.to_owned());
    let issued = Mutex::new(None::<(Pair, Pair, Instant)>);
    let read = move || {
        // Its key changes before its certificates when the CA is replaced.
        let ca = pki.pair("ca")?;
        let mut issued = issued.lock();
        let is_valid = |(by, _, at): &(Pair, Pair, Instant)| *by == ca && at.elapsed() < HOLLOW_CERTIFICATE_AGE;
        let valid = match issued.take().filter(is_valid) {
            Some(valid) => valid,
            None => (ca.clone(), pki.node_serving(&name, address)?, Instant::now()),
        };
        Ok(certificates(Ok(issued.insert(valid).1.clone()), ca.certificate))
    };
    server(SocketAddr::new(address, 0), read)
}

pub(crate) fn server(
    listen: SocketAddr,
    read: impl Fn() -> Result<Certificates> + Send + Sync + 'static,
) -> ServerOptions {
    let certificates = CertificateSource::new(move || read().map_err(|error| format!("{error:#}")));
    ServerOptions { listen, certificates }
}

/// An unreadable serving certificate is left empty. The node then keeps its old one, and still gets the present client CA.
pub(crate) fn certificates(serving: Result<Pair>, client_ca: String) -> Certificates {
    let serving = serving.unwrap_or_else(|error| {
        tracing::warn!(error = crate::message(&error), "failed to read the serving certificate of the node");
        Pair { certificate: String::new(), key: String::new() }
    });
    Certificates {
        certificate_pem: serving.certificate.into_bytes(),
        key_pem: serving.key.into_bytes(),
        client_ca_pem: client_ca.into_bytes(),
    }
}

fn client(api: &Handle, name: &str) -> Client {
    clients::client(api, UserInfo::new(format!("system:node:{name}"), ["system:nodes"]), "kubelet")
}

fn machine(api: &Handle, name: &str) -> Client {
    clients::client(api, UserInfo::new(format!("{}{name}", machines::USER_PREFIX), [machines::GROUP]), "raftsman")
}

pub(crate) fn engine(config: &Config, peers: Peers) -> Result<Engine, node::Missing> {
    Ok(match &config.node.runtime_socket {
        Some(socket) => Engine::Socket(socket.clone()),
        None => Engine::Own {
            directory: config.data_dir.join(crate::data_dir::CONTAINERD_FOLDER),
            tools: Tools::find()?,
            network: (config.node.pod_network != PodNetwork::Cni).then_some(peers),
            mirrors: config.node.mirrors.clone(),
            images: config.data_dir.join("images"),
        },
    })
}

/// The API server and the node agent share one certificate, which has the names of both.
fn own_server(config: &Config, pki: &Pki) -> ServerOptions {
    let (pki, name) = (pki.clone(), format!("{}.apiserver", config.name));
    let read = move || Ok(certificates(pki.pair(&name), pki.ca_certificate()?));
    server(SocketAddr::new(config.bind_address, config.node.port), read)
}

/// The settings of this machine's node, in a server or an agent.
pub(crate) fn options(config: &Config, server: ServerOptions, network: NodeNetwork) -> Result<Options> {
    let mode = config.node.pod_network.to_possible_value().map(|mode| mode.get_name().to_owned());
    let kubelet = config.node.kubelet_config.as_deref().map(node::KubeletConfig::read).transpose()?;
    let mut kubelet = kubelet.unwrap_or_default();
    kubelet.pod_logs_dir = kubelet.pod_logs_dir.or_else(|| default_pod_logs_dir(&config.data_dir));
    let providers = match &config.node.credential_providers {
        Some((file, programs)) => node::CredentialProviders::read(file, programs)?,
        None => node::CredentialProviders::default(),
    };
    let (cluster_dns, cluster_domain) = dns_of_pods(network.cluster_dns, !config.cluster_dns.is_empty(), &kubelet);
    if cluster_dns.is_empty() {
        tracing::warn!("pods cannot resolve the names of Services: set --cluster-dns");
    }
    Ok(Options {
        node_name: config.node.name.clone(),
        node_ip: config.advertise_address,
        second_ip: config.node.second_ip,
        server_port: 0,
        labels: [(MODE_LABEL.to_owned(), mode.unwrap_or_default())].into(),
        capacity: Capacity::read(&config.data_dir)?,
        server: Some(server),
        real: Some(Real {
            root: root(config),
            kubelet: kubelet.into(),
            memory: node::MachineMemory::read().into(),
            credential_providers: providers.into(),
            cluster_domain,
            cluster_dns,
            firewall: network.firewall,
            sandboxes: network.sandboxes,
            enforcement: network.enforcement,
            may_mount: true,
            has_app_armor: std::fs::read("/sys/module/apparmor/parameters/enabled")
                .is_ok_and(|value| value.starts_with(b"Y")),
        }),
    })
}

/// The name servers of pods and their domain. `servers` are those of `--cluster-dns` if `is_from_flag`, or else the built-in one, if
/// it runs. That one serves only the default domain.
fn dns_of_pods(servers: Vec<IpAddr>, is_from_flag: bool, kubelet: &node::KubeletConfig) -> (Vec<IpAddr>, String) {
    let domain = kubelet.cluster_domain.as_deref().filter(|_| is_from_flag || servers.is_empty());
    let servers = if servers.is_empty() { kubelet.cluster_dns.clone() } else { servers };
    (servers, domain.unwrap_or("cluster.local").to_owned())
}

/// A node in the data directory of a packaged service is the node of its machine. Others, such as those of tests, write only to their
/// data directory.
fn default_pod_logs_dir(data_dir: &Path) -> Option<PathBuf> {
    [crate::config::DATA_DIR, crate::agent::DATA_DIR].map(Path::new).contains(&data_dir).then(|| POD_LOGS_DIR.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dns_settings_of_the_kubelet_apply_unless_the_built_in_server_runs() {
        let [own, of_file] = ["192.0.2.1", "192.0.2.2"].map(|ip| vec![ip.parse::<IpAddr>().unwrap()]);
        let mut kubelet = node::KubeletConfig::default();
        assert_eq!(dns_of_pods(Vec::new(), false, &kubelet), (Vec::new(), "cluster.local".to_owned()));
        (kubelet.cluster_dns, kubelet.cluster_domain) = (of_file.clone(), Some("example.test".to_owned()));
        assert_eq!(dns_of_pods(Vec::new(), false, &kubelet), (of_file, "example.test".to_owned()));
        assert_eq!(dns_of_pods(own.clone(), true, &kubelet), (own.clone(), "example.test".to_owned()));
        assert_eq!(dns_of_pods(own.clone(), false, &kubelet), (own, "cluster.local".to_owned()));
    }

    #[test]
    fn only_nodes_in_a_standard_data_directory_log_to_the_folder_of_the_machine() {
        let check = |data_dir: &str| default_pod_logs_dir(Path::new(data_dir));
        assert_eq!(
            ["/var/lib/raftsman", "/var/lib/raftsman-agent/"].map(check),
            [POD_LOGS_DIR; 2].map(|it| Some(it.into()))
        );
        assert_eq!(["/var/lib/raftsman/second", "/var/lib/raftsman-2", "data"].map(check), [None, None, None]);
    }

    #[test]
    fn the_first_start_of_a_node_needs_the_port_of_the_kubelet() {
        let folder = tempfile::tempdir().unwrap();
        let kubelet = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = crate::server::tests::config(folder.path());
        config.node.port = kubelet.local_addr().unwrap().port();
        let passes = |config: &Config| crate::check::require(Vec::from_iter(check_no_kubelet(config))).is_ok();
        assert!(!passes(&config));
        let mut invalid = config.clone();
        invalid.node.kubelet_config = Some(folder.path().join("missing"));
        assert!(passes(&invalid), "the server would run without its node");
        std::fs::create_dir(root(&config)).unwrap();
        assert!(passes(&config));
    }
}
