//! Settings of node agents.

use crate::KubeletConfig;
use crate::credential_providers::CredentialProviders;
use crate::logs::folders::LogFolders;
use crate::memory::MachineMemory;
use api_client::isolation::{Enforcement, SandboxAddresses};
use api_machinery::names::is_dns1123_label;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Settings of one agent.
#[derive(Clone, Debug)]
pub struct Options {
    pub node_name: String,
    /// Address at which other machines reach the node.
    pub node_ip: IpAddr,
    /// Its address of the other IP family, for node ports and load balancers.
    pub second_ip: Option<IpAddr>,
    /// Port of the agent's server; 0 if it has none.
    pub server_port: u16,
    /// Labels in addition to those that every node has.
    pub labels: BTreeMap<String, String>,
    /// Resources of the machine.
    pub capacity: Capacity,
    /// The agent's server, which returns container logs; `None` to start none.
    pub server: Option<ServerOptions>,
    /// Settings for real containers; `None` for simulated nodes, whose containers have no files, environment or probes.
    pub real: Option<Real>,
}

impl Options {
    /// Makes the server accept only client certificates of the `clientCAFile` of the KubeletConfiguration, if that is set.
    pub fn use_client_ca_file(&mut self) {
        let file = self.real.as_ref().and_then(|real| real.kubelet.client_ca_file.clone());
        let (Some(file), Some(server)) = (file, self.server.as_mut()) else { return };
        let source = server.certificates.clone();
        server.certificates = CertificateSource::new(move || {
            let client_ca_pem =
                std::fs::read(&file).map_err(|error| format!("failed to read {}: {error}", file.display()))?;
            Ok(Certificates { client_ca_pem, ..source.read()? })
        });
    }

    /// Makes the server ask the API server about the group of Raftsman's servers, as about any other. For nodes of other clusters.
    pub fn review_kubelet_clients(&mut self) {
        if let Some(real) = &mut self.real {
            Arc::make_mut(&mut real.kubelet).restrictions.reviews_kubelet_clients = true;
        }
    }

    /// Makes the server listen on the `address` of the KubeletConfiguration, unless `--bind-address` names a single address.
    pub fn use_kubelet_address(&mut self, bind_address: Option<IpAddr>) {
        if let Some(address) = self.real.as_ref().and_then(|real| real.kubelet.listen_address(bind_address))
            && let Some(server) = &mut self.server
        {
            server.listen.set_ip(address);
        }
    }

    /// The addresses of the node, one for each of its IP families.
    pub(crate) fn node_ips(&self) -> Vec<String> {
        std::iter::once(self.node_ip).chain(self.second_ip).map(|ip| ip.to_string()).collect()
    }

    /// True if NetworkPolicies would not apply to a new pod: their rules are out of date, or the task that updates them has ended.
    pub(crate) fn is_firewall_failing(&self) -> bool {
        let firewall = self.real.as_ref().and_then(|real| real.firewall.as_ref());
        firewall.is_some_and(|is_current| is_current.has_changed().is_err() || !*is_current.borrow())
    }

    /// Resources that pods may request together.
    pub(crate) fn allocatable(&self) -> Capacity {
        let Some(real) = &self.real else { return self.capacity.clone() };
        let mut rest = real.kubelet.allocatable(&self.capacity);
        rest.memory_bytes = rest.memory_bytes.saturating_sub(real.memory.huge_pages.values().sum());
        rest
    }
}

/// Address and certificates of the agent's server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The kubelet's port is 10250.
    pub listen: SocketAddr,
    pub certificates: CertificateSource,
}

/// Certificates of the agent's server.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    /// PEM, that of the server first.
    pub certificate_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    /// CA of the client certificates that the server accepts.
    pub client_ca_pem: Vec<u8>,
}

/// Returns the present certificates, or the message of an error. Called for each connection, so that certificates can be replaced
/// while the agent runs.
#[derive(Clone)]
pub struct CertificateSource(Arc<dyn Fn() -> Result<Certificates, String> + Send + Sync>);

impl CertificateSource {
    pub fn new(read: impl Fn() -> Result<Certificates, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    pub(crate) fn read(&self) -> Result<Certificates, String> {
        (self.0)()
    }
}

impl std::fmt::Debug for CertificateSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateSource")
    }
}

/// Settings of a node with real containers.
#[derive(Clone, Debug)]
pub struct Real {
    /// The agent's folder. The volumes of a pod are in `pods/UID` below it.
    pub root: PathBuf,
    pub kubelet: Arc<KubeletConfig>,
    pub memory: Arc<MachineMemory>,
    pub credential_providers: Arc<CredentialProviders>,
    /// DNS domain of the services, such as `cluster.local`.
    pub cluster_domain: String,
    /// Name servers of the cluster; if empty, pods use those of the host.
    pub cluster_dns: Vec<IpAddr>,
    /// True while the rules of NetworkPolicies are up to date; `None` if this process does not enforce them.
    pub firewall: Option<watch::Receiver<bool>>,
    /// The workers of pods record their addresses here, for the firewall.
    pub sandboxes: watch::Sender<SandboxAddresses>,
    /// The firewall records its policies here, for the workers of new pods.
    pub enforcement: watch::Sender<Enforcement>,
    /// True to mount memory file systems for secrets and tokens, and read-only sources for read-only mounts. False only in tests.
    pub may_mount: bool,
    /// True if AppArmor is enabled in the kernel.
    pub has_app_armor: bool,
}

impl Real {
    pub(crate) fn logs(&self) -> LogFolders {
        LogFolders::new(&self.root, self.kubelet.pod_logs_dir.clone())
    }
}

/// Resources that a node offers to its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub milli_cpu: u64,
    pub memory_bytes: u64,
    pub ephemeral_storage_bytes: u64,
    pub pods: u64,
}

/// Settings of simulated nodes.
#[derive(Clone, Debug)]
pub struct HollowOptions {
    /// Nodes are named with this prefix and a number.
    pub name_prefix: String,
    /// Capacity of each node.
    pub capacity: Capacity,
    /// Time that a container takes to start.
    pub start_latency: Duration,
    /// Container starts that fail, per thousand.
    pub failures_per_mille: u32,
}

impl HollowOptions {
    /// The defaults, with node names that differ from those of other servers.
    pub fn of_server(name: &str) -> Self {
        // The name of a node is also the value of a label. A server can have any name.
        let readable = format!("hollow-{name}-");
        let name_prefix = if is_dns1123_label(&format!("{readable}{}", u32::MAX)).is_empty() {
            readable
        } else {
            format!("hollow-{}-", hex::encode(&Sha256::digest(name)[..5]))
        };
        Self { name_prefix, ..Self::default() }
    }
}

impl Default for HollowOptions {
    fn default() -> Self {
        Self {
            name_prefix: "hollow-".to_owned(),
            capacity: Capacity {
                milli_cpu: 32_000,
                memory_bytes: 256 << 30,
                ephemeral_storage_bytes: 1 << 40,
                pods: 110,
            },
            start_latency: Duration::ZERO,
            failures_per_mille: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_the_kubelet_applies_unless_the_flag_names_one() {
        let listen = |config: &str, flag: Option<[u8; 4]>| {
            let (mut options, real) = crate::testing::options(std::path::Path::new("unused"));
            options.real = Some(Real { kubelet: Arc::new(crate::testing::kubelet_config(config).unwrap()), ..real });
            let certificates = CertificateSource::new(|| Err(String::new()));
            options.server = Some(ServerOptions { listen: SocketAddr::new(options.node_ip, 1), certificates });
            options.use_kubelet_address(flag.map(IpAddr::from));
            options.server.unwrap().listen.to_string()
        };
        assert_eq!(listen("address: 127.0.0.1", None), "127.0.0.1:1");
        assert_eq!(listen("address: 127.0.0.1", Some([0; 4])), "127.0.0.1:1");
        assert_eq!(listen("address: 127.0.0.1", Some([192, 0, 2, 1])), "192.0.2.1:1");
        assert_eq!(listen("address: 0.0.0.0", None), "192.0.2.1:1");
    }

    #[test]
    fn the_client_ca_file_replaces_the_ca_of_the_api_server() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("clients.crt"), "clients").unwrap();
        let client_ca = |name: &str| {
            let config = serde_json::json!({
                "apiVersion": "kubelet.config.k8s.io/v1beta1",
                "kind": "KubeletConfiguration",
                "authentication": {"x509": {"clientCAFile": name}},
            });
            let file = folder.path().join("kubelet.json");
            std::fs::write(&file, config.to_string()).unwrap();
            let (mut options, real) = crate::testing::options(folder.path());
            options.real = Some(Real { kubelet: Arc::new(KubeletConfig::read(&file).unwrap()), ..real });
            let certificates = CertificateSource::new(|| {
                Ok(Certificates {
                    certificate_pem: Vec::new(),
                    key_pem: Vec::new(),
                    client_ca_pem: b"servers".to_vec(),
                })
            });
            options.server = Some(ServerOptions { listen: SocketAddr::new(options.node_ip, 0), certificates });
            options.use_client_ca_file();
            options.server.unwrap().certificates.read().map(|found| found.client_ca_pem)
        };
        assert_eq!(client_ca("clients.crt").unwrap(), b"clients");
        assert_eq!(client_ca("").unwrap(), b"servers");
        assert!(client_ca("missing.crt").unwrap_err().starts_with("failed to read"));
    }

    #[test]
    fn simulated_nodes_have_valid_names_on_any_server() {
        let prefixes = ["s1", "S_1", &"s".repeat(60)].map(|name| HollowOptions::of_server(name).name_prefix);
        assert_eq!(prefixes, ["hollow-s1-", "hollow-7f37d047e0-", "hollow-b577fa8952-"]);
    }
}
