//! `raftsman server`: store, API server, controllers, scheduler and node agent in one process.
//!
//! They start in this order and stop in reverse. Controllers, scheduler and node agent are clients of the API server, each
//! with its own identity. Their requests bypass the network but pass the same filters.

pub(crate) mod authorities;
mod certificates;
pub(crate) mod clients;
mod control;
mod elections;
mod encryption;
pub(crate) mod etcd;
mod expiry;
pub(crate) mod lost_store;
mod network;
pub(crate) mod nodes;
#[cfg(test)]
mod path_of_a_write;
mod pod_range;
mod stages;
mod status;
pub(crate) mod systemd;
#[cfg(test)]
mod tests;
mod virtual_address;
mod volumes;

use crate::config::{Config, Settings};
use crate::join::server::Admission;
use crate::pki::Pki;
use crate::runtimes::{ClientThreads, Runtimes};
use crate::{backup, files, join, kubeconfig, member, open_files, reencrypt, restore};
use anyhow::{Result, ensure};
use api::server::Handle;
use authorities::Authorities;
use certificates::{Certificates, Running, kubelet_client};
use clap::Args;
use daemon::{logs, signals};
pub(crate) use encryption::{Keys, is_unreadable_secret};
pub(crate) use lost_store::has_store;
use lost_store::{check_lost_store, store_error};
use stages::Stages;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use store_client::Store;
use tokio::sync::watch;

/// Log filter if `RAFTSMAN_LOG` is not set. The consensus library logs every step at `info`.
pub(crate) const DEFAULT_LOG_FILTER: &str = "info,openraft=warn";

/// Flags of `raftsman server`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// A TOML file with the same names as the flags
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let (file, is_completed) = match &arguments.config {
        Some(path) => read_settings(path)?,
        None => Default::default(),
    };
    let settings = arguments.settings.clone().or(file);
    let needs_store =
        [&settings.join, &settings.initial_cluster, &settings.backup_interval].iter().any(|flag| flag.is_some());
    ensure!(settings.etcd_servers.is_none() || !needs_store, "--etcd-servers: members and backups are left to etcd");
    let (settings, has_joined) = join::client::join(settings, arguments.settings)?;
    let joined = settings.data_dir().join(join::client::JOINED_FILE);
    let config = settings.resolve().map_err(|error| match has_joined {
        true => anyhow::anyhow!("{error:#} (the flags of the join are saved in {})", joined.display()),
        false => error,
    })?;
    let config = Config { has_joined, ..config };
    logs::init(config.log_format, DEFAULT_LOG_FILTER);
    if is_completed | restore::finish(&config.data_dir)? {
        tracing::info!(data_dir = %config.data_dir.display(), "completed an interrupted restore");
    }
    open_files::raise_limit();
    let runtimes = Runtimes::for_server()?;
    let threads = ClientThreads::start()?;
    let config = runtimes.requests.block_on(nodes::check(config));
    let outcome = runtimes.requests.block_on(serve(config, Stages::new(runtimes.consensus.handle(), &threads)));
    crate::runtimes::stop(threads, runtimes, stages::STAGE_MAX);
    outcome
}

/// Reads the configuration file. An interrupted restore of the directory that it is in is completed first, since the file is moved
/// there, too. Returns true in that case.
fn read_settings(path: &Path) -> Result<(Settings, bool)> {
    let path = std::path::absolute(path)?;
    let is_completed = path.parent().map(restore::finish).transpose()?.unwrap_or(false);
    Ok((Settings::read(&path)?, is_completed))
}

async fn serve(config: Config, stages: Stages) -> Result<()> {
    api_storage::metrics::register(daemon::metrics::registry())?;
    if let Some(settings) = &config.etcd {
        return etcd::serve(&config, settings, &stages).await;
    }
    let etcd_folder = config.data_dir.join(etcd::FOLDER);
    ensure!(
        !etcd_folder.exists(),
        "the state of this server is in etcd: give --etcd-servers, or remove {} if it has never used etcd",
        etcd_folder.display()
    );
    crate::moved_store::exit_if_moved(&config.data_dir.join("store"))?;
    let ControlPlane { pki, certificates, authorities, member, api, backup_source } = tokio::select! {
        biased;
        started = start_control_plane(&config, &stages) => started?,
        // The API server would wait for the store forever.
        error = stages.store_failure() => return Err(error),
    };
    let root_ca = certificates.root_ca();
    certificates.keep(Running { api: api.clone(), members: Some(member.members()) }, Some(authorities), &stages.api);
    backup::regular::start(&config, backup_source, member.backups(), &stages.clients)?;
    run_clients(&config, &pki, root_ca, &api, &stages).await?;
    stages.shut_down(&api, &member).await
}

/// Starts controllers, scheduler and nodes, and waits for the shutdown.
async fn run_clients(
    config: &Config,
    pki: &Pki,
    root_ca: watch::Receiver<String>,
    api: &Handle,
    stages: &Stages,
) -> Result<()> {
    pod_range::assign(config, api, &stages.clients).await;
    stages.start_clients(control::start(config, pki, root_ca, api, stages)).await?;
    tokio::select! {
        biased;
        started = stages.start_clients(nodes::start(config, pki, api, stages)) => started?,
        // The firewall would wait for its policies forever.
        error = stages.store_failure() => return Err(error),
    }
    tracing::info!(kubeconfig = %kubeconfig::path(&config.data_dir).display(), "ready");
    systemd::report_ready();

    stages.until_stopped(signals::shut_down_on_signal(&stages.clients)).await
}

/// The parts that controllers, scheduler and nodes are clients of.
struct ControlPlane {
    pki: Pki,
    certificates: Certificates,
    authorities: Authorities,
    member: store::Member,
    api: Handle,
    backup_source: backup::attached::Source,
}

/// Creates keys, starts store and API server, and writes the administrator's kubeconfig.
async fn start_control_plane(config: &Config, stages: &Stages) -> Result<ControlPlane> {
    files::claim_data_dir(&config.data_dir)?;
    check_lost_store(config)?;
    nodes::release_disk_reserve(config);
    let pki = Pki::of_server(&config.data_dir)?;
    encryption::check_new_cluster(config, &pki)?;
    let certificates = Certificates::open(config, &pki)?;
    // Other warnings about certificates begin only when there is a quorum.
    if let Err(error) = pki.check_store_ca() {
        tracing::warn!("{error:#}");
    }
    for port in crate::network::reserved_ports(config).iter().filter(|port| config.node_ports.contains(port)) {
        tracing::warn!(
            port,
            "--service-node-port-range contains a port of the cluster; it is not assigned automatically, and is not served if a Service requests it"
        );
    }
    let member =
        store::start(store_config(config, &pki), &stages.store).await.map_err(|error| store_error(config, error))?;
    save_first_settings(config)?;
    let backup_source = backup::attached::Source::new(&config.data_dir);
    // Before the API server, which does not start without a quorum.
    backup::socket::serve(backup_source.clone(), member.backups(), &stages.store);
    let admission = Admission::new(config, &pki, member.members(), &stages.api);
    let authorities = Authorities {
        server: config.name.clone(),
        pki: pki.clone(),
        members: member.members(),
        store: member.client(),
    };
    let services = member::socket::Services { admission, authorities: authorities.clone() };
    member::socket::serve(&config.data_dir, member.members(), member.overview(), Some(services), &stages.store);
    let reported_api = status::serve(config, Some(member.overview()), &stages.api);
    let start = Box::pin(async {
        let keys = Keys::open(config, &pki, || member.members().peer_urls().len(), &*member.client()).await?;
        let fixed_keys = keys.fixed_content();
        let api = start_api(config, &pki, &certificates, keys, member.client(), stages).await?;
        if let Some(content) = fixed_keys {
            backup_source.set_fixed_keys(content);
        } else if let Some(file) = &config.encryption.file {
            backup_source.set_reloaded_key_file(file.clone());
        }
        anyhow::Ok(api)
    });
    let api = tokio::select! {
        started = start => started?,
        never = certificates::renew_during_start(&pki) => match never {},
    };
    // The first and only time.
    let _ = reported_api.set(api.clone());
    Ok(ControlPlane { pki, certificates, authorities, member, api, backup_source })
}

async fn start_api(
    config: &Config,
    pki: &Pki,
    certificates: &Certificates,
    keys: Keys,
    store: Arc<dyn Store>,
    stages: &Stages,
) -> Result<Handle> {
    let keys = Arc::new(keys);
    keys.keep(&stages.api);
    let api_config = api_config(config, pki, certificates.material(), store, keys.encryption())?;
    let api = api::server::start(api_config, &stages.api).await?;
    // Backups find the encryption keys through this file, so it changes when the API server begins to write with them.
    save_settings(config, keys.has_file())?;
    reencrypt::serve(&config.data_dir, keys, api.clone(), &stages.api);
    write_kubeconfig(config, pki, &api)?;
    Ok(api)
}

/// Writes `settings.toml` unless it exists. A restore recognizes the backup of a server by this file.
fn save_first_settings(config: &Config) -> Result<()> {
    if config.data_dir.join(backup::SETTINGS_FILE).exists() { Ok(()) } else { save_settings(config, false) }
}

fn save_settings(config: &Config, has_encryption_keys: bool) -> Result<()> {
    let note = if has_encryption_keys { backup::attached::ENCRYPTION_NOTE } else { "" };
    let named = config.encryption.file.as_ref().filter(|_| has_encryption_keys);
    let named = named.map(|file| format!("{}{file:?}\n", encryption::NAMED_FILE_NOTE)).unwrap_or_default();
    let text = format!("{note}{named}{}", config.settings_toml);
    let file = config.data_dir.join(backup::SETTINGS_FILE);
    keep_previous_settings(&file, &text)?;
    files::write_private(&file, text.as_bytes())
}

/// After an import or a restore, `file` has the only copy of the cluster's settings, and this start may lack them by mistake.
fn keep_previous_settings(file: &Path, new: &str) -> Result<()> {
    let values = |text: &str| text.parse::<toml::Table>().ok();
    let Some(old) = files::read(file).ok().filter(|old| values(old) != values(new)) else { return Ok(()) };
    let previous = file.with_added_extension("previous");
    tracing::info!(path = %previous.display(), "the settings have changed; saving a copy of the previous ones");
    files::write_private(&previous, old.as_bytes())
}

fn store_config(config: &Config, pki: &Pki) -> store::Config {
    store::Config {
        name: config.name.clone(),
        initial_cluster: config.initial_cluster.clone(),
        joins_existing_cluster: config.has_joined,
        listen_peer_urls: config.listen_peer_urls.clone(),
        // Without --listen-peer-urls there is nothing to check: the store then listens at the URLs that the others know.
        expected_peer_urls: if config.listen_peer_urls.is_empty() { Vec::new() } else { config.peer_urls() },
        // Others may join later.
        peer_tls: Some(pki.peer_tls(&config.name)),
        disk_limits: store::DiskLimits::SERVER,
        has_slow_writers: true,
        supported_version: config.max_cluster_version,
        ..store::Config::single(config.data_dir.join("store"))
    }
}

fn api_config(
    config: &Config,
    pki: &Pki,
    tls: api::http::TlsMaterial,
    store: Arc<dyn Store>,
    encryption: Arc<api_storage::Encryption>,
) -> Result<api::config::Config> {
    let signing_key = pki.service_account_key()?;
    let ca = pki.ca_certificate()?;
    // All servers of a cluster must accept each other's tokens, so they share the key.
    let continue_key = api_storage::ContinueKey::new(signing_key.as_bytes());
    let further = config.virtual_address.filter(|_| !config.bind_address.is_unspecified()).map(IpAddr::V4);
    Ok(api::config::Config {
        listen: [config.bind_address]
            .into_iter()
            .chain(further)
            .map(|ip| SocketAddr::new(ip, config.secure_port))
            .collect(),
        tls,
        client_ca_pem: ca.clone().into_bytes(),
        service_account_issuer: config.access.issuer(),
        service_account_audiences: config.access.audiences(),
        service_account_signing_key_pem: signing_key.into_bytes(),
        service_cidr: config.service_cidr,
        node_port_range: config.node_ports.clone(),
        reserved_ports: crate::network::reserved_ports(config),
        kubelet_client: kubelet_client(&pki.pair("kubelet-client")?, &ca),
        front_proxy: Some(pki.front_proxy()?),
        hostname: config.hostname.clone(),
        advertise: Some(SocketAddr::new(config.advertise_address, config.secure_port)),
        storage: api_storage::Storage::encrypted(store, continue_key, encryption)
            .with_cached_bytes_max(config.stored_bytes_max),
        priority_and_fairness: config.priority_and_fairness,
        runtime_config: config.runtime_config.clone(),
        access: config.access.read()?,
        audit: config.audit.as_ref().map(|audit| audit.read()).transpose()?,
        shutdown_delay: std::time::Duration::ZERO,
    })
}

/// Writes the administrator's kubeconfig with the virtual address, else the bind address, or the advertised one if the server listens on all.
fn write_kubeconfig(config: &Config, pki: &Pki, api: &Handle) -> Result<()> {
    let port = api.local_addr().map_or(config.secure_port, |address| address.port());
    let host = if config.bind_address.is_unspecified() { config.advertise_address } else { config.bind_address };
    let host = if host.is_unspecified() { std::net::Ipv4Addr::LOCALHOST.into() } else { host };
    let server = format!("https://{}", SocketAddr::new(config.virtual_address.map_or(host, IpAddr::V4), port));
    files::rewrite_private(&kubeconfig::path(&config.data_dir), kubeconfig::render(pki, &server)?.as_bytes())
}
