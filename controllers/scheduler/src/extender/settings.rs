//! An entry of `extenders` in the configuration file.

use crate::config::Connect;
use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde::Deserialize;
use serde_json::json;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Settings {
    pub(super) url_prefix: String,
    pub(super) filter_verb: String,
    pub(super) prioritize_verb: String,
    pub(super) preempt_verb: String,
    pub(super) bind_verb: String,
    pub(super) weight: u32,
    pub(super) http_timeout: Option<String>,
    /// True if the extender needs only the names of nodes.
    pub(super) node_cache_capable: bool,
    /// If there are any, the extender is called only for pods that request one of them.
    pub(super) managed_resources: Vec<ManagedResource>,
    /// True if pods are scheduled without the extender while it fails.
    pub(super) ignorable: bool,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    tls_config: Tls,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ManagedResource {
    pub(super) name: String,
    ignored_by_scheduler: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Tls {
    insecure: bool,
    server_name: Option<String>,
    ca_file: Option<String>,
    ca_data: Option<String>,
    cert_file: Option<String>,
    cert_data: Option<String>,
    key_file: Option<String>,
    key_data: Option<String>,
}

impl Settings {
    pub(crate) fn binds(&self) -> bool {
        !self.bind_verb.is_empty()
    }

    /// Resources that NodeResourcesFit leaves to this extender.
    pub(crate) fn ignored_resources(&self) -> impl Iterator<Item = String> {
        self.managed_resources.iter().filter(|one| one.ignored_by_scheduler).map(|one| one.name.clone())
    }

    /// Creates a client for paths below `urlPrefix`.
    pub(super) async fn client(&self, connect: Connect) -> Result<Client, Box<dyn std::error::Error + Send + Sync>> {
        if !self.url_prefix.starts_with("http://") && !self.url_prefix.starts_with("https://") {
            return Err("urlPrefix must begin with http:// or https://".into());
        }
        let tls = &self.tls_config;
        // kube-scheduler does not verify the server if `enableHTTPS` is set without a CA.
        let is_insecure = tls.insecure || self.enable_https && tls.ca_file.is_none() && tls.ca_data.is_none();
        if is_insecure {
            tracing::warn!(extender = self.url_prefix, "the certificate of the extender is not verified");
        }
        let cluster = json!({
            "server": self.url_prefix, "insecure-skip-tls-verify": is_insecure, "tls-server-name": tls.server_name,
            "certificate-authority": tls.ca_file, "certificate-authority-data": tls.ca_data,
        });
        let user = json!({
            "client-certificate": tls.cert_file, "client-certificate-data": tls.cert_data,
            "client-key": tls.key_file, "client-key-data": tls.key_data,
        });
        let kubeconfig = json!({
            "clusters": [{ "name": "x", "cluster": cluster }], "users": [{ "name": "x", "user": user }],
            "contexts": [{ "name": "x", "context": { "cluster": "x", "user": "x" } }], "current-context": "x",
        });
        let kubeconfig = Kubeconfig::from_yaml(&kubeconfig.to_string())?;
        let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.proxy_url = None;
        // A repeated binding would not pass the fence. kube-scheduler does not repeat calls either.
        config.default_retry = false;
        Ok(connect(config)?)
    }
}
