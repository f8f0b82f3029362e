//! The first contact with a cluster: finds its CA and the address of this machine.

use super::certificates::{CA_FILE, authorities};
use super::kubeadm::{self, KeyHash};
use super::link::SERVER_NAME;
use super::request::Identity;
use super::retry;
use super::settings::Cluster;
use crate::join::{client, hash};
use crate::token::Token;
use crate::{files, kubeconfig};
use anyhow::{Context, Result, anyhow, ensure};
use daemon::Resolver;
use http::Uri;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use tokio_rustls::TlsConnector;

const HTTPS_PORT: u16 = 443;

/// The server, its CA, and the credentials with which the agent can request its first certificate.
pub(super) async fn first_contact(cluster: &Cluster, folder: &Path) -> Result<kube::Config> {
    let (server, token) = match cluster {
        Cluster::Other { kubeconfig } => return kubeconfig::read(kubeconfig).await,
        Cluster::Kubeadm { server, token, hashes } => {
            return of_kubeadm(server, token.as_deref(), hashes, folder).await;
        }
        Cluster::Raftsman { server, token } => (server, token),
    };
    let mut config = kube::Config::new(server.clone());
    config.tls_server_name = Some(SERVER_NAME.to_owned());
    let trusted = if folder.join(CA_FILE).exists() {
        authorities(&files::read(&folder.join(CA_FILE))?)
    } else {
        let token = token.as_ref().context("the first start needs --token, which `raftsman token create` prints")?;
        retry(&format!("connect to {server}"), async || pinned_cas(server, token).await).await?
    };
    if let Some(token) = token
        && may_send_token(trusted.iter().any(|ca| token.ca_hashes.contains(&hash(ca))), folder)?
    {
        config.auth_info.token = Some(token.bearer.clone().into());
    }
    config.root_cert = Some(trusted);
    Ok(config)
}

async fn of_kubeadm(server: &Uri, token: Option<&str>, hashes: &[KeyHash], folder: &Path) -> Result<kube::Config> {
    let file = folder.join(CA_FILE);
    if !file.exists() {
        ensure!(token.is_some(), "the first start needs --token, which `kubeadm token create` prints");
        files::write_public(&file, kubeadm::discover_ca(server, hashes).await?.as_bytes())?;
    }
    let (mut config, trusted) = (kube::Config::new(server.clone()), authorities(&files::read(&file)?));
    if let Some(token) = token
        && may_send_token(trusted.iter().any(|ca| kubeadm::is_pinned(ca, hashes)), folder)?
    {
        config.auth_info.token = Some(token.to_owned().into());
    }
    config.root_cert = Some(trusted);
    Ok(config)
}

/// False for a token whose hash is not that of a saved CA: it may belong to another cluster. A node that has joined runs without it,
/// because its settings still have the first token after the CA was replaced.
///
/// # Errors
/// The node would need the token.
fn may_send_token(has_saved_ca: bool, folder: &Path) -> Result<bool> {
    if !has_saved_ca {
        let problem = format!("the token is for another CA than {}", folder.join(CA_FILE).display());
        let has_joined = folder.join(Identity::Node.name()).with_extension("pem").exists();
        ensure!(has_joined, "{problem}: delete {} to join another cluster", folder.display());
        tracing::warn!(
            "{problem}; it is not used, and this node stays in its cluster. To join another one, stop the agent, run \
             `raftsman stop-containers`, and delete {}. After a rotation of the CA, just remove the token from the settings",
            folder.display()
        );
    }
    Ok(has_saved_ca)
}

/// Takes the token's CAs from a TLS handshake, without sending the token. The inner error is that of a server of another cluster.
async fn pinned_cas(server: &Uri, token: &Token) -> Result<Result<Vec<Vec<u8>>>> {
    let connection = daemon::resolver::connect(&resolve(server).await?).await?;
    match TlsConnector::from(client::tls(&token.ca_hashes)?).connect(SERVER_NAME.try_into()?, connection).await {
        Ok(stream) => {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            Ok(Ok(client::pinned(chain, &token.ca_hashes).iter().map(|ca| ca.to_vec()).collect()))
        }
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(Err(anyhow!("failed to verify {server}: {error}"))),
        Err(error) => Err(error.into()),
    }
}

/// Returns the CA certificates (DER) that a server sends after its own certificate. Fails unless one of the `trusted` CAs has signed
/// the server's certificate.
pub(super) async fn cas_of_server(server: &Uri, trusted: &[Vec<u8>]) -> Result<Vec<Vec<u8>>> {
    let hashes: Vec<[u8; 32]> = trusted.iter().map(|ca| hash(ca)).collect();
    let addresses = resolve(server).await?;
    let connection = daemon::resolver::connect(&addresses).await?;
    let stream = TlsConnector::from(client::tls(&hashes)?).connect(SERVER_NAME.try_into()?, connection).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    Ok(chain.iter().skip(1).map(|ca| ca.to_vec()).collect())
}

/// The source address of the route to the server. No packet is sent.
pub(super) async fn own_address(server: &Uri) -> Result<IpAddr> {
    // Pods have IPv4 addresses by default.
    let server =
        resolve(server).await?.into_iter().min_by_key(SocketAddr::is_ipv6).context("the server has no address")?;
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(server)?;
    Ok(socket.local_addr()?.ip())
}

pub(super) async fn resolve(server: &Uri) -> Result<Vec<SocketAddr>> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    Ok(Resolver::new(1).resolve(host, server.port_u16().unwrap_or(HTTPS_PORT)).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::PublicKeyData;

    #[tokio::test]
    async fn a_token_is_not_sent_to_the_servers_of_another_saved_ca() {
        let [own, other] = ["own", "other"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
        let (server, bearer) = (Uri::from_static("https://127.0.0.1:1"), "abcdef.0123456789abcdef".to_owned());
        let key_hash = format!("sha256:{}", hex::encode(hash(&own.signing_key.subject_public_key_info())));
        let token = Token { bearer: bearer.clone(), ca_hashes: vec![[7; 32], hash(own.cert.der())] };
        for cluster in [
            Cluster::Raftsman { server: server.clone(), token: Some(token) },
            Cluster::Kubeadm { server, token: Some(bearer), hashes: vec![key_hash.parse().unwrap()] },
        ] {
            let folder = tempfile::tempdir().unwrap();
            let sends_token = async |saved: String| {
                std::fs::write(folder.path().join(CA_FILE), saved).unwrap();
                first_contact(&cluster, folder.path()).await.map(|config| config.auth_info.token.is_some())
            };
            assert!(sends_token(other.cert.pem() + &own.cert.pem()).await.unwrap());
            let error = sends_token(other.cert.pem()).await.unwrap_err().to_string();
            assert!(error.starts_with("the token is for another CA"), "{error}");
            std::fs::write(folder.path().join("node.pem"), "").unwrap();
            assert!(!sends_token(other.cert.pem()).await.unwrap());
        }
    }
}
