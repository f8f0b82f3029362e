//! Settings of `raftsman server`: flags, and the same names in a TOML file; a flag wins over the file.

use super::{Component, DATA_DIR, PEER_PORT, PodNetwork};
use crate::files;
use anyhow::{Context, Result};
use api::registry::alloc::Networks;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

/// Flags of `raftsman server`; each is also a key of the file, with the same name. Unknown keys are errors.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Settings {
    /// Directory for all persistent data [default: /var/lib/raftsman]
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address on which the API is served [default: 127.0.0.1]
    #[arg(long)]
    pub(crate) bind_address: Option<IpAddr>,
    /// Port on which the API is served [default: 6443]
    #[arg(long)]
    pub(crate) secure_port: Option<u16>,
    /// Address at which clients and other servers reach this server [default: the bind address]
    #[arg(long)]
    pub(crate) advertise_address: Option<IpAddr>,
    /// Unused address in the servers' network, which one of them serves and another one takes over when it fails
    #[arg(long)]
    pub(crate) virtual_address: Option<Ipv4Addr>,
    /// Additional name or address in the API's certificate; may be repeated
    #[arg(long)]
    pub(crate) tls_san: Vec<String>,
    /// This server's name in the cluster [default: default]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// All servers: NAME=PEER_URL,...; they use mutual TLS with the keys of DATA_DIR/pki
    #[arg(long)]
    pub(crate) initial_cluster: Option<String>,
    /// URLs on which this server's store serves the other servers, comma-separated
    #[arg(long)]
    pub(crate) listen_peer_urls: Option<String>,
    /// Port on which this server's store serves servers that join later [default: 2380]
    #[arg(long)]
    pub(crate) peer_port: Option<u16>,
    /// Join the cluster at this URL, which `raftsman member add` printed; later starts need neither it nor the token
    #[arg(long, value_name = "URL")]
    pub(crate) join: Option<String>,
    /// The token that `raftsman member add` printed; all users of this machine can read a flag, so prefer the variable
    #[arg(long, env = "RAFTSMAN_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Write only formats up to this cluster version, so that the previous release can still read them
    #[arg(long, value_name = "VERSION")]
    pub(crate) max_cluster_version: Option<u8>,
    /// Port on which new servers join this one; open only after `raftsman member add` [default: 2390]
    #[arg(long)]
    pub(crate) join_port: Option<u16>,
    /// Keep the state in this etcd cluster instead of a store of this server: its URLs, comma-separated
    #[arg(long, value_name = "URLS")]
    pub(crate) etcd_servers: Option<String>,
    /// CA of the certificates of etcd
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_cafile: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_certfile: Option<PathBuf>,
    /// Key of that certificate
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_keyfile: Option<PathBuf>,
    /// Networks for the cluster addresses of services, at most one per address family, comma-separated [default: 10.96.0.0/16]
    #[arg(long)]
    pub(crate) service_cidr: Option<Networks>,
    /// Range for the node ports of services [default: 30000-32767]
    #[arg(long)]
    pub(crate) service_node_port_range: Option<String>,
    /// Share the API server's capacity by priority levels and flow schemas [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) enable_priority_and_fairness: Option<bool>,
    /// Total size of objects above which writes that add data are rejected; 0 for no limit [default: a quarter of the memory]
    #[arg(long, value_name = "BYTES")]
    pub(crate) max_stored_bytes: Option<u64>,
    /// Built-in APIs to switch on or off, comma-separated: GROUP/VERSION[/RESOURCE]=BOOL, api/beta=BOOL, api/all=BOOL
    #[arg(long, value_name = "KEY=BOOL", value_delimiter = ',')]
    pub(crate) runtime_config: Vec<String>,
    /// File with the keys that encrypt objects in the store, as for kube-apiserver [default: DATA_DIR/pki/encryption.yaml]
    #[arg(long, value_name = "FILE")]
    pub(crate) encryption_provider_config: Option<PathBuf>,
    /// Use changes of that file without a restart
    #[arg(long)]
    pub(crate) encryption_provider_config_automatic_reload: bool,
    /// Encrypt Secrets in the store with a generated key, in DATA_DIR/pki/encryption.yaml
    #[arg(long, conflicts_with = "encryption_provider_config")]
    pub(crate) secrets_encryption: bool,
    /// Issuer of service-account tokens [default: https://kubernetes.default.svc.cluster.local]
    #[arg(long, value_name = "URL")]
    pub(crate) service_account_issuer: Option<String>,
    /// Audiences for which service-account tokens are accepted, comma-separated [default: the issuer]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) api_audiences: Vec<String>,
    /// Make the default token of a pod valid for a year, for programs that read it only once [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) service_account_extend_token_expiration: Option<bool>,
    /// Longest lifetime that a request for a service-account token gets, at least 1h [default: no limit]
    #[arg(long, value_name = "DURATION")]
    pub(crate) service_account_max_token_expiration: Option<String>,
    /// Published URL of the keys that verify service-account tokens [default: at the address of this server]
    #[arg(long, value_name = "URL")]
    pub(crate) service_account_jwks_uri: Option<String>,
    /// Do not verify the serving certificates of kubelets, which kubeadm leaves self-signed [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) kubelet_insecure_tls: Option<bool>,
    /// Issuers of tokens (OpenID Connect), as an AuthenticationConfiguration of kube-apiserver
    #[arg(long, value_name = "FILE")]
    pub(crate) authentication_config: Option<PathBuf>,
    /// URL of an OpenID Connect issuer whose tokens are accepted
    #[arg(long, value_name = "URL")]
    pub(crate) oidc_issuer_url: Option<String>,
    /// Audience that its tokens must have
    #[arg(long, value_name = "ID")]
    pub(crate) oidc_client_id: Option<String>,
    /// CA of the issuer [default: those of the system]
    #[arg(long, value_name = "FILE")]
    pub(crate) oidc_ca_file: Option<PathBuf>,
    /// Claim with the name of the user [default: sub]
    #[arg(long, value_name = "CLAIM")]
    pub(crate) oidc_username_claim: Option<String>,
    /// Prefix of these names; - for none [default: ISSUER#, or none for the claim email]
    #[arg(long, value_name = "PREFIX")]
    pub(crate) oidc_username_prefix: Option<String>,
    /// Claim with the groups of the user
    #[arg(long, value_name = "CLAIM")]
    pub(crate) oidc_groups_claim: Option<String>,
    /// Prefix of these groups
    #[arg(long, value_name = "PREFIX")]
    pub(crate) oidc_groups_prefix: Option<String>,
    /// Kubeconfig of a webhook that reviews unknown tokens
    #[arg(long, value_name = "FILE")]
    pub(crate) authentication_token_webhook_config_file: Option<PathBuf>,
    /// Order of authorizers and webhooks, as an AuthorizationConfiguration of kube-apiserver
    #[arg(long, value_name = "FILE")]
    pub(crate) authorization_config: Option<PathBuf>,
    /// Kubeconfig of a webhook that reviews requests which RBAC does not allow
    #[arg(long, value_name = "FILE")]
    pub(crate) authorization_webhook_config_file: Option<PathBuf>,
    /// Admission plugins to run besides the default ones, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Default admission plugins not to run, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) disable_admission_plugins: Vec<String>,
    /// Settings of admission plugins, as an AdmissionConfiguration of kube-apiserver
    #[arg(long, value_name = "FILE")]
    pub(crate) admission_control_config_file: Option<PathBuf>,
    /// Policy that selects the requests to log, in the format of kube-apiserver
    #[arg(long, value_name = "FILE")]
    pub(crate) audit_policy_file: Option<PathBuf>,
    /// File to which requests are logged; - is the standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) audit_log_path: Option<PathBuf>,
    /// Size in megabytes at which the audit log is replaced; 0 for no limit [default: 100]
    #[arg(long)]
    pub(crate) audit_log_maxsize: Option<u64>,
    /// Number of old audit logs to keep; 0 for no limit [default: 100]
    #[arg(long)]
    pub(crate) audit_log_maxbackup: Option<usize>,
    /// Days to keep old audit logs; 0 for no limit [default: 366]
    #[arg(long)]
    pub(crate) audit_log_maxage: Option<u32>,
    /// Compress old audit logs
    #[arg(long)]
    pub(crate) audit_log_compress: bool,
    /// Format of the audit log: json or legacy [default: json]
    #[arg(long)]
    pub(crate) audit_log_format: Option<String>,
    /// Responses wait for the audit log: batch, blocking or blocking-strict [default: blocking]
    #[arg(long)]
    pub(crate) audit_log_mode: Option<String>,
    /// This node's name [default: the host's name]
    #[arg(long)]
    pub(crate) node_name: Option<String>,
    /// Addresses of this node, one per family: the advertised one, and a second one [default: that of the default route]
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) node_ip: Vec<IpAddr>,
    /// Run no containers here
    #[arg(long)]
    pub(crate) no_node: bool,
    /// File with a KubeletConfiguration: reserved resources, eviction, static pods and other settings of this node
    #[arg(long)]
    pub(crate) kubelet_config: Option<PathBuf>,
    /// File or directory with a CredentialProviderConfig: plugins that return credentials for image registries
    #[arg(long)]
    pub(crate) image_credential_provider_config: Option<PathBuf>,
    /// Directory with the programs of those plugins
    #[arg(long)]
    pub(crate) image_credential_provider_bin_dir: Option<PathBuf>,
    /// Socket of the container runtime (CRI v1) [default: a containerd that this server starts]
    #[arg(long)]
    pub(crate) container_runtime_endpoint: Option<String>,
    /// Networks for the addresses of this node's pods, comma-separated [default: parts of --cluster-cidr]
    #[arg(long)]
    pub(crate) pod_cidr: Option<Networks>,
    /// Networks for the addresses of all pods, at most one per address family [default: 10.42.0.0/16]
    #[arg(long, value_delimiter = ',')]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) cluster_cidr: Vec<ipnet::IpNet>,
    /// Prefix length of each node's part of the IPv4 network [default: 24]
    #[arg(long)]
    pub(crate) node_cidr_mask_size: Option<u8>,
    /// Connection to the pods of other nodes [default: auto; cni for an agent of another control plane]
    #[arg(long)]
    pub(crate) pod_network: Option<PodNetwork>,
    /// Server from which the images of a registry are pulled first; may be repeated
    #[arg(long, value_name = "REGISTRY=URL")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) registry_mirror: Vec<String>,
    /// Port on which the node agent is served [default: 10250]
    #[arg(long)]
    pub(crate) kubelet_port: Option<u16>,
    /// Simulate this many nodes: hollow-0 and so on, or hollow-NAME-0 on a server with a --name (hashed unless it is a short DNS label)
    #[arg(long)]
    pub(crate) hollow_nodes: Option<usize>,
    /// Controllers to run, comma-separated: * for all, NAME for one, -NAME to leave one out [default: *]
    #[arg(long, value_delimiter = ',', allow_hyphen_values = true)]
    pub(crate) controllers: Vec<String>,
    /// File with a KubeSchedulerConfiguration: profiles, plugins and extenders of the scheduler
    #[arg(long)]
    pub(crate) scheduler_config: Option<PathBuf>,
    /// Component that does not run here, because another program takes its place; may be repeated
    #[arg(long, value_delimiter = ',')]
    pub(crate) disable: Vec<Component>,
    /// Mechanism of the service proxy: nftables, iptables, ipvs, userspace, or auto [default: auto]
    #[arg(long, value_name = "MODE")]
    pub(crate) proxy_mode: Option<String>,
    /// Name servers of pods, comma-separated [default: the built-in one]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) cluster_dns: Vec<IpAddr>,
    /// Directory of regular backups [default: DATA_DIR/backups]
    #[arg(long)]
    pub(crate) backup_dir: Option<PathBuf>,
    /// Time between two backups, such as 12h; 0 turns them off [default: 24h]
    #[arg(long)]
    pub(crate) backup_interval: Option<String>,
    /// Number of regular backups to keep [default: 7]
    #[arg(long)]
    pub(crate) backup_count: Option<usize>,
    /// Format of the log: text or json [default: text]
    #[arg(long)]
    pub(crate) log_format: Option<String>,
}

impl Settings {
    /// Reads a file.
    ///
    /// # Errors
    /// It cannot be read, is no TOML, or has a key that is not known; the error names file and key.
    pub(crate) fn read(path: &std::path::Path) -> Result<Self> {
        files::parse_toml(&files::read(path)?).with_context(|| format!("configuration file {}", path.display()))
    }

    /// Fills in settings that are missing here from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            data_dir: self.data_dir.or(other.data_dir),
            bind_address: self.bind_address.or(other.bind_address),
            secure_port: self.secure_port.or(other.secure_port),
            advertise_address: self.advertise_address.or(other.advertise_address),
            virtual_address: self.virtual_address.or(other.virtual_address),
            tls_san: if self.tls_san.is_empty() { other.tls_san } else { self.tls_san },
            name: self.name.or(other.name),
            initial_cluster: self.initial_cluster.or(other.initial_cluster),
            listen_peer_urls: self.listen_peer_urls.or(other.listen_peer_urls),
            peer_port: self.peer_port.or(other.peer_port),
            join: self.join.or(other.join),
            token: self.token.or(other.token),
            max_cluster_version: self.max_cluster_version.or(other.max_cluster_version),
            join_port: self.join_port.or(other.join_port),
            etcd_servers: self.etcd_servers.or(other.etcd_servers),
            etcd_cafile: self.etcd_cafile.or(other.etcd_cafile),
            etcd_certfile: self.etcd_certfile.or(other.etcd_certfile),
            etcd_keyfile: self.etcd_keyfile.or(other.etcd_keyfile),
            service_cidr: self.service_cidr.or(other.service_cidr),
            service_node_port_range: self.service_node_port_range.or(other.service_node_port_range),
            enable_priority_and_fairness: self.enable_priority_and_fairness.or(other.enable_priority_and_fairness),
            max_stored_bytes: self.max_stored_bytes.or(other.max_stored_bytes),
            runtime_config: if self.runtime_config.is_empty() { other.runtime_config } else { self.runtime_config },
            encryption_provider_config: self.encryption_provider_config.or(other.encryption_provider_config),
            encryption_provider_config_automatic_reload: self.encryption_provider_config_automatic_reload
                || other.encryption_provider_config_automatic_reload,
            secrets_encryption: self.secrets_encryption || other.secrets_encryption,
            service_account_issuer: self.service_account_issuer.or(other.service_account_issuer),
            api_audiences: if self.api_audiences.is_empty() { other.api_audiences } else { self.api_audiences },
            service_account_extend_token_expiration: self
                .service_account_extend_token_expiration
                .or(other.service_account_extend_token_expiration),
            service_account_max_token_expiration: self
                .service_account_max_token_expiration
                .or(other.service_account_max_token_expiration),
            service_account_jwks_uri: self.service_account_jwks_uri.or(other.service_account_jwks_uri),
            kubelet_insecure_tls: self.kubelet_insecure_tls.or(other.kubelet_insecure_tls),
            authentication_config: self.authentication_config.or(other.authentication_config),
            oidc_issuer_url: self.oidc_issuer_url.or(other.oidc_issuer_url),
            oidc_client_id: self.oidc_client_id.or(other.oidc_client_id),
            oidc_ca_file: self.oidc_ca_file.or(other.oidc_ca_file),
            oidc_username_claim: self.oidc_username_claim.or(other.oidc_username_claim),
            oidc_username_prefix: self.oidc_username_prefix.or(other.oidc_username_prefix),
            oidc_groups_claim: self.oidc_groups_claim.or(other.oidc_groups_claim),
            oidc_groups_prefix: self.oidc_groups_prefix.or(other.oidc_groups_prefix),
            authentication_token_webhook_config_file: self
                .authentication_token_webhook_config_file
                .or(other.authentication_token_webhook_config_file),
            authorization_config: self.authorization_config.or(other.authorization_config),
            authorization_webhook_config_file: self
                .authorization_webhook_config_file
                .or(other.authorization_webhook_config_file),
            enable_admission_plugins: if self.enable_admission_plugins.is_empty() {
                other.enable_admission_plugins
            } else {
                self.enable_admission_plugins
            },
            disable_admission_plugins: if self.disable_admission_plugins.is_empty() {
                other.disable_admission_plugins
            } else {
                self.disable_admission_plugins
            },
            admission_control_config_file: self.admission_control_config_file.or(other.admission_control_config_file),
            audit_policy_file: self.audit_policy_file.or(other.audit_policy_file),
            audit_log_path: self.audit_log_path.or(other.audit_log_path),
            audit_log_maxsize: self.audit_log_maxsize.or(other.audit_log_maxsize),
            audit_log_maxbackup: self.audit_log_maxbackup.or(other.audit_log_maxbackup),
            audit_log_maxage: self.audit_log_maxage.or(other.audit_log_maxage),
            audit_log_compress: self.audit_log_compress || other.audit_log_compress,
            audit_log_format: self.audit_log_format.or(other.audit_log_format),
            audit_log_mode: self.audit_log_mode.or(other.audit_log_mode),
            node_name: self.node_name.or(other.node_name),
            node_ip: if self.node_ip.is_empty() { other.node_ip } else { self.node_ip },
            kubelet_config: self.kubelet_config.or(other.kubelet_config),
            image_credential_provider_config: self
                .image_credential_provider_config
                .or(other.image_credential_provider_config),
            image_credential_provider_bin_dir: self
                .image_credential_provider_bin_dir
                .or(other.image_credential_provider_bin_dir),
            no_node: self.no_node || other.no_node,
            container_runtime_endpoint: self.container_runtime_endpoint.or(other.container_runtime_endpoint),
            pod_cidr: self.pod_cidr.or(other.pod_cidr),
            cluster_cidr: if self.cluster_cidr.is_empty() { other.cluster_cidr } else { self.cluster_cidr },
            node_cidr_mask_size: self.node_cidr_mask_size.or(other.node_cidr_mask_size),
            pod_network: self.pod_network.or(other.pod_network),
            registry_mirror: if self.registry_mirror.is_empty() { other.registry_mirror } else { self.registry_mirror },
            kubelet_port: self.kubelet_port.or(other.kubelet_port),
            hollow_nodes: self.hollow_nodes.or(other.hollow_nodes),
            controllers: if self.controllers.is_empty() { other.controllers } else { self.controllers },
            scheduler_config: self.scheduler_config.or(other.scheduler_config),
            disable: if self.disable.is_empty() { other.disable } else { self.disable },
            proxy_mode: self.proxy_mode.or(other.proxy_mode),
            cluster_dns: if self.cluster_dns.is_empty() { other.cluster_dns } else { self.cluster_dns },
            backup_dir: self.backup_dir.or(other.backup_dir),
            backup_interval: self.backup_interval.or(other.backup_interval),
            backup_count: self.backup_count.or(other.backup_count),
            log_format: self.log_format.or(other.log_format),
        }
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| DATA_DIR.into())
    }

    pub(crate) fn peer_port(&self) -> u16 {
        self.peer_port.unwrap_or(PEER_PORT)
    }

    /// The settings as a configuration file, without those that count once.
    pub(crate) fn to_toml(&self) -> Result<String> {
        let mut kept = Self { join: None, token: None, ..self.clone() };
        let paths = [
            &mut kept.data_dir,
            &mut kept.backup_dir,
            &mut kept.encryption_provider_config,
            &mut kept.authentication_config,
            &mut kept.oidc_ca_file,
            &mut kept.authentication_token_webhook_config_file,
            &mut kept.authorization_config,
            &mut kept.authorization_webhook_config_file,
            &mut kept.admission_control_config_file,
            &mut kept.audit_policy_file,
            &mut kept.scheduler_config,
            &mut kept.kubelet_config,
            &mut kept.image_credential_provider_config,
            &mut kept.image_credential_provider_bin_dir,
        ];
        for path in paths.into_iter().flatten() {
            // Backups and restores read it from another directory.
            *path = std::path::absolute(&path)?;
        }
        toml::to_string(&kept).context("settings that cannot be written as TOML")
    }
}
