//! `raftsman check`: reports the requirements that this machine does not meet, without starting anything.

mod disk;
mod kernel;
mod runc;

use crate::config::{Component, Config, PodNetwork, Settings};
use crate::{agent, network, runtimes};
use anyhow::{Result, ensure};
use clap::Args;
use ipnet::IpNet;
use node::pod_network::host;
use node::programs;
use node::{KubeletConfig, Tools, find_program};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

/// Flags of `raftsman check`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Check for `raftsman agent` instead of `raftsman server`
    #[arg(long)]
    agent: bool,
    /// The configuration file of the server
    #[arg(long, conflicts_with = "agent")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

/// The result of one check.
pub(crate) struct Finding {
    subject: String,
    /// A description in both cases.
    outcome: Result<String, String>,
    /// False if a failure is only a warning.
    is_required: bool,
}

impl Finding {
    fn required(subject: &str, outcome: Result<String, String>) -> Self {
        Self { subject: subject.to_owned(), outcome, is_required: true }
    }

    fn advised(subject: &str, outcome: Result<String, String>) -> Self {
        Self { is_required: false, ..Self::required(subject, outcome) }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (level, text) = match &self.outcome {
            Ok(text) => ("ok", text),
            Err(text) => (if self.is_required { "error" } else { "warning" }, text),
        };
        write!(out, "{level:8} {:18} {text}", self.subject)
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let file = arguments.config.as_deref().map(Settings::read).transpose()?.unwrap_or_default();
    let findings = findings(arguments.settings.or(file), arguments.agent)?;
    for finding in &findings {
        println!("{finding}");
    }
    require(findings)
}

/// Runs all checks for a server or an agent with these settings.
pub(crate) fn findings(mut settings: Settings, is_agent: bool) -> Result<Vec<Finding>> {
    if is_agent {
        settings.data_dir.get_or_insert_with(|| agent::DATA_DIR.into());
        settings.advertise_address = settings.advertise_address.or(settings.node_ip.first().copied());
        settings.bind_address.get_or_insert(Ipv4Addr::UNSPECIFIED.into());
    }
    let config = settings.resolve()?;
    let at = |port| SocketAddr::new(config.bind_address, port);
    let runtime = runtimes::one()?;
    let mut findings = vec![disk::space(&config.data_dir)];
    if !is_agent {
        findings.extend([disk::sync_time(&config.data_dir), port("--secure-port", at(config.secure_port))]);
        // A single server opens them only when another one is added.
        let later = [port("--peer-port", at(config.peer_port)), port("--join-port", at(config.join_port))];
        findings.extend(later.map(|finding| Finding { is_required: false, ..finding }));
        findings.push(runtime.block_on(networks(&config)));
    }
    if config.node.is_wanted {
        findings.push(kubelet_port(&config, Some(config.bind_address)));
        findings.extend(runtime.block_on(node(&config)));
    }
    Ok(findings)
}

/// Logs the warnings.
///
/// # Errors
/// All required checks that have failed.
pub(crate) fn require(findings: Vec<Finding>) -> Result<()> {
    let mut errors = Vec::new();
    for Finding { subject, outcome, is_required } in findings {
        match outcome {
            Ok(_) => {}
            Err(text) if is_required => errors.push(format!("{subject}: {text}")),
            Err(text) => tracing::warn!("{subject}: {text}"),
        }
    }
    ensure!(errors.is_empty(), "this machine does not meet the requirements: {}", errors.join("; "));
    Ok(())
}

async fn firewall(config: &Config) -> Finding {
    // deploy/up searches the report for this subject.
    const SUBJECT: &str = "network-policy";
    if !rustix::process::geteuid().is_root() {
        return Finding::advised(SUBJECT, Err("only root can check it".to_owned()));
    }
    let outcome = network::check_firewall(config).await.map(|()| "works".to_owned());
    Finding::required(SUBJECT, outcome.map_err(|error| format!("{error:#}")))
}

/// Checks the kernel and the programs that containers need.
pub(crate) async fn node(config: &Config) -> Vec<Finding> {
    let mut findings = kernel::findings();
    if config.proxy_mode == node_proxy::Mode::Ipvs && !config.disabled.contains(&Component::Proxy) {
        let outcome = node_proxy::check_ipvs().await.map(|()| "works".to_owned());
        findings.push(Finding::required("--proxy-mode ipvs", outcome.map_err(|error| error.to_string())));
    }
    if !config.disabled.contains(&Component::NetworkPolicy) {
        findings.push(firewall(config).await);
    }
    if let Some(socket) = &config.node.runtime_socket {
        let connected = tokio::net::UnixStream::connect(socket).await;
        let outcome = connected.map(|_| "listens".to_owned()).map_err(|error| format!("{}: {error}", socket.display()));
        // It may start later.
        findings.push(Finding::advised("container runtime", outcome));
        return findings;
    }
    let tools = Tools::find().map(|_| "containerd, runc and CNI plugins".to_owned());
    if tools.is_ok() {
        findings.push(runc::finding().await);
    }
    findings.push(Finding::required("container runtime", tools.map_err(|missing| missing.to_string())));
    if config.node.pod_network != PodNetwork::Cni {
        let path =
            |name| find_program(name).map(|path| path.display().to_string()).ok_or("is not installed".to_owned());
        findings.extend([Finding::required("ip", path("ip")), Finding::advised("iptables", path("iptables"))]);
        findings.push(Finding::advised("tc", path("tc")));
        let tables = programs::run("nft", &["list", "tables"]).await;
        findings
            .push(Finding::advised("nftables", tables.map(|_| "works".to_owned()).map_err(|error| error.to_string())));
    }
    findings
}

fn port(flag: &str, address: SocketAddr) -> Finding {
    let bound = TcpListener::bind(address).map(|_| format!("{address} is free"));
    Finding::required(flag, bound.map_err(|error| format!("cannot listen on {address}: {error}")))
}

/// Checks the address at which the node will listen. `bind_address` is the value of `--bind-address`.
pub(crate) fn kubelet_port(config: &Config, bind_address: Option<IpAddr>) -> Finding {
    let address = match config.node.kubelet_config.as_deref().map(KubeletConfig::read).transpose() {
        Ok(kubelet) => kubelet.and_then(|kubelet| kubelet.listen_address(bind_address)),
        Err(error) => return Finding::required("--kubelet-config", Err(error.to_string())),
    };
    port("--kubelet-port", SocketAddr::new(address.unwrap_or(config.bind_address), config.node.port))
}

/// Pods and Services would hide machines that have the same addresses.
async fn networks(config: &Config) -> Finding {
    let outcome = host::interfaces().await.map_err(|error| error.to_string()).and_then(|interfaces| {
        let own: Vec<IpNet> =
            config.pod_pools.iter().map(|pool| pool.network()).chain(config.service_cidr.iter()).collect();
        let foreign = interfaces.iter().filter(|interface| !interface.name.starts_with("raftsman"));
        let overlaps = |network: &&IpNet| own.iter().any(|own| own.contains(*network) || network.contains(own));
        match foreign.flat_map(|interface| &interface.addresses).find(overlaps) {
            Some(network) => Err(format!("{network} of this machine overlaps --cluster-cidr or --service-cidr")),
            None => Ok("pods and Services have their own".to_owned()),
        }
    });
    Finding::advised("networks", outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: DI-24
    #[test]
    fn all_failed_requirements_are_named_and_warnings_are_no_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let warning = || Finding::advised("slow", Err(String::new()));
        require(vec![warning(), port("--free", "127.0.0.1:0".parse().unwrap())]).unwrap();
        let findings =
            vec![port("--used", listener.local_addr().unwrap()), warning(), disk::sync_time("/proc/a".as_ref())];
        let error = require(findings).unwrap_err().to_string();
        assert!(
            error.contains("--used: cannot listen on") && error.contains("; disk speed: cannot write to /proc"),
            "{error}"
        );
    }

    #[test]
    fn the_port_of_the_node_is_checked_at_the_address_of_the_kubelet_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, file) = (folder.path(), folder.path().join("kubelet.yaml"));
        let content = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\naddress: 127.0.0.7";
        std::fs::write(&file, content).unwrap();
        for (flag, checked) in [("advertise-address", "127.0.0.7:"), ("bind-address", "192.0.2.1:")] {
            let text = format!("data-dir = {data_dir:?}\nkubelet-config = {file:?}\n{flag} = '192.0.2.1'");
            let settings = Settings { disable: vec![Component::NetworkPolicy], ..toml::from_str(&text).unwrap() };
            let all = findings(settings, true).unwrap();
            let finding = all.iter().find(|finding| finding.subject == "--kubelet-port").unwrap();
            assert!(finding.to_string().contains(checked), "{finding}");
        }
    }
}
