//! Settings of `raftsman agent`: those of a server that concern its node, and the cluster to join.

use crate::config::{PodNetwork, Settings};
use crate::files;
use crate::token::Token;
use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, Args};
use http::Uri;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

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
    "kubeconfig",
    "kubelet-config",
    "kubelet-port",
    "log-format",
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
    /// A server of the cluster, such as https://192.0.2.1:6443; the agent finds the others
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Join another control plane instead, with the credentials of this node or with those for TLS bootstrapping
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,
    #[command(flatten)]
    settings: Settings,
}

/// The control plane of an agent.
pub(super) enum Cluster {
    /// The token is needed only until the agent has its certificate.
    Raftsman { server: Uri, token: Option<Token> },
    /// Any control plane. The agent replaces only the kubelet.
    Other { kubeconfig: PathBuf },
}

fn describe(flag: Arg) -> Arg {
    match flag.get_long().unwrap_or_default() {
        "data-dir" => flag.help(format!("Directory for keys, containers and volumes [default: {DATA_DIR}]")),
        "token" => {
            flag.help("The token that `raftsman token create` printed").env("RAFTSMAN_TOKEN").hide_env_values(true)
        }
        "advertise-address" => {
            flag.help("Address of this node [default: the one that leads to the server]").visible_alias("node-ip")
        }
        "bind-address" => flag.help("Address on which the node agent is served [default: that of this node]"),
        name if FLAGS.contains(&name) => flag,
        _ => flag.hide(true),
    }
}

impl Arguments {
    pub(super) fn read(self) -> Result<(Cluster, Settings)> {
        let read = |path: &Path| read_file(path).with_context(|| format!("configuration file {}", path.display()));
        let (server, kubeconfig, file) = self.config.as_deref().map(read).transpose()?.unwrap_or_default();
        let mut settings = self.settings.or(file);
        let unset = Table::try_from(Settings::default())?;
        for (name, value) in Table::try_from(&settings)? {
            ensure!(FLAGS.contains(&name.as_str()) || unset.get(&name) == Some(&value), "--{name} is only for servers");
        }
        settings.data_dir = Some(std::path::absolute(settings.data_dir.unwrap_or_else(|| DATA_DIR.into()))?);
        let token = settings.token.as_deref().map(str::parse).transpose()?;
        let cluster = match (self.server.or(server), self.kubeconfig.or(kubeconfig)) {
            (Some(server), None) => {
                let url = server.parse().ok().filter(|url: &Uri| url.scheme_str() == Some("https"));
                Cluster::Raftsman {
                    server: url.with_context(|| format!("--server: {server:?} is not https://HOST:PORT"))?,
                    token,
                }
            }
            (None, Some(kubeconfig)) if token.is_none() => {
                settings.pod_network.get_or_insert(PodNetwork::Cni);
                Cluster::Other { kubeconfig: kubeconfig.into() }
            }
            _ => bail!("give either --server and --token, or --kubeconfig"),
        };
        Ok((cluster, settings))
    }
}

/// Returns `server`, `kubeconfig` and the other settings.
fn read_file(path: &Path) -> Result<(Option<String>, Option<String>, Settings)> {
    let mut table: Table = files::read(path)?.parse()?;
    let [server, kubeconfig] = ["server", "kubeconfig"].map(|key| table.remove(key).map(Value::try_into).transpose());
    Ok((server?, kubeconfig?, table.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let config = Some(file.path().to_owned());
        let arguments = Arguments { config, server: None, kubeconfig: None, settings: Settings::default() };
        arguments.read().map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_of_servers_and_unprotected_connections_are_rejected() {
        assert_eq!(read("server = 'https://a:1'\nnode-name = 'b'"), Ok(()));
        for (text, error) in [
            ("server = 'https://a:1'\nno-node = true", "--no-node is only for servers"),
            ("server = 'http://a:1'", "--server: \"http://a:1\" is not https://HOST:PORT"),
            ("token = 'abcdef.0123456789abcdef'", "--token: not a token that `raftsman token create` printed"),
            (include_str!("../../../packaging/agent.toml"), "give either --server and --token, or --kubeconfig"),
        ] {
            assert_eq!(read(text).unwrap_err(), error);
        }
    }
}
