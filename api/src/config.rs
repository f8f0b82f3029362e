//! Configuration of an API server.

use crate::audit;
use crate::http::TlsMaterial;
use crate::runtime_config::RuntimeConfig;
use api_machinery::codec::{self, Format};
use api_storage::Storage;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Settings, keys and certificates of an API server. The caller reads files and flags.
#[derive(Clone)]
pub struct Config {
    /// Addresses to listen on; may be empty for a server that is only used within its process.
    /// The machine must have the first address, and may get the others later.
    pub listen: Vec<SocketAddr>,
    /// Serving certificate and key.
    pub tls: TlsMaterial,
    /// Certificates of the CA that signs client certificates, PEM.
    pub client_ca_pem: Vec<u8>,
    /// The `iss` of service account tokens, an https URL.
    pub service_account_issuer: String,
    /// Accepted audiences of service account tokens; if empty, the issuer.
    pub service_account_audiences: Vec<String>,
    /// Key that signs service account tokens: PKCS#8, ECDSA P-256 or RSA.
    pub service_account_signing_key_pem: Vec<u8>,
    /// Ranges of the cluster IPs of services.
    pub service_cidr: crate::registry::alloc::Networks,
    /// Range of the node ports of services.
    pub node_port_range: RangeInclusive<u16>,
    /// Ports that nodes use for other purposes. A service gets one as its node port only if it requests it.
    pub reserved_ports: Vec<u16>,
    /// Client certificate for requests to kubelets, such as for logs.
    pub kubelet_client: KubeletClient,
    /// Identity towards extension API servers. Without one, they take all requests for anonymous.
    pub front_proxy: Option<FrontProxy>,
    /// Host name of this machine; identifies this server among the API servers.
    pub hostname: String,
    /// Address of this server for clients on other machines; added to the endpoints of the `kubernetes` service.
    pub advertise: Option<SocketAddr>,
    pub storage: Storage,
    /// Shares the capacity of the server by the stored priority levels. If false, requests in flight are limited in total and
    /// per user.
    pub priority_and_fairness: bool,
    /// The built-in group versions and resources that are served.
    pub runtime_config: RuntimeConfig,
    pub access: Access,
    /// The audit log; `None` for none.
    pub audit: Option<AuditConfig>,
    /// Time between failing readiness and closing connections at shutdown, so that load balancers can react.
    pub shutdown_delay: Duration,
}

/// Optional settings of authentication, authorization and admission.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub external: crate::auth::external::Settings,
    pub plugins: Arc<crate::admission::Plugins>,
    /// True to accept every serving certificate of a kubelet, as kube-apiserver does without `--kubelet-certificate-authority`.
    pub kubelet_insecure_tls: bool,
    /// True to let the default token of a pod expire after the requested hour, not after a year.
    pub no_token_extension: bool,
    /// Longer lifetimes in TokenRequests are shortened to this. As in kube-apiserver, the default token of a pod is still
    /// extended to a year, unless this limit has shortened it.
    pub token_seconds_max: Option<i64>,
    /// The `jwks_uri` in the OpenID configuration; by default it is at the address of this server.
    pub jwks_uri: Option<String>,
}

/// The audit policy, and the log that its events go to.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    pub policy: Arc<audit::Policy>,
    pub log: audit::LogConfig,
}

/// Client certificate with which the server connects to kubelets.
#[derive(Clone)]
pub struct KubeletClient {
    /// Client certificate chain, PEM.
    pub cert_pem: Vec<u8>,
    /// Private key, PEM.
    pub key_pem: Vec<u8>,
    /// Certificates of the CA that signs the kubelets' serving certificates, PEM.
    pub ca_pem: Vec<u8>,
}

/// Client certificate with which the server forwards requests to extension API servers.
#[derive(Clone, PartialEq, Eq)]
pub struct FrontProxy {
    /// Client certificate chain with the common name [`Self::NAME`], PEM.
    pub cert_pem: Vec<u8>,
    /// Private key, PEM.
    pub key_pem: Vec<u8>,
    /// Certificates of its CA, PEM. It must not be the CA of other clients, because its certificates can speak for any user.
    pub ca_pem: Vec<u8>,
}

impl FrontProxy {
    pub const NAME: &str = "front-proxy-client";
}

impl std::fmt::Debug for KubeletClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KubeletClient")
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config").field("listen", &self.listen).finish_non_exhaustive()
    }
}

/// Reads a document of a configuration file, after checking its group and kind. All of their versions have the same fields.
pub(crate) fn typed<T: serde::de::DeserializeOwned>(
    mut document: serde_json::Value,
    group: &str,
    kind: &str,
) -> Result<T, String> {
    let [own_version, own_kind] =
        ["apiVersion", "kind"].map(|field| api_machinery::value::remove(&mut document, &[field]).unwrap_or_default());
    if own_kind != kind
        || !["v1", "v1beta1", "v1alpha1"].iter().any(|version| own_version == format!("{group}/{version}"))
    {
        return Err(format!("expected the kind {kind} of {group}, but found {own_kind} of {own_version}"));
    }
    serde_json::from_value(document).map_err(|error| error.to_string())
}

/// Decodes a configuration file. A repeated key is an error, because it would silently drop settings.
pub(crate) fn strict_yaml(bytes: &[u8]) -> Result<serde_json::Value, String> {
    let decoded = codec::decode(Format::Yaml, bytes).map_err(|error| error.to_string())?;
    decoded.duplicates.first().map_or(Ok(decoded.value), |error| Err(error.to_string()))
}
