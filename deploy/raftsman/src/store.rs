//! `raftsman store`: a member of the store alone, with etcd's flag names and defaults.

mod config_file;
pub(crate) mod etcd_flags;
mod paths;
mod tls;

use crate::config;
use crate::runtimes::Runtimes;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use daemon::{Supervisor, logs, signals};
use std::path::PathBuf;
use std::time::Duration;

/// Time for tasks to end after a signal.
const SHUTDOWN_MAX: Duration = Duration::from_secs(10);

/// etcd's default quota.
const QUOTA_BYTES: u64 = 2 << 30;

/// etcd's shortest interval of progress notifications. Shorter ones are raised to it.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// etcd's default of `--initial-cluster`. It means this member alone, whatever its name.
const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

/// etcd's flags that replace `--initial-cluster`. They matter only at the first start of a member.
const DISCOVERY: [&str; 4] = ["discovery", "discovery-endpoints", "discovery-srv", "discovery-token"];

/// Flags of `raftsman store`. [`etcd_flags::expand`] adds those that etcd's variables and configuration file set.
#[derive(Args)]
pub(crate) struct Arguments {
    /// etcd's configuration file in YAML; all flags and `ETCD_*` variables are ignored then
    #[arg(long)]
    config_file: Option<PathBuf>,
    /// This member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The data directory [default: NAME.etcd]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory of the write-ahead log of a new member [default: DATA_DIR/wal]
    #[arg(long)]
    wal_dir: Option<String>,
    /// URLs on which clients are served, comma-separated
    #[arg(long, default_value = "http://localhost:2379")]
    listen_client_urls: String,
    /// Additional URLs for /metrics and /health, comma-separated
    #[arg(long)]
    listen_metrics_urls: Option<String>,
    /// The same as --listen-metrics-urls
    #[arg(long, hide = true)]
    listen_client_http_urls: Option<String>,
    /// Host names that HTTP/1 requests to client URLs without TLS may use, comma-separated
    #[arg(long, default_value = "*")]
    host_whitelist: String,
    /// URLs of this member for clients, comma-separated [default: the client URLs]
    #[arg(long)]
    advertise_client_urls: Option<String>,
    /// URLs on which the other members are served, comma-separated
    #[arg(long, default_value = "http://localhost:2380")]
    listen_peer_urls: String,
    /// URLs of this member for the other members, comma-separated [default: as in --initial-cluster]
    #[arg(long)]
    initial_advertise_peer_urls: Option<String>,
    /// All members: NAME=URL,...
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Distinguishes clusters that have the same members
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// `new`, or `existing` for a member that was added to a running cluster
    #[arg(long, default_value = "new")]
    initial_cluster_state: String,
    /// Make this member the only one of a new cluster, as `raftsman member reset --force` does
    #[arg(long)]
    force_new_cluster: bool,
    /// Maximum number of learners
    #[arg(long, default_value_t = 1)]
    max_learners: usize,
    /// Reject changes of the members that could cost the quorum
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, require_equals = true)]
    strict_reconfig_check: bool,
    /// Interval of heartbeats, milliseconds
    #[arg(long, default_value_t = 100)]
    heartbeat_interval: u64,
    /// Time without a heartbeat after which a new leader is elected, milliseconds
    #[arg(long, default_value_t = 1000)]
    election_timeout: u64,
    /// History to keep: a time such as 5m or 1h, or a number of revisions; 0 turns compaction off [default: 5m if periodic]
    #[arg(long)]
    auto_compaction_retention: Option<String>,
    /// Unit of the retention: a time (periodic) or a number of revisions (revision)
    #[arg(long, default_value = "periodic")]
    auto_compaction_mode: String,
    /// Size of the data in bytes at which writes are rejected; 0 for etcd's default of 2 GiB, negative for no limit
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    quota_backend_bytes: i64,
    /// Largest request of a client in bytes
    #[arg(long, default_value_t = store::REQUEST_BYTES_MAX)]
    max_request_bytes: usize,
    /// Maximum number of operations in a transaction
    #[arg(long, default_value_t = 128)]
    max_txn_ops: usize,
    /// Calls that one connection of a client may have at a time
    #[arg(long, default_value_t = u32::MAX)]
    max_concurrent_streams: u32,
    /// Interval at which the connection of a client is checked by a ping
    #[arg(long, default_value = "2h")]
    grpc_keepalive_interval: String,
    /// Time that the client has to respond to the check
    #[arg(long, default_value = "20s")]
    grpc_keepalive_timeout: String,
    /// Time without events after which a watch gets a progress notification, if it wants them
    #[arg(long, default_value = "10m")]
    watch_progress_notify_interval: String,
    /// Time between two comparisons of the data of all members; 0 turns them off
    #[arg(long, default_value = "1m")]
    compact_hash_check_time: String,
    /// The same as --compact-hash-check-time; the shorter time counts
    #[arg(long, hide = true, default_value = "0")]
    corrupt_check_time: String,
    /// Entries of the log to keep for members that are behind
    #[arg(long, default_value_t = 5000)]
    snapshot_catchup_entries: u64,
    /// Write only formats up to this cluster version, so that the previous release can still read them
    #[arg(long, value_name = "VERSION")]
    max_cluster_version: Option<u8>,
    #[command(flatten)]
    tls: tls::TlsFlags,
    /// Format of the log: text (or console) or json
    #[arg(long)]
    log_format: Option<String>,
    /// Lowest level of log messages: debug, info, warn or error
    #[arg(long, default_value = "info")]
    log_level: String,
    /// Destinations of log messages, comma-separated: stderr, stdout or files
    #[arg(long, default_value = "stderr")]
    log_outputs: String,
    /// A setting of etcd that has no effect here
    #[arg(long, hide = true)]
    ignored_setting: Vec<String>,
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let format = arguments.log_format.as_deref().map(|format| if format == "console" { "text" } else { format });
    let outputs = paths::open_log_outputs(&arguments.log_outputs)?;
    logs::init_with_outputs(config::parse_format(format)?, log_filter(&arguments.log_level)?, outputs);
    if let Some(path) = &arguments.config_file {
        tracing::info!(path = %path.display(), "using the configuration file; flags and variables are ignored");
    }
    if !arguments.ignored_setting.is_empty() {
        tracing::warn!(settings = arguments.ignored_setting.join(", "), "settings of etcd have no effect here");
    }
    crate::install_tls_provider(arguments.tls.provider()?)?;
    crate::open_files::raise_limit();
    let (wal_dir, force_new_cluster) = (optional_path(arguments.wal_dir.as_deref()), arguments.force_new_cluster);
    let ignored = arguments.ignored_setting.clone();
    let config = arguments.resolve()?;
    let runtimes = Runtimes::for_store()?;
    runtimes.requests.block_on(async {
        let supervisor = Supervisor::new().on(runtimes.consensus.handle().clone());
        let data_dir = config.data_dir.clone();
        crate::files::create_private_folder(&data_dir)?;
        crate::restore::finish(&data_dir)?;
        store::backup::finish_reset(&data_dir)?;
        check_discovery(&ignored, &config)?;
        check_foreign_data(&config)?;
        if force_new_cluster {
            reset(&config).await?;
        }
        if let Some(wal_dir) = &wal_dir {
            paths::link_wal(&data_dir, wal_dir).with_context(|| format!("--wal-dir {}", wal_dir.display()))?;
        }
        crate::moved_store::exit_if_moved(&data_dir)?;
        let member = store::start(config, &supervisor).await?;
        crate::backup::socket::serve(crate::backup::attached::Source::new(&data_dir), member.backups(), &supervisor);
        crate::member::socket::serve(&data_dir, member.members(), member.overview(), None, &supervisor);
        for address in member.client_addresses() {
            tracing::info!(%address, "serving clients");
        }
        signals::shut_down_on_signal(&supervisor).await?;
        member.shut_down().await;
        let late = supervisor.wait(SHUTDOWN_MAX).await;
        if !late.is_empty() {
            tracing::warn!(?late, "tasks did not end in time");
        }
        match supervisor.failure() {
            Some(failure) => bail!(failure),
            None => Ok(()),
        }
    })
}

/// Fails if a new member has a discovery flag. Discovery is not implemented, so the member would start a cluster of its own.
fn check_discovery(ignored: &[String], config: &store::Config) -> Result<()> {
    if let Some(flag) = ignored.iter().find(|name| DISCOVERY.contains(&name.as_str())) {
        let has_data = store::member::is_in_use(config)?;
        ensure!(has_data, "--{flag} is not supported for a new member: replace it with --initial-cluster");
    }
    Ok(())
}

/// Fails if the member would begin an empty cluster beside data that it does not read.
fn check_foreign_data(config: &store::Config) -> Result<()> {
    if config.joins_existing_cluster || store::member::is_in_use(config)? {
        return Ok(());
    }
    // The content of these folders may be readable only for another user. `member/wal` alone can be a mount point for --wal-dir.
    let is_denied = |error: std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    let has = |name| config.data_dir.join(name).metadata().map_or_else(is_denied, |found| found.is_dir());
    let dir = config.data_dir.display();
    ensure!(
        !has("member/snap"),
        "{dir} has the files of etcd, which have another format: start etcd on them, run `etcdctl snapshot save`, and pass that \
         file to `raftsman restore` with another data directory"
    );
    ensure!(!has("store"), "{dir} is the data directory of a server: start it with `raftsman server`");
    Ok(())
}

async fn reset(config: &store::Config) -> Result<()> {
    // A start with invalid flags must not change the data.
    config.validate().map_err(store::StartError::Config)?;
    if let Some(survivor) = store::backup::force_new_cluster(config).await.context("--force-new-cluster")? {
        tracing::info!(old_data = %survivor.old_data.display(), "this member is the only one of a new cluster");
        if let Some(warning) = survivor.warning() {
            tracing::warn!("{warning}");
        }
    }
    tracing::warn!("remove --force-new-cluster before adding members: each start with it drops all others");
    Ok(())
}

impl Arguments {
    fn resolve(self) -> Result<store::Config> {
        let joins_existing_cluster = match &*self.initial_cluster_state {
            "new" => false,
            "existing" => true,
            other => bail!("--initial-cluster-state: {other:?} is neither new nor existing"),
        };
        let history = match self.auto_compaction_retention.as_deref() {
            None if self.auto_compaction_mode == "periodic" => "5m",
            None | Some("") => "0",
            Some(text) => text,
        };
        let (retention, revisions) = retention(&self.auto_compaction_mode, history)?;
        let data_dir = self.data_dir.unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let list = |text: Option<String>| text.as_deref().map(config::list).unwrap_or_default();
        let mut listen_metrics_urls = list(self.listen_metrics_urls);
        let http_urls = list(self.listen_client_http_urls);
        let mut allowed_hosts = config::list(&self.host_whitelist);
        if allowed_hosts.iter().any(|host| host == "*") {
            allowed_hosts.clear();
        }
        if !allowed_hosts.is_empty() && http_urls.iter().any(|url| url.starts_with("http://")) {
            bail!("--host-whitelist does not protect --listen-client-http-urls: use only --listen-client-urls");
        }
        listen_metrics_urls.extend(http_urls);
        let check_intervals = [
            duration("--compact-hash-check-time", &self.compact_hash_check_time)?,
            duration("--corrupt-check-time", &self.corrupt_check_time)?,
        ];
        let progress_interval = duration("--watch-progress-notify-interval", &self.watch_progress_notify_interval)?;
        let defaults = store::Config::single(data_dir);
        Ok(store::Config {
            name: self.name,
            listen_client_urls: config::list(&self.listen_client_urls),
            listen_metrics_urls,
            allowed_hosts,
            advertise_client_urls: list(self.advertise_client_urls),
            listen_peer_urls: config::list(&self.listen_peer_urls),
            initial_advertise_peer_urls: list(self.initial_advertise_peer_urls),
            initial_cluster: self
                .initial_cluster
                .as_deref()
                .filter(|members| *members != DEFAULT_CLUSTER)
                .map(config::parse_cluster)
                .transpose()?
                .unwrap_or_default(),
            joins_existing_cluster,
            initial_cluster_token: self.initial_cluster_token,
            client_tls: self.tls.for_clients()?,
            peer_tls: self.tls.for_peers()?,
            heartbeat_interval: Duration::from_millis(self.heartbeat_interval),
            election_timeout: Duration::from_millis(self.election_timeout),
            auto_compaction_retention: retention,
            auto_compaction_revisions: revisions,
            quota_bytes: match self.quota_backend_bytes {
                0 => QUOTA_BYTES,
                limit => u64::try_from(limit).unwrap_or(0),
            },
            disk_limits: store::DiskLimits::SERVER,
            consistency_check_interval: check_intervals
                .into_iter()
                .filter(|interval| !interval.is_zero())
                .min()
                .unwrap_or_default(),
            request_bytes_max: self.max_request_bytes,
            txn_operations_max: self.max_txn_ops,
            connections: store::ConnectionLimits {
                streams_max: match self.max_concurrent_streams {
                    0 => defaults.connections.streams_max,
                    limit => limit,
                },
                keepalive_interval: duration("--grpc-keepalive-interval", &self.grpc_keepalive_interval)?,
                keepalive_timeout: duration("--grpc-keepalive-timeout", &self.grpc_keepalive_timeout)?,
            },
            watch_progress_notify_interval: match progress_interval.is_zero() {
                true => defaults.watch_progress_notify_interval,
                false => progress_interval.max(PROGRESS_INTERVAL_MIN),
            },
            member_rules: store::MemberRules { learners_max: self.max_learners, is_strict: self.strict_reconfig_check },
            catch_up_entries: match self.snapshot_catchup_entries {
                0 => defaults.catch_up_entries,
                entries => entries,
            },
            supported_version: config::cluster_version(self.max_cluster_version)?,
            ..defaults
        })
    }
}

/// The path in a flag. As in etcd, an empty value is the same as none.
fn optional_path(text: Option<&str>) -> Option<PathBuf> {
    text.filter(|text| !text.is_empty()).map(PathBuf::from)
}

/// The filter for a log level of etcd.
fn log_filter(level: &str) -> Result<&'static str> {
    Ok(match level {
        "debug" => "debug",
        "info" => crate::server::DEFAULT_LOG_FILTER,
        "warn" => "warn",
        "error" | "dpanic" | "panic" | "fatal" => "error",
        _ => bail!("--log-level: {level:?} is not debug, info, warn or error"),
    })
}

/// A time with its unit. Unlike for the retention, a number alone is an error.
fn duration(flag: &str, text: &str) -> Result<Duration> {
    if text != "0" && text.parse::<u64>().is_ok() {
        bail!("{flag}: {text:?} has no unit");
    }
    config::parse_duration(flag, text)
}

/// Time and number of revisions to keep; one of them is 0, which is off.
fn retention(mode: &str, text: &str) -> Result<(Duration, i64)> {
    match mode {
        "periodic" => Ok((config::parse_duration("--auto-compaction-retention", text)?, 0)),
        "revision" => match text.parse::<i64>() {
            Ok(revisions) if revisions >= 0 => Ok((Duration::ZERO, revisions)),
            _ => bail!("--auto-compaction-retention: {text:?} is not a number of revisions"),
        },
        _ => bail!("--auto-compaction-mode: {mode:?} is neither periodic nor revision"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    pub(super) fn parse(flags: &str) -> Arguments {
        let given = ["raftsman", "store"].into_iter().chain(flags.split_whitespace()).map(std::ffi::OsString::from);
        let expanded = etcd_flags::expand(given.collect(), std::iter::empty()).unwrap();
        match crate::Arguments::try_parse_from(expanded).unwrap().command {
            crate::Command::Store(arguments) => *arguments,
            _ => panic!("another command"),
        }
    }

    fn parse_file(text: &str) -> Arguments {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        parse(&format!("--config-file={}", file.path().display()))
    }

    #[test]
    fn the_allowed_names_of_clients_in_a_file_are_enforced() {
        let names = |list: &str| {
            let section = format!("{{cert-file: a, key-file: b, trusted-ca-file: c, allowed-cn: {list}}}");
            let tls = parse_file(&format!("client-transport-security: {section}")).tls.for_clients();
            tls.ok().map(|tls| tls.unwrap().allowed_common_names.join(" "))
        };
        assert_eq!(names("[kube-apiserver, backup]").as_deref(), Some("kube-apiserver backup"));
        assert_eq!(names("[]").as_deref(), Some(""));
        assert_eq!(names("['', '']"), None);
    }

    #[test]
    fn a_retention_is_a_time_or_a_number_of_revisions() {
        assert_eq!(retention("periodic", "1h").unwrap(), (Duration::from_secs(3600), 0));
        assert_eq!(retention("revision", "1000").unwrap(), (Duration::ZERO, 1000));
        for (mode, text) in [("revision", "5m"), ("revision", "-1"), ("sometimes", "1")] {
            assert!(retention(mode, text).is_err(), "{mode} {text}");
        }
    }

    #[test]
    fn automatic_tls_is_an_error_only_if_a_listener_needs_it() {
        for (flag, kind) in [("auto-tls", "client"), ("peer-auto-tls", "peer")] {
            let arguments = |scheme: &str| parse(&format!("--{flag} --listen-{kind}-urls={scheme}://127.0.0.1:1"));
            assert_eq!(arguments("http").ignored_setting, [flag]);
            assert_eq!(arguments("http").resolve().unwrap().validate(), Ok(()));
            assert!(arguments("https").resolve().unwrap().validate().unwrap_err().contains("needs a certificate"));
        }
    }

    #[test]
    fn a_host_whitelist_is_an_error_only_if_a_listener_would_ignore_it() {
        let http = "--listen-client-http-urls=http://127.0.0.1:1";
        assert_eq!(parse("--host-whitelist=a,b").resolve().unwrap().allowed_hosts, ["a", "b"]);
        assert!(parse(&format!("--host-whitelist=a,* {http}")).resolve().is_ok());
        assert!(parse(&format!("--host-whitelist=a,b {http}")).resolve().is_err());
    }

    #[tokio::test]
    async fn discovery_is_an_error_only_for_a_new_member() {
        let folder = tempfile::tempdir().unwrap();
        let config = store::Config::single(folder.path());
        let is_accepted = |flag: &str| check_discovery(&parse(&format!("--{flag}=a")).ignored_setting, &config).is_ok();
        assert!(is_accepted("discovery-user"));
        assert_eq!(DISCOVERY.map(is_accepted), [false; 4]);
        store::start(config.clone(), &Supervisor::new()).await.unwrap().shut_down().await;
        assert_eq!(DISCOVERY.map(is_accepted), [true; 4]);
    }

    #[test]
    fn flags_set_the_rules_for_members() {
        let rules = |flags: &str| parse(flags).resolve().unwrap().member_rules;
        assert_eq!(rules(""), store::MemberRules::default());
        assert!(!rules("--strict-reconfig-check=0").is_strict);
        assert_eq!(
            rules("--strict-reconfig-check --max-learners 3"),
            store::MemberRules { learners_max: 3, is_strict: true }
        );
    }

    #[test]
    fn zero_and_default_values_mean_the_same_as_in_etcd() {
        let config = |flags: &str| parse(flags).resolve().unwrap();
        for (value, milliseconds) in [("0", 600_000), ("0s", 600_000), ("1ms", 100), ("5s", 5000)] {
            let config = config(&format!("--watch-progress-notify-interval={value}"));
            assert_eq!(config.watch_progress_notify_interval, Duration::from_millis(milliseconds));
        }
        assert_eq!(config("--max-concurrent-streams=0").connections.streams_max, u32::MAX);
        assert_eq!(config("--snapshot-catchup-entries=0").catch_up_entries, 5000);
        assert!(config("--heartbeat-interval=0").validate().is_err());
        assert_eq!(config("--name=a --initial-cluster=default=http://localhost:2380").validate(), Ok(()));
    }

    #[test]
    fn an_empty_retention_turns_compaction_off() {
        for arguments in [
            parse("--auto-compaction-mode=revision"),
            parse("--auto-compaction-mode=revision --auto-compaction-retention="),
            parse("--auto-compaction-retention="),
            parse_file("auto-compaction-retention: ''"),
        ] {
            let config = arguments.resolve().unwrap();
            assert_eq!((config.auto_compaction_retention, config.auto_compaction_revisions), (Duration::ZERO, 0));
        }
    }

    #[test]
    fn a_configuration_file_may_have_former_names_and_sections() {
        let config = parse_file("experimental-watch-progress-notify-interval: 5000000000").resolve().unwrap();
        assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
        assert_eq!(parse_file("experimental-snapshot-catch-up-entries: 7").snapshot_catchup_entries, 7);
        let ignored = |text: &str| parse_file(text).ignored_setting;
        assert_eq!(ignored("socket-options: {reuse-port: true, reuse-address: true}"), ["socket-reuse-port"]);
        assert_eq!(ignored("discovery-config: {token: '', client: {endpoints: []}}"), ["discovery-config"]);
        assert_eq!(
            ignored("discovery-config: {token: a, client: {endpoints: [b]}}"),
            ["discovery-config", "discovery-endpoints", "discovery-token"]
        );
    }

    #[test]
    fn a_new_member_may_have_an_empty_folder_where_etcd_has_its_log() {
        let folder = tempfile::tempdir().unwrap();
        let config = store::Config::single(folder.path().to_owned());
        std::fs::create_dir_all(folder.path().join("member/wal")).unwrap();
        check_foreign_data(&config).unwrap();
        std::fs::create_dir(folder.path().join("member/snap")).unwrap();
        check_foreign_data(&config).unwrap_err();
    }
}
