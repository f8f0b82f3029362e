//! `raftsman agent`: runs this machine as a node of a cluster whose servers are elsewhere.
//!
//! ```text
//! DATA_DIR/agent/ca.crt        the cluster CA; two certificates while it is replaced
//! DATA_DIR/agent/node.pem      client certificate and key of system:node:NAME
//! DATA_DIR/agent/machine.pem   the same for raftsman:machine:NAME, which keeps routes and local volumes
//! DATA_DIR/agent/serving.pem   the same for the node's server
//! DATA_DIR/agent/*.key         keys whose certificates are requested
//! DATA_DIR/agent/servers       addresses of the API servers, one per line
//! DATA_DIR/agent/kubelet.yaml  the KubeletConfiguration of a kubeadm cluster
//! ```

mod certificates;
mod join;
mod kubeadm;
mod link;
mod request;
mod servers;
mod settings;
mod tunnel;

pub(crate) use settings::{Arguments, DATA_DIR};

use crate::config::{Config, Settings};
use crate::server::{DEFAULT_LOG_FILTER, nodes, systemd};
use crate::{backup, check, files, open_files, runtimes};
use anyhow::{Context, Result, bail, ensure};
use api::registry::alloc::Networks;
use api_machinery::machines::AGENT_LABEL;
use certificates::Certificates;
use daemon::{OnError, Supervisor, TaskKind, logs, signals};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::{Api, Client};
use link::Link;
use node::pod_network::Peers;
use request::Identity;
use settings::Cluster;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

/// Folder of the agent in the data directory. A running agent has locked it.
pub(crate) const FOLDER: &str = "agent";
/// Time for all tasks to end, and then for their blocking work.
const STOP_MAX: Duration = Duration::from_secs(15);
/// Time limit of the agent's own requests.
const REQUEST_MAX: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let (cluster, settings) = arguments.read()?;
    let config = settings.clone().resolve()?;
    logs::init(config.log_format, DEFAULT_LOG_FILTER);
    open_files::raise_limit();
    let data_dir = &config.data_dir;
    ensure!(!data_dir.join("pki").exists(), "{} belongs to a server: choose another --data-dir", data_dir.display());
    files::claim_data_dir(data_dir)?;
    files::create_private_folder(&data_dir.join(FOLDER))?;
    let _lock = files::lock(&data_dir.join(FOLDER), || format!("an agent is running on {}", data_dir.display()))?;
    nodes::release_disk_reserve(&config);
    files::write_private(&data_dir.join(backup::SETTINGS_FILE), config.settings_toml.as_bytes())?;
    let work = async {
        let supervisor = Supervisor::new();
        let outcome = tokio::select! {
            signal = signals::shut_down_on_signal(&supervisor) => signal.context("cannot handle signals"),
            Err(error) = start(&cluster, &settings, config.clone(), &supervisor) => Err(error),
        };
        supervisor.shut_down();
        let late = supervisor.wait(STOP_MAX).await;
        if !late.is_empty() {
            tracing::warn!(?late, "tasks did not end in time");
        }
        match supervisor.failure() {
            Some(failure) => bail!(failure),
            None => outcome,
        }
    };
    runtimes::run_and_stop(work, STOP_MAX)
}

async fn start(cluster: &Cluster, given: &Settings, mut config: Config, supervisor: &Supervisor) -> Result<()> {
    // Before the name of the node is reserved.
    check::require(check::node(&config).await)?;
    let folder = config.data_dir.join(FOLDER);
    let link = Link::new(join::first_contact(cluster, &folder).await?);
    let given_server = link.server();
    let known_servers = servers::follow(&link, &folder, supervisor);
    config.advertise_address = match given.advertise_address.or(given.bind_address).filter(|ip| !ip.is_unspecified()) {
        Some(address) => address,
        None => retry("find the address of this machine", async || join::own_address(&link.server()).await).await,
    };
    config.bind_address = given.bind_address.unwrap_or(config.advertise_address);
    let listen = SocketAddr::new(config.bind_address, config.node.port);
    check::require(vec![check::kubelet_port(&config, given.bind_address)])?;

    let is_raftsman = matches!(cluster, Cluster::Raftsman { .. });
    let certificates = Certificates::open(&config, link.clone(), is_raftsman)?;
    certificates.obtain().await?;
    certificates.keep(supervisor);
    let client = link.client(Identity::Node);
    if matches!(cluster, Cluster::Kubeadm { .. }) && config.node.kubelet_config.is_none() {
        config.node.kubelet_config = kubeadm::kubelet_config(client.clone(), &folder).await?;
    }
    let peers = if is_raftsman {
        let machine = link.client(Identity::Machine);
        config.service_cidr = retry("read the network of Services", async || service_network(&machine).await).await;
        crate::network::add_second_family(&mut config).await?;
        let volumes = [(config.node.name.clone(), Some(config.data_dir.join("node/storage")))];
        node::provisioner::start(machine.clone(), volumes.into(), supervisor);
        Peers::All(machine)
    } else {
        Peers::None(client.clone())
    };
    let network = match &peers {
        Peers::All(machine) => {
            let addresses = servers::resolve_all(given_server.clone(), &known_servers).await;
            crate::network::start(machine.clone(), client.clone(), &config, &addresses, supervisor).await?
        }
        // Another cluster has its own service proxy and DNS.
        Peers::None(_) => crate::network::NodeNetwork {
            cluster_dns: config.cluster_dns.clone(),
            firewall: None,
            sandboxes: tokio::sync::watch::Sender::default(),
            enforcement: tokio::sync::watch::Sender::default(),
        },
    };
    let mut options = nodes::options(&config, nodes::server(listen, move || Ok(certificates.serving())), network)?;
    options.labels.insert(AGENT_LABEL.to_owned(), "true".to_owned());
    // Raftsman and kubeadm have one CA for servers and clients. The file in kubeadm's settings exists only after `kubeadm join`.
    if matches!(cluster, Cluster::Other { .. }) {
        options.use_client_ca_file();
    }
    if !is_raftsman {
        options.review_kubelet_clients();
    }
    options.use_kubelet_address(given.bind_address);
    if is_raftsman && let Some(server) = &options.server {
        spawn(supervisor, "tunnels", tunnel::run(link, given_server, known_servers.clone(), server.listen));
    }
    node::start_real(client, options, nodes::engine(&config, peers)?, supervisor).await;
    tracing::info!(node = config.node.name, address = %config.advertise_address, "ready");
    systemd::report_ready();
    Ok(())
}

async fn service_network(client: &Client) -> Result<Networks> {
    let found = Api::<ServiceCIDR>::all(client.clone()).get("kubernetes").await?;
    Ok(found.spec.and_then(|spec| spec.cidrs).context("the ServiceCIDR is empty")?.join(",").parse()?)
}

/// Repeats an attempt until it succeeds. An agent may start long before its servers.
async fn retry<T>(action: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
    loop {
        match in_time(attempt()).await {
            Ok(value) => return value,
            Err(error) => tracing::warn!(error = crate::message(&error), "failed to {action}; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(REQUEST_MAX, request).await.context("no response in time")?
}

/// Runs a task until the shutdown. The agent ends if it panics.
fn spawn(supervisor: &Supervisor, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let token = supervisor.token().clone();
    supervisor.spawn(TaskKind { name, on_error: OnError::ShutDown }, async move {
        token.run_until_cancelled(task).await;
        Ok::<(), Infallible>(())
    });
}
