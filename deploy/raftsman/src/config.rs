//! The configuration of `raftsman server`: its settings after they were checked and completed with defaults.

mod access;
mod audit;
mod dual_stack;
mod etcd;
mod pods;
mod settings;

pub(crate) use access::AccessSettings;
pub(crate) use etcd::EtcdSettings;
pub(crate) use pods::PodNetwork;
pub(crate) use settings::Settings;

use anyhow::{Context, Result, bail};
use api::registry::alloc::Networks;
use audit::AuditSettings;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;
use store_types::version;

/// Default data directory of a server.
pub(crate) const DATA_DIR: &str = "/var/lib/raftsman";
pub(crate) const SECURE_PORT: u16 = 6443;
pub(crate) const KUBELET_PORT: u16 = 10250;
/// etcd's port for peers.
const PEER_PORT: u16 = 2380;
const JOIN_PORT: u16 = 2390;
pub(crate) const NAME: &str = "default";
const BACKUP_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const BACKUP_COUNT: usize = 7;

/// A part of a server that another program can replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Component {
    /// All controllers, for a kube-controller-manager
    Controllers,
    /// The scheduler, for a kube-scheduler
    Scheduler,
    /// The service proxy, for a kube-proxy
    Proxy,
    /// The DNS server, for the one that --cluster-dns names
    Dns,
    /// The addresses of Services of the type LoadBalancer
    LoadBalancer,
    /// The Ingress controller
    Ingress,
    /// The enforcement of NetworkPolicies on this node
    NetworkPolicy,
}

/// The settings with their defaults, checked.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) data_dir: PathBuf,
    pub(crate) bind_address: IpAddr,
    pub(crate) secure_port: u16,
    pub(crate) advertise_address: IpAddr,
    pub(crate) virtual_address: Option<Ipv4Addr>,
    /// The machine's own name; empty if it has none.
    pub(crate) hostname: String,
    pub(crate) tls_sans: Vec<String>,
    pub(crate) name: String,
    /// Pairs of name and peer URL; empty for a single server.
    pub(crate) initial_cluster: Vec<(String, String)>,
    /// True if this server joined a running cluster.
    pub(crate) has_joined: bool,
    pub(crate) listen_peer_urls: Vec<String>,
    pub(crate) peer_port: u16,
    pub(crate) join_port: u16,
    pub(crate) etcd: Option<EtcdSettings>,
    pub(crate) max_cluster_version: u8,
    pub(crate) service_cidr: Networks,
    pub(crate) node_ports: RangeInclusive<u16>,
    pub(crate) priority_and_fairness: bool,
    /// 0 for no limit.
    pub(crate) stored_bytes_max: u64,
    pub(crate) runtime_config: api::runtime_config::RuntimeConfig,
    pub(crate) encryption: EncryptionSettings,
    pub(crate) access: AccessSettings,
    pub(crate) audit: Option<AuditSettings>,
    pub(crate) node: NodeConfig,
    pub(crate) pod_pools: Vec<controllers::node_ipam::Pool>,
    pub(crate) controllers: controllers::Selection,
    pub(crate) scheduler_config: Option<PathBuf>,
    pub(crate) disabled: Vec<Component>,
    pub(crate) proxy_mode: node_proxy::Mode,
    pub(crate) cluster_dns: Vec<IpAddr>,
    pub(crate) backups: BackupConfig,
    pub(crate) log_format: daemon::logs::Format,
    /// The settings as they were given, as a configuration file.
    pub(crate) settings_toml: String,
}

impl Config {
    /// The URLs at which other servers reach this one.
    pub(crate) fn peer_urls(&self) -> Vec<String> {
        let own = self.initial_cluster.iter().filter(|(name, _)| *name == self.name);
        let named: Vec<String> = own.map(|(_, url)| url.clone()).collect();
        // The operator can name a public address in `--initial-cluster`. After a join, it only has the address of the first start.
        if !named.is_empty() && !self.has_joined {
            named
        } else if !self.listen_peer_urls.is_empty() {
            self.listen_peer_urls.clone()
        } else {
            vec![format!("https://{}", SocketAddr::new(self.advertise_address, self.peer_port))]
        }
    }
}

/// Encryption of objects in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EncryptionSettings {
    /// The administrator's file.
    pub(crate) file: Option<PathBuf>,
    /// True to use changes of that file at once.
    pub(crate) is_reloaded: bool,
    /// True to create a file with a key for Secrets.
    pub(crate) is_wanted: bool,
}

/// Regular backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackupConfig {
    pub(crate) dir: PathBuf,
    /// Zero turns them off.
    pub(crate) interval: Duration,
    pub(crate) count: usize,
}

/// Settings of the node agent.
#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    pub(crate) name: String,
    /// The node's address in the other family than that of the advertised address.
    pub(crate) second_ip: Option<IpAddr>,
    pub(crate) kubelet_config: Option<PathBuf>,
    /// The configuration of the image credential providers, and the directory of their programs.
    pub(crate) credential_providers: Option<(PathBuf, PathBuf)>,
    /// True to run containers here if the machine can.
    pub(crate) is_wanted: bool,
    /// Socket of a container runtime that this server does not manage.
    pub(crate) runtime_socket: Option<PathBuf>,
    /// `None` if the cluster chooses it.
    pub(crate) pod_cidr: Option<Networks>,
    pub(crate) pod_network: PodNetwork,
    pub(crate) mirrors: Vec<node::Mirror>,
    pub(crate) port: u16,
    pub(crate) hollow_nodes: usize,
}

impl Settings {
    /// Fills in the defaults and checks.
    ///
    /// # Errors
    /// A value cannot be used; the error names the flag.
    pub(crate) fn resolve(self) -> Result<Config> {
        let settings_toml = self.to_toml()?;
        let access = AccessSettings(Box::new(Self { token: None, ..self.clone() }));
        let audit = AuditSettings::resolve(&self)?;
        let etcd = EtcdSettings::resolve(&self)?;
        let peer_port = self.peer_port();
        let bind_address = self.bind_address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let (data_dir, pod_pools) = (self.data_dir(), pods::pools(&self)?);
        let mirrors: Result<_, String> = self.registry_mirror.iter().map(|text| text.parse()).collect();
        let initial_cluster = self.initial_cluster.as_deref().map(parse_cluster).transpose()?.unwrap_or_default();
        if self.secrets_encryption && self.encryption_provider_config.is_some() {
            bail!("--secrets-encryption: --encryption-provider-config defines already what is encrypted");
        }
        let own = self.advertise_address.unwrap_or(bind_address);
        let is_own = |address: Ipv4Addr| own == address || bind_address == address;
        if self.virtual_address.is_some_and(|address| is_own(address) || own.is_loopback() || own.is_unspecified()) {
            bail!(
                "--virtual-address: the server also needs an address of its own, in --bind-address or --advertise-address"
            );
        }
        let name = self.name.unwrap_or_else(|| NAME.to_owned());
        if !initial_cluster.is_empty() && !initial_cluster.iter().any(|(member, _)| *member == name) {
            bail!("--initial-cluster does not name this server, {name:?}");
        }
        let config = Config {
            backups: BackupConfig {
                dir: self.backup_dir.unwrap_or_else(|| data_dir.join("backups")),
                interval: match &self.backup_interval {
                    Some(text) => parse_duration("--backup-interval", text)?,
                    None => BACKUP_INTERVAL,
                },
                count: match self.backup_count {
                    Some(0) => bail!("--backup-count: at least 1; --backup-interval 0 turns backups off"),
                    count => count.unwrap_or(BACKUP_COUNT),
                },
            },
            controllers: controllers::Selection::parse(self.controllers.iter().map(String::as_str))
                .context("--controllers")?,
            scheduler_config: self.scheduler_config,
            disabled: self.disable,
            proxy_mode: self
                .proxy_mode
                .as_deref()
                .unwrap_or("auto")
                .parse()
                .map_err(|error| anyhow::anyhow!("--proxy-mode: {error}"))?,
            cluster_dns: self.cluster_dns,
            settings_toml,
            data_dir,
            bind_address,
            secure_port: self.secure_port.unwrap_or(SECURE_PORT),
            advertise_address: self.advertise_address.unwrap_or(bind_address),
            virtual_address: self.virtual_address,
            hostname: host_name(),
            tls_sans: self.tls_san,
            name,
            initial_cluster,
            has_joined: false,
            etcd,
            listen_peer_urls: self.listen_peer_urls.as_deref().map(list).unwrap_or_default(),
            peer_port,
            join_port: self.join_port.unwrap_or(JOIN_PORT),
            max_cluster_version: cluster_version(self.max_cluster_version)?,
            service_cidr: self.service_cidr.unwrap_or_else(|| "10.96.0.0/16".parse().expect("a literal network")),
            node_ports: parse_ports(self.service_node_port_range.as_deref().unwrap_or("30000-32767"))?,
            priority_and_fairness: self.enable_priority_and_fairness.unwrap_or(true),
            // 0, for no limit, if the memory is unknown.
            stored_bytes_max: self.max_stored_bytes.unwrap_or_else(|| daemon::memory::usable_bytes().unwrap_or(0) / 4),
            runtime_config: api::runtime_config::RuntimeConfig::parse(&self.runtime_config)
                .context("--runtime-config")?,
            access,
            audit,
            encryption: EncryptionSettings {
                file: self.encryption_provider_config,
                is_reloaded: self.encryption_provider_config_automatic_reload,
                is_wanted: self.secrets_encryption,
            },
            pod_pools,
            node: NodeConfig {
                name: match self.node_name {
                    Some(name) => name,
                    None => default_node_name()?,
                },
                second_ip: dual_stack::second_ip(&self.node_ip, own)?,
                kubelet_config: self.kubelet_config,
                credential_providers: match (
                    self.image_credential_provider_config,
                    self.image_credential_provider_bin_dir,
                ) {
                    (Some(config), Some(programs)) => Some((config, programs)),
                    (None, None) => None,
                    _ => bail!(
                        "--image-credential-provider-config and --image-credential-provider-bin-dir need each other"
                    ),
                },
                is_wanted: !self.no_node,
                runtime_socket: self.container_runtime_endpoint.as_deref().map(parse_socket).transpose()?,
                pod_cidr: self.pod_cidr,
                pod_network: self.pod_network.unwrap_or_default(),
                mirrors: mirrors.map_err(anyhow::Error::msg).context("--registry-mirror")?,
                port: self.kubelet_port.unwrap_or(KUBELET_PORT),
                hollow_nodes: self.hollow_nodes.unwrap_or(0),
            },
            log_format: parse_format(self.log_format.as_deref())?,
        };
        dual_stack::check(&config)?;
        Ok(config)
    }
}

/// Reads `NAME=URL,NAME=URL`.
///
/// # Errors
/// An entry has no name or no URL.
pub(crate) fn parse_cluster(text: &str) -> Result<Vec<(String, String)>> {
    let entry = |entry: &str| match entry.split_once('=') {
        Some((name, url)) if !name.is_empty() && !url.is_empty() => Ok((name.to_owned(), url.to_owned())),
        _ => bail!("--initial-cluster: {entry:?} is not NAME=URL"),
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(entry).collect()
}

/// The newest cluster version that a store may use.
///
/// # Errors
/// There is no such version, or this release does not know it.
pub(crate) fn cluster_version(max: Option<u8>) -> Result<u8> {
    match max {
        None => Ok(version::NEWEST),
        Some(max) if (version::OLDEST..=version::NEWEST).contains(&max) => Ok(max),
        Some(max) => bail!("--max-cluster-version: {max} is not between {} and {}", version::OLDEST, version::NEWEST),
    }
}

/// Splits a comma-separated list.
pub(crate) fn list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// Reads `5m`, `1h30m`, `300s`, `500ms`; a bare number means hours, as in etcd's flag for compaction.
///
/// # Errors
/// The text is no duration; the error names the flag.
pub(crate) fn parse_duration(flag: &str, text: &str) -> Result<Duration> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit()) { "h" } else { "" };
    api_machinery::duration::parse(&format!("{text}{unit}"))
        .with_context(|| format!("{flag}: {text:?} is not a duration such as 5m"))
}

/// Reads the name of a log format.
///
/// # Errors
/// It is neither `text` nor `json`.
pub(crate) fn parse_format(name: Option<&str>) -> Result<daemon::logs::Format> {
    match name {
        None | Some("text") => Ok(daemon::logs::Format::Text),
        Some("json") => Ok(daemon::logs::Format::Json),
        Some(other) => bail!("--log-format: {other:?} is neither text nor json"),
    }
}

fn parse_ports(text: &str) -> Result<RangeInclusive<u16>> {
    let bounds = text.split_once('-').and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
    match bounds {
        Some((first, last)) if first > 0 && first <= last => Ok(first..=last),
        _ => bail!("--service-node-port-range: {text:?} is not FIRST-LAST"),
    }
}

fn parse_socket(text: &str) -> Result<PathBuf> {
    let path = PathBuf::from(text.strip_prefix("unix://").unwrap_or(text));
    if !path.is_absolute() {
        bail!("--container-runtime-endpoint: {text:?} is not unix:///PATH");
    }
    Ok(path)
}

pub(crate) fn default_node_name() -> Result<String> {
    let name = host_name().to_lowercase();
    if name.is_empty() {
        bail!("this machine has no host name: give --node-name");
    }
    Ok(name)
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_key_is_rejected_by_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        std::fs::write(&path, "secure-port = 7443\nsecure-prot = 1\n").unwrap();
        let error = format!("{:#}", Settings::read(&path).unwrap_err());
        assert!(error.contains("config.toml") && error.contains("secure-prot"), "{error}");
    }

    #[test]
    fn the_example_configuration_shows_every_setting() {
        let example = include_str!("../../packaging/config.toml");
        assert_eq!(toml::from_str::<Settings>(example).unwrap().resolve().unwrap().secure_port, SECURE_PORT);
        let is_setting = |line: &&str| line.starts_with('#') && !line.starts_with("# ");
        let settings: Vec<&str> = example.lines().filter(is_setting).map(|line| &line[1..]).collect();
        toml::from_str::<Settings>(&settings.join("\n")).unwrap().resolve().unwrap();
        let help = <Settings as clap::Args>::augment_args(clap::Command::new("server"));
        let missing = |flag: &&clap::Arg| {
            !settings.iter().any(|line| line.starts_with(&format!("{} = ", flag.get_id().as_str().replace('_', "-"))))
        };
        assert_eq!(help.get_arguments().filter(missing).collect::<Vec<_>>(), Vec::<&clap::Arg>::new());
    }

    #[test]
    fn a_flag_wins_over_the_file() {
        let file: Settings = toml::from_str("secure-port = 7443\nname = \"b\"").unwrap();
        let flags = Settings { secure_port: Some(8443), ..Settings::default() };
        let config = flags.or(file).resolve().unwrap();
        assert_eq!((config.secure_port, config.name.as_str()), (8443, "b"));
    }

    #[test]
    fn tokens_are_extended_unless_that_is_switched_off() {
        for (text, is_off) in [("", false), ("service-account-extend-token-expiration = false", true)] {
            let config = Settings::default().or(toml::from_str(text).unwrap()).resolve().unwrap();
            assert_eq!(config.access.read().unwrap().no_token_extension, is_off, "{text}");
        }
    }

    #[test]
    fn the_settings_of_tokens_are_validated() {
        let read = |name: &str, value: &str| {
            let file = toml::from_str(&format!("service-account-{name} = '{value}'")).unwrap();
            Settings::default().or(file).resolve().unwrap().access.read()
        };
        assert_eq!(read("max-token-expiration", "1h").unwrap().token_seconds_max, Some(3600));
        assert_eq!(read("max-token-expiration", "0").unwrap().token_seconds_max, None);
        assert!(read("max-token-expiration", "59m").is_err());
        assert!(read("jwks-uri", "http://keys").is_err());
    }

    #[test]
    fn durations_have_units_or_are_hours() {
        let cases = [
            ("5m", 300_000),
            ("1h30m", 5_400_000),
            ("0", 0),
            ("2", 7_200_000),
            ("45s", 45_000),
            ("1s50ms", 1_050),
            ("1.5h", 5_400_000),
        ];
        for (text, milliseconds) in cases {
            assert_eq!(parse_duration("--x", text).unwrap(), Duration::from_millis(milliseconds), "{text}");
        }
        for text in ["", "5x", "m", "5m3", "5\u{e4}", "99999999999999999999", "9999999999999999999h", "9999999999h"] {
            let error = parse_duration("--x", text).unwrap_err().to_string();
            assert!(error.starts_with("--x: "), "{error}");
        }
    }

    #[test]
    fn the_settings_of_a_start_can_be_given_again_as_a_file() {
        let flags: Settings = toml::from_str("service-cidr = \"10.1.0.0/16\"\ntls-san = [\"a\"]").unwrap();
        let first = flags.resolve().unwrap();
        let again = toml::from_str::<Settings>(&first.settings_toml).unwrap().resolve().unwrap();
        assert_eq!(format!("{first:?}"), format!("{again:?}"));
    }

    #[test]
    fn values_that_cannot_be_used_are_rejected() {
        for text in [
            "backup-interval = \"daily\"",
            "backup-count = 0",
            "etcd-servers = 'https://a:1'",
            "etcd-servers = 'http://a:1'\netcd-cafile = 'ca.crt'",
            "virtual-address = '192.0.2.1'",
            "cluster-cidr = ['10.0.0.0/16', '10.1.0.0/16']",
            "node-cidr-mask-size = 8",
            "registry-mirror = ['..=https://a']",
            "registry-mirror = ['a=b']",
            "max-cluster-version = 0",
            "max-cluster-version = 200",
            "service-node-port-range = \"5\"",
            "service-node-port-range = \"9-5\"",
            "log-format = \"xml\"",
            "container-runtime-endpoint = \"tcp://127.0.0.1:1\"",
            "initial-cluster = \"a\"",
            "initial-cluster = \"b=https://127.0.0.1:1\"",
            "secrets-encryption = true\nencryption-provider-config = \"x\"",
        ] {
            let settings: Settings = toml::from_str(text).unwrap();
            assert!(settings.resolve().is_err(), "{text}");
        }
    }
}
