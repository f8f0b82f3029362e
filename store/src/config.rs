//! Configuration of a member. Names and defaults are etcd's where etcd has the setting.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::inputs::Inputs;
use crate::peer::Transport;

/// Peer URL that is reported for a member without `listen_peer_urls`. A member with TLS does not connect to it.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// Largest request unless configured: etcd's default. Larger ones fail with "request is too large".
pub const REQUEST_BYTES_MAX: usize = store_mvcc::check::REQUEST_BYTES_MAX;
/// Largest value of `request_bytes_max`. Entries of the log and messages between members stay well below their own limits.
pub const REQUEST_BYTES_LIMIT: usize = 10 << 20;

/// Configuration of one member.
#[derive(Clone)]
pub struct Config {
    /// Name of this member, unique in the cluster; `default` unless set.
    pub name: String,
    /// Directory of everything that must survive; created with mode 0700.
    pub data_dir: PathBuf,
    /// URLs that serve the etcd v3 API; may be empty for a store that is only used inside this process.
    pub listen_client_urls: Vec<String>,
    /// Further URLs that serve `/metrics` and `/health`, like the client URLs.
    pub listen_metrics_urls: Vec<String>,
    /// Unless empty, HTTP/1 requests to client URLs without TLS must name one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// URLs that serve the other members; required if there are any.
    pub listen_peer_urls: Vec<String>,
    /// URLs at which the others are expected to reach this member. It does not start if they know it at other addresses. Empty for no check.
    pub expected_peer_urls: Vec<String>,
    /// URLs at which the others reach this member; default: those in `initial_cluster`.
    pub initial_advertise_peer_urls: Vec<String>,
    /// URLs that clients see in the list of members; default: `listen_client_urls`.
    pub advertise_client_urls: Vec<String>,
    /// All members of the new cluster: name and peer URL, one pair for each URL; empty means this member alone.
    pub initial_cluster: Vec<(String, String)>,
    /// True if this member joins a running cluster, which has added it before (`--initial-cluster-state existing`). Ignored if
    /// the data directory exists.
    pub joins_existing_cluster: bool,
    /// Keeps clusters with the same members apart; part of the cluster id.
    pub initial_cluster_token: String,
    /// TLS for clients; without it only loopback addresses may be listened on.
    pub client_tls: Option<Tls>,
    /// TLS between members; without it only loopback addresses may be listened on.
    pub peer_tls: Option<Tls>,
    /// How much history the automatic compaction keeps; zero turns it off.
    pub auto_compaction_retention: Duration,
    /// How many revisions the automatic compaction keeps, whatever their age; 0 turns that off.
    pub auto_compaction_revisions: i64,
    /// Interval of the compaction by number of revisions.
    pub auto_compaction_revisions_interval: Duration,
    /// Pause between two comparisons of all members' databases; zero turns them off.
    pub consistency_check_interval: Duration,
    /// Size of the state at which writes are rejected and the NOSPACE alarm is raised; 0 for no limit.
    pub quota_bytes: u64,
    /// Free space to keep on the disk of the data directory, and on that of the log.
    pub disk_limits: DiskLimits,
    /// Largest request of a client; at most [`REQUEST_BYTES_LIMIT`].
    pub request_bytes_max: usize,
    /// Maximum number of operations or compares on one path through a transaction that this member accepts from a client.
    pub txn_operations_max: usize,
    /// True if clients compute for long between their writes, as an API server in this process does. A busy member then writes the
    /// commands of some clients to the disk while the others compute.
    pub has_slow_writers: bool,
    /// Limits of each connection of a client.
    pub connections: ConnectionLimits,
    /// Rules for changes of the members, which apply while this member leads.
    pub member_rules: MemberRules,
    /// Interval of heartbeats from the leader.
    pub heartbeat_interval: Duration,
    /// Without a heartbeat for this long, followers elect another leader.
    pub election_timeout: Duration,
    /// A member stops leading if writing the log or applying an entry makes no progress for this long.
    pub disk_stall_timeout: Duration,
    /// A watch with `progress_notify` gets a progress notification after this time without events.
    pub watch_progress_notify_interval: Duration,
    /// Log entries kept for members that are behind; those further behind get a snapshot.
    pub catch_up_entries: u64,
    /// Bytes of log kept for followers that are behind or receive a snapshot, if the state is not larger than that. A
    /// follower further behind gets a snapshot.
    pub follower_log_bytes: u64,
    /// Log bytes after which the state is flushed and the log purged. Padding is not counted, but the log never takes more than
    /// about four times as much on disk before the next flush.
    pub flush_log_bytes: u64,
    /// Size of one segment of the log, a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// Newest cluster version that this member supports: a seam for tests of clusters whose members differ.
    pub supported_version: u8,
    /// Replaces gRPC between members: a seam for tests and simulation.
    pub transport: Option<Arc<dyn Transport>>,
    /// Replaces the files, the writer thread and the reaction to failures of the log: a seam for simulation.
    pub log_environment: Option<store_wal::Environment>,
    /// Wall clock and random numbers: a seam for simulation.
    pub inputs: Inputs,
}

/// Free space that a member keeps, so that it goes on working when its disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// Free bytes below which the member pauses or raises the NOSPACE alarm; 0 to go on until the disk is full.
    pub free_bytes_min: u64,
    /// Bytes allocated in a reserve file, and released when the disk is full, at first one half. The half must hold a segment
    /// of the log and a write buffer of RocksDB, which needs that much to recover from a failed write.
    pub reserve_bytes: u64,
}

/// Limits of each connection of a client. The defaults are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Concurrent calls.
    pub streams_max: u32,
    /// A connection is checked by a ping at this interval; zero for never.
    pub keepalive_interval: Duration,
    /// A connection ends if a ping has no response after this time; zero turns pings off.
    pub keepalive_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        let (keepalive_interval, keepalive_timeout) = (Duration::from_secs(2 * 3600), Duration::from_secs(20));
        Self { streams_max: u32::MAX, keepalive_interval, keepalive_timeout }
    }
}

/// Rules for changes of the members. The defaults are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberRules {
    /// Maximum number of learners, not counting those that the leader promotes automatically.
    pub learners_max: usize,
    /// True if changes that could cost the quorum are rejected.
    pub is_strict: bool,
}

impl Default for MemberRules {
    fn default() -> Self {
        Self { learners_max: 1, is_strict: true }
    }
}

impl DiskLimits {
    /// No limits: for tests, whose disks are small or memory.
    pub const NONE: Self = Self { free_bytes_min: 0, reserve_bytes: 0 };
    /// Enough to write out the state, rotate the log and compact after the last write was accepted.
    pub const SERVER: Self = Self { free_bytes_min: 512 << 20, reserve_bytes: 256 << 20 };
}

/// Key, certificate and the authority whose certificates are accepted, all in PEM; TLS is always mutual.
///
/// Cipher suites and versions are those of rustls' default provider in this process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// Certificate chain of this member.
    pub cert_file: PathBuf,
    /// Its private key; must not be readable by others.
    pub key_file: PathBuf,
    /// Authorities that sign the other side's certificates.
    pub trusted_ca_file: PathBuf,
    /// Certificate chain and key for outgoing connections, if they differ from those above.
    pub outgoing_identity: Option<(PathBuf, PathBuf)>,
    /// Revocation lists for incoming connections, in PEM or DER.
    pub crl_file: Option<PathBuf>,
    /// Unless empty, the certificate of the other side must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// Unless empty, the certificate of the other side must be valid for one of these hosts.
    pub allowed_hostnames: Vec<String>,
}

impl Config {
    /// A single member without listeners, for use inside this process.
    pub fn single(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            name: "default".into(),
            data_dir: data_dir.into(),
            listen_client_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            allowed_hosts: Vec::new(),
            listen_peer_urls: Vec::new(),
            expected_peer_urls: Vec::new(),
            initial_advertise_peer_urls: Vec::new(),
            advertise_client_urls: Vec::new(),
            initial_cluster: Vec::new(),
            joins_existing_cluster: false,
            initial_cluster_token: "etcd-cluster".into(),
            client_tls: None,
            peer_tls: None,
            auto_compaction_retention: Duration::from_secs(300),
            auto_compaction_revisions: 0,
            auto_compaction_revisions_interval: Duration::from_secs(300),
            consistency_check_interval: Duration::from_secs(60),
            quota_bytes: 0,
            disk_limits: DiskLimits::NONE,
            request_bytes_max: REQUEST_BYTES_MAX,
            txn_operations_max: store_mvcc::check::TXN_OPERATIONS_MAX,
            has_slow_writers: false,
            connections: ConnectionLimits::default(),
            member_rules: MemberRules::default(),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            disk_stall_timeout: Duration::from_secs(10),
            watch_progress_notify_interval: Duration::from_secs(600),
            catch_up_entries: 5_000,
            follower_log_bytes: 512 << 20,
            flush_log_bytes: 64 << 20,
            segment_bytes: 64 << 20,
            supported_version: store_types::version::NEWEST,
            transport: None,
            log_environment: None,
            inputs: Inputs::default(),
        }
    }

    /// Every member with its peer URLs, this one included, in order of first mention.
    pub(crate) fn members(&self) -> Vec<(String, Vec<String>)> {
        let mut members: Vec<(String, Vec<String>)> = Vec::new();
        for (name, url) in &self.initial_cluster {
            match members.iter_mut().find(|(known, _)| known == name) {
                Some((_, urls)) => urls.push(url.clone()),
                None => members.push((name.clone(), vec![url.clone()])),
            }
        }
        if members.is_empty() {
            let urls = match self.initial_advertise_peer_urls.is_empty() {
                true => vec![DEFAULT_PEER_URL.to_owned()],
                false => self.initial_advertise_peer_urls.clone(),
            };
            members.push((self.name.clone(), urls));
        }
        members
    }

    /// Checks the configuration.
    ///
    /// # Errors
    /// One sentence for the operator.
    pub fn validate(&self) -> Result<(), String> {
        let members = self.members();
        let Some((_, own_urls)) = members.iter().find(|(name, _)| *name == self.name) else {
            return Err(format!("this member, {:?}, is missing from --initial-cluster", self.name));
        };
        if !self.initial_advertise_peer_urls.is_empty() {
            let sorted = |urls: &[String]| {
                let mut urls = urls.to_vec();
                urls.sort();
                urls
            };
            if sorted(own_urls) != sorted(&self.initial_advertise_peer_urls) {
                return Err(format!(
                    "--initial-cluster has {}={own_urls:?} but --initial-advertise-peer-urls={:?}",
                    self.name, self.initial_advertise_peer_urls
                ));
            }
        }
        if members.len() > 1 && self.listen_peer_urls.is_empty() && self.transport.is_none() {
            return Err("a cluster of several members needs --listen-peer-urls".into());
        }
        for (urls, tls, what) in [
            (&self.listen_client_urls, &self.client_tls, "--listen-client-urls"),
            (&self.listen_peer_urls, &self.peer_tls, "--listen-peer-urls"),
        ] {
            for url in urls {
                let listen = ListenUrl::parse(url).map_err(|reason| format!("{what}: {reason}"))?;
                match (listen.tls, tls) {
                    (true, None) => {
                        return Err(format!("{what}: {url} needs a certificate, a key and a trusted CA file"));
                    }
                    (false, None) if !listen.is_loopback() => {
                        return Err(format!(
                            "{what}: {url} is not a loopback address; plain http is served on loopback only"
                        ));
                    }
                    (false, Some(_)) => return Err(format!("{what}: {url} is http, but TLS files are given")),
                    _ => {}
                }
            }
        }
        for url in &self.listen_metrics_urls {
            let listen = ListenUrl::parse(url).map_err(|reason| format!("--listen-metrics-urls: {reason}"))?;
            if listen.tls && self.client_tls.is_none() {
                return Err(format!("--listen-metrics-urls: {url} needs a certificate, a key and a trusted CA file"));
            }
            if !listen.tls && !listen.is_loopback() {
                return Err(format!(
                    "--listen-metrics-urls: {url} is not a loopback address; plain http is served on loopback only"
                ));
            }
        }
        if !(1..=REQUEST_BYTES_LIMIT).contains(&self.request_bytes_max) {
            return Err(format!("--max-request-bytes must be between 1 and {REQUEST_BYTES_LIMIT}"));
        }
        if self.connections.streams_max == 0 {
            return Err("--max-concurrent-streams must be above 0".into());
        }
        if self.heartbeat_interval.is_zero() {
            return Err("--heartbeat-interval must be above 0".into());
        }
        if self.election_timeout < self.heartbeat_interval * 5 {
            return Err("--election-timeout must be at least five times --heartbeat-interval".into());
        }
        Ok(())
    }
}

/// A URL to listen on: scheme, host, port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListenUrl {
    pub(crate) tls: bool,
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl ListenUrl {
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        let (tls, rest) = match url.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            _ => return Err(format!("{url:?} must begin with http:// or https://")),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = rest.rsplit_once(':').ok_or_else(|| format!("{url:?} has no port"))?;
        let port = port.parse().map_err(|_| format!("{url:?} has no valid port"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.is_empty() || host.contains('/') {
            return Err(format!("{url:?} has no valid host"));
        }
        Ok(Self { tls, host: host.to_owned(), port })
    }

    fn is_loopback(&self) -> bool {
        match self.host.parse::<std::net::IpAddr>() {
            Ok(address) => address.is_loopback(),
            Err(_) => self.host == "localhost",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_for_loopback_only() {
        let mut config = Config::single("/nowhere");
        config.listen_client_urls = vec!["http://127.0.0.1:2379".into(), "http://[::1]:2379".into()];
        assert_eq!(config.validate(), Ok(()));
        config.listen_client_urls = vec!["http://10.0.0.1:2379".into()];
        assert!(config.validate().is_err_and(|reason| reason.contains("loopback only")));
    }

    #[test]
    fn a_member_must_be_in_its_own_cluster() {
        let mut config = Config::single("/nowhere");
        config.initial_cluster = vec![("other".into(), "http://127.0.0.1:2380".into())];
        assert!(config.validate().is_err_and(|reason| reason.contains("missing from --initial-cluster")));
    }

    #[test]
    fn several_urls_of_one_member_stay_together() {
        let mut config = Config::single("/nowhere");
        let pair = |name: &str, url: &str| (name.to_owned(), url.to_owned());
        config.initial_cluster = vec![pair("a", "http://a:1"), pair("b", "http://b:1"), pair("a", "http://a:2")];
        let expected =
            vec![("a".into(), vec!["http://a:1".into(), "http://a:2".into()]), ("b".into(), vec!["http://b:1".into()])];
        assert_eq!(config.members(), expected);
    }

    #[test]
    fn urls_without_scheme_or_port_are_rejected() {
        for url in ["127.0.0.1:1", "http://host", "http://:1", "http://host:port"] {
            assert!(ListenUrl::parse(url).is_err(), "{url}");
        }
    }
}
