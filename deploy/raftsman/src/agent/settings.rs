//! Settings of `raftsman agent`: those of a server that concern its node, and the cluster to join.

use super::kubeadm::KeyHash;
use crate::config::{Component, PodNetwork, Settings};
use crate::files;
use crate::token::{Token, is_bearer};
use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, Args};
use http::Uri;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use toml::Table;

pub(crate) const DATA_DIR: &str = "/var/lib/raftsman-agent";

/// The flags of an agent. The others of a server are hidden and rejected.
const FLAGS: &[&str] = &[
    "advertise-address",
    "bind-address",
    "cluster-dns",
    "config",
    "container-runtime-endpoint",
    "data-dir",
    "disable",
    "discovery-token-ca-cert-hash",
    "image-credential-provider-bin-dir",
    "image-credential-provider-config",
    "kubeconfig",
    "kubelet-config",
    "kubelet-port",
    "log-format",
    "node-ip",
    "node-name",
    "pod-network",
    "proxy-mode",
    "registry-mirror",
    "server",
    "token",
];

/// Flags of `raftsman agent`.
#[derive(Args)]
#[command(mut_args = describe)]
pub(crate) struct Arguments {
    /// A TOML file with the same names as the flags
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    settings: Settings,
}

/// The settings that select the cluster.
#[derive(Args, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Target {
    /// A server of the cluster, such as https://192.0.2.1:6443; the agent finds the others
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Join another control plane instead, with the credentials of this node or with those for TLS bootstrapping
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// Join a kubeadm cluster, with the values that `kubeadm token create --print-join-command` printed; may be repeated
    #[arg(long, value_name = "sha256:HEX", value_delimiter = ',')]
    discovery_token_ca_cert_hash: Vec<String>,
}

/// The control plane of an agent.
pub(super) enum Cluster {
    /// The token is needed only until the agent has its certificate.
    Raftsman { server: Uri, token: Option<Token> },
    /// The agent replaces `kubeadm join` and the kubelet. Token and hashes are needed only until it has its certificate.
    Kubeadm { server: Uri, token: Option<String>, hashes: Vec<KeyHash> },
    /// Any control plane. The agent replaces only the kubelet.
    Other { kubeconfig: PathBuf },
}

fn describe(flag: Arg) -> Arg {
    match flag.get_long().unwrap_or_default() {
        "data-dir" => flag.help(format!("Directory for keys, containers and volumes [default: {DATA_DIR}]")),
        "token" => flag.help("The token that `raftsman token create` or `kubeadm token create` printed"),
        "advertise-address" => flag.help("Address of this node [default: the one that leads to the server]"),
        "bind-address" => flag.help("Address on which the node agent is served [default: that of this node]"),
        name if FLAGS.contains(&name) => flag,
        _ => flag.hide(true),
    }
}

impl Arguments {
    pub(super) fn read(self) -> Result<(Cluster, Settings)> {
        let read = |path: &Path| read_file(path).with_context(|| format!("configuration file {}", path.display()));
        let (target, file) = self.config.as_deref().map(read).transpose()?.unwrap_or_default();
        let mut settings = with_node_ip(self.settings).or(with_node_ip(file));
        let unset = Table::try_from(Settings::default())?;
        for (name, value) in Table::try_from(&settings)? {
            ensure!(FLAGS.contains(&name.as_str()) || unset.get(&name) == Some(&value), "--{name} is only for servers");
        }
        settings.data_dir = Some(std::path::absolute(settings.data_dir.unwrap_or_else(|| DATA_DIR.into()))?);
        let cluster = self.target.or(target).cluster(settings.token.as_deref().map(str::trim))?;
        if !matches!(cluster, Cluster::Raftsman { .. }) {
            settings.pod_network.get_or_insert(PodNetwork::Cni);
            // Another cluster has its own firewall, so the machine need not meet the requirements of the built-in one.
            settings.disable.push(Component::NetworkPolicy);
        }
        Ok((cluster, settings))
    }
}

impl Target {
    const NAMES: [&str; 3] = ["server", "kubeconfig", "discovery-token-ca-cert-hash"];

    fn or(self, other: Self) -> Self {
        let hashes = Some(self.discovery_token_ca_cert_hash).filter(|hashes| !hashes.is_empty());
        Self {
            server: self.server.or(other.server),
            kubeconfig: self.kubeconfig.or(other.kubeconfig),
            discovery_token_ca_cert_hash: hashes.unwrap_or(other.discovery_token_ca_cert_hash),
        }
    }

    fn cluster(self, token: Option<&str>) -> Result<Cluster> {
        let hashes: Vec<KeyHash> =
            self.discovery_token_ca_cert_hash.iter().map(|text| text.parse()).collect::<Result<_>>()?;
        let server = match (self.server, self.kubeconfig) {
            (Some(server), None) => server,
            (None, Some(file)) if token.is_none() && hashes.is_empty() => {
                return Ok(Cluster::Other { kubeconfig: file.into() });
            }
            _ => bail!("give either --server and --token, or --kubeconfig"),
        };
        let url = server.parse().ok().filter(|url: &Uri| url.scheme_str() == Some("https"));
        let server = url.with_context(|| format!("--server: {server:?} is not https://HOST:PORT"))?;
        if hashes.is_empty() {
            ensure!(!token.is_some_and(is_bearer), "--token: a token of kubeadm needs --discovery-token-ca-cert-hash");
            return Ok(Cluster::Raftsman { server, token: token.map(str::parse).transpose()? });
        }
        ensure!(token.is_none_or(is_bearer), "--token: not a token that `kubeadm token create` printed");
        Ok(Cluster::Kubeadm { server, token: token.map(str::to_owned), hashes })
    }
}

/// The first address of `--node-ip` is the advertised one, as for kubelet.
fn with_node_ip(mut settings: Settings) -> Settings {
    settings.advertise_address = settings.advertise_address.or(settings.node_ip.first().copied());
    settings
}

fn read_file(path: &Path) -> Result<(Target, Settings)> {
    let mut table: Table = files::parse_toml(&files::read(path)?)?;
    let target: Table =
        Target::NAMES.into_iter().filter_map(|name| Some((name.to_owned(), table.remove(name)?))).collect();
    Ok((target.try_into()?, table.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let config = Some(file.path().to_owned());
        let arguments = Arguments { config, target: Target::default(), settings: Settings::default() };
        arguments.read().map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_of_servers_and_unprotected_connections_are_rejected() {
        assert_eq!(read("server = 'https://a:1'\nnode-name = 'b'"), Ok(()));
        for (text, error) in [
            ("server = 'https://a:1'\nno-node = true", "--no-node is only for servers"),
            ("server = 'http://a:1'", "--server: \"http://a:1\" is not https://HOST:PORT"),
            (
                "server = 'https://a:1'\ntoken = 'abcdef.0123456789abcdef.0'",
                "--token: not a token that `raftsman token create` printed",
            ),
            (include_str!("../../../packaging/agent.toml"), "give either --server and --token, or --kubeconfig"),
        ] {
            assert_eq!(read(text).unwrap_err(), error);
        }
    }

    #[test]
    fn an_error_in_a_configuration_file_does_not_quote_the_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "node-name = 'a'\ntoken = abcdef.0123456789abcdef\n").unwrap();
        for error in [read_file(file.path()).err(), Settings::read(file.path()).err()] {
            let message = format!("{:#}", error.unwrap());
            assert!(message.contains("line 2") && !message.contains("0123456789"), "{message}");
        }
    }

    #[test]
    fn a_token_of_kubeadm_needs_the_hash_of_the_ca() {
        let join = |token: &str, hashes: &str| {
            read(&format!("server = 'https://a:1'\ntoken = '{token}'\ndiscovery-token-ca-cert-hash = [{hashes}]"))
        };
        let (valid, hash) = ("abcdef.0123456789abcdef", format!("'sha256:{:064}'", 0));
        assert_eq!(join(valid, &hash), Ok(()));
        for (token, hashes, error) in [
            (valid, "", "--token: a token of kubeadm needs --discovery-token-ca-cert-hash"),
            (valid, "'md5:00'", "--discovery-token-ca-cert-hash: \"md5:00\" is not sha256:HEX"),
            ("abcdef", hash.as_str(), "--token: not a token that `kubeadm token create` printed"),
        ] {
            assert_eq!(join(token, hashes).unwrap_err(), error);
        }
    }
}
