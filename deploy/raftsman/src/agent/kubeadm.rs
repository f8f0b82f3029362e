//! The steps of `kubeadm join`: finds the CA of a kubeadm cluster, and the settings of its kubelets.

use super::certificates::authorities;
use super::retry;
use crate::files;
use crate::join::{hash, unhex};
use crate::pki::Facts;
use anyhow::{Context, Result, ensure};
use api_machinery::certificates::pem::encode_certificate;
use api_machinery::codec::{self, Format};
use api_machinery::value::items_at;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Uri};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::client::Body;
use kube::{Api, Client};
use std::path::{Path, PathBuf};
use std::str::FromStr;

const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
/// Limit of the response with that ConfigMap, which comes from a server that is not verified yet.
const CLUSTER_INFO_BYTES_MAX: usize = 2 << 20;
const KUBELET_CONFIG_FILE: &str = "kubelet.yaml";

/// SHA-256 of the public key of a CA.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KeyHash([u8; 32]);

impl FromStr for KeyHash {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = text.strip_prefix("sha256:").and_then(unhex);
        bytes.map(Self).with_context(|| format!("--discovery-token-ca-cert-hash: {text:?} is not sha256:HEX"))
    }
}

/// Returns the cluster's CAs that have one of these keys, as PEM, once the server has shown a certificate of them. The requests have
/// no credentials.
///
/// # Errors
/// The cluster has no such CA.
pub(super) async fn discover_ca(server: &Uri, hashes: &[KeyHash]) -> Result<String> {
    // The client library logs a warning about this request.
    tracing::info!(%server, "reading the CA from a server that is not verified yet; its hash is checked");
    let attempt = async || {
        let unverified = pinned(&cluster_info(server, Vec::new()).await?, hashes);
        let Ok(pem) = &unverified else { return Ok(unverified) };
        // The hash covers only the key. An attacker can put it into a certificate with another name, expiry or constraints.
        let verified =
            cluster_info(server, authorities(pem)).await.context("failed to connect with the published CA")?;
        Ok(pinned(&verified, hashes))
    };
    let trusted = retry(&format!("read cluster-info from {server}"), attempt).await;
    trusted.with_context(|| format!("failed to verify {server}"))
}

/// True if the certificate, which is DER, has one of these keys.
pub(super) fn is_pinned(ca: &[u8], hashes: &[KeyHash]) -> bool {
    Facts::of(&encode_certificate(ca)).is_ok_and(|ca| hashes.contains(&KeyHash(hash(&ca.public_key))))
}

/// Returns a file with the cluster's KubeletConfiguration, if it has one. It is fetched only once, as by `kubeadm join`, so that
/// later starts do not need the API server.
pub(super) async fn kubelet_config(client: Client, folder: &Path) -> Result<Option<PathBuf>> {
    let file = folder.join(KUBELET_CONFIG_FILE);
    if !file.exists() {
        let maps: Api<ConfigMap> = Api::namespaced(client, "kube-system");
        let read = async || match maps.get("kubelet-config").await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
            found => Ok(found?.data.and_then(|mut data| data.remove("kubelet"))),
        };
        let Some(text) = retry("read the settings of kubelets", read).await else {
            tracing::warn!("the ConfigMap kube-system/kubelet-config is missing or forbidden; using the defaults");
            return Ok(None);
        };
        files::write_public(&file, text.as_bytes())?;
    }
    Ok(Some(file))
}

/// Without `authorities` the server is not verified.
async fn cluster_info(server: &Uri, authorities: Vec<Vec<u8>>) -> Result<ConfigMap> {
    let mut config = kube::Config::new(server.clone());
    // Without a list the CAs of the machine are loaded, which fails if it has none.
    (config.accept_invalid_certs, config.root_cert) = (authorities.is_empty(), Some(authorities));
    let response = crate::https::client(config)?.send(Request::get(CLUSTER_INFO).body(Body::empty())?).await?;
    ensure!(response.status().is_success(), "the response is {}", response.status());
    let body = api_streams::body::read(response.into_body(), CLUSTER_INFO_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&body)?)
}

/// Other CAs of the ConfigMap are left out, since an attacker could have added them. So its signature needs no check.
fn pinned(cluster_info: &ConfigMap, hashes: &[KeyHash]) -> Result<String> {
    let text = cluster_info.data.as_ref().and_then(|data| data.get("kubeconfig"));
    let text = text.context("cluster-info has no kubeconfig")?;
    // With kube's parser, a short text of an attacker can take a gigabyte.
    let kubeconfig = codec::decode(Format::Yaml, text.as_bytes()).context("cluster-info has an invalid kubeconfig")?;
    let clusters = items_at(&kubeconfig.value, &["clusters"]);
    let encoded = clusters.iter().find_map(|named| named["cluster"]["certificate-authority-data"].as_str());
    let published = String::from_utf8(STANDARD.decode(encoded.context("cluster-info has no CA")?)?)?;
    let trusted: String =
        authorities(&published).iter().filter(|ca| is_pinned(ca, hashes)).map(|ca| encode_certificate(ca)).collect();
    ensure!(!trusted.is_empty(), "no CA of the cluster matches --discovery-token-ca-cert-hash");
    Ok(trusted)
}

#[cfg(test)]
mod tests;
