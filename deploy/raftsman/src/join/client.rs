//! The new server's side: fetches the keys of the cluster before the first start.

use super::{PATH, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, Request, Response, Token, hash};
use crate::config::Settings;
use crate::files;
use crate::pki::{ENCRYPTION_FILE, Pki};
use anyhow::{Context, Result, bail, ensure};
use api_streams::tls::{CertificateCheck, Verifier};
use daemon::certificates::Roots;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Settings that the server got when it joined; flags and the configuration file win over them.
pub(crate) const JOINED_FILE: &str = "joined.toml";
/// Beginning of the comment in that file with the hash of the token. Earlier releases would reject another key.
const TOKEN_NOTE: &str = "# Joined with the token whose SHA-256 is ";
/// Exists while the keys of the cluster are saved. Without `joined.toml`, a start would begin a new cluster with them.
const UNFINISHED_FILE: &str = "joining";
/// Names of files that a cluster sends.
const FILES: [&str; 5] = ["store-ca.key", "store-ca.crt", "service-account.key", "ca.key", "ca.crt"];
/// Names of further files that it sends while its authorities are replaced.
const OPTIONAL_FILES: [&str; 2] = ["store-ca-cross.crt", "ca-cross.crt"];
/// The cluster waits some seconds for its quorum.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Joins the cluster that the settings name, unless the server did so before. Returns the settings with those of the cluster, and
/// true if this server has joined one. `settings` are the command line and the configuration file, `flags` only the command line.
///
/// A join saves the flags for later starts. It does not save the file, so that removing a line from it has an effect.
///
/// # Errors
/// The cluster cannot be reached or rejects the server, or the data directory belongs to another cluster.
pub(crate) fn join(settings: Settings, flags: Settings) -> Result<(Settings, bool)> {
    let data_dir = settings.data_dir();
    let joined = data_dir.join(JOINED_FILE);
    if joined.is_file() {
        files::check_owner(&joined)?;
        // Only the flag is rejected: a configuration file can have an outdated token, or one that is meant for another server.
        match check_same_token(&settings, &joined) {
            Err(error) if flags.join.is_some() => return Err(error),
            Err(error) if settings.join.is_some() => eprintln!("warning: `join` and `token` are ignored: {error:#}"),
            _ => {}
        }
        return Ok((settings.or(read_saved(&joined)?), true));
    }
    let unfinished = data_dir.join(UNFINISHED_FILE);
    let Some(address) = settings.join.clone() else {
        ensure!(
            !unfinished.exists(),
            "a join was interrupted in {}: repeat the join command, with a new token if needed. To give it up, remove pki/ and \
             {UNFINISHED_FILE} there, and run `raftsman member remove` on another server",
            data_dir.display()
        );
        return Ok((settings, false));
    };
    // `initial-cluster` would override the members that the cluster sends.
    ensure!(
        settings.initial_cluster.is_none(),
        "--join gets the members from the cluster: remove initial-cluster from the settings"
    );
    let token: Token = settings.token.as_deref().context("--join needs --token")?.parse()?;
    // The start would fail on an unfinished restore, after the cluster has added this member.
    crate::restore::finish(&data_dir)?;
    ensure!(
        !crate::server::has_store(&data_dir) && !data_dir.join(crate::server::etcd::FOLDER).exists(),
        "{} already has the data of a cluster. Run the join command on the new machine, or start this server without --join. To \
         join with this machine anyway, stop its server and move the data away; keep the folders node/, images/ and backups/: node/ \
         has the files of local volumes",
        data_dir.display()
    );
    files::claim_data_dir(&data_dir)?;
    let runtime = crate::runtimes::one()?;
    let from_join = runtime.block_on(async {
        let joining = request(&settings, &address, &token);
        let (own, response) = tokio::time::timeout(TIMEOUT, joining).await.context("no response in time")??;
        // The server would use this file without a flag, and the others could not read its Secrets.
        let keys = data_dir.join("pki").join(ENCRYPTION_FILE);
        ensure!(
            !keys.exists() || response.files.contains_key(ENCRYPTION_FILE) || settings.encryption_provider_config.is_some(),
            "the cluster does not use {}: move it away, or name the file of the cluster with --encryption-provider-config",
            keys.display()
        );
        check_existing_keys(&data_dir.join("pki"), &response)?;
        files::write_private(&unfinished, b"")?;
        save(&data_dir, &response)?;
        anyhow::Ok(own.or(Settings {
            initial_cluster: Some(response.initial_cluster),
            service_cidr: Some(response.service_cidr),
            service_node_port_range: Some(response.service_node_port_range),
            cluster_cidr: response.cluster_cidr,
            node_cidr_mask_size: response.node_cidr_mask_size,
            virtual_address: response.virtual_address,
            service_account_issuer: response.service_account_issuer,
            api_audiences: response.api_audiences,
            service_account_extend_token_expiration: response.service_account_extend_token_expiration,
            service_account_max_token_expiration: response.service_account_max_token_expiration,
            service_account_jwks_uri: response.service_account_jwks_uri,
            kubelet_insecure_tls: response.kubelet_insecure_tls,
            ..Settings::default()
        }))
    });
    let from_join = from_join.with_context(|| format!("failed to join the cluster at {address}"))?;
    // Operators end an upgrade by removing `--max-cluster-version`, so it must not be saved.
    let kept = Settings { max_cluster_version: None, ..flags }.or(from_join.clone());
    // Last, because its presence ends the join.
    files::write_private(&joined, format!("{TOKEN_NOTE}{}\n{}", token_hash(&token), kept.to_toml()?).as_bytes())?;
    std::fs::remove_file(&unfinished).with_context(|| format!("failed to remove {}", unfinished.display()))?;
    Ok((settings.or(from_join), true))
}

/// The settings that a join has saved, without its `--data-dir`: the directory may have been moved to the default path since.
fn read_saved(joined: &Path) -> Result<Settings> {
    Ok(Settings { data_dir: None, ..Settings::read(joined)? })
}

/// Fails if a server that has joined gets a new join command. It would seem to succeed, but run its old cluster, as after a reset.
fn check_same_token(settings: &Settings, joined: &Path) -> Result<()> {
    let token = settings.token.as_deref().and_then(|token| token.parse::<Token>().ok());
    let Some(token) = token else { return Ok(()) };
    let text = files::read(joined)?;
    let used = text.lines().find_map(|line| line.strip_prefix(TOKEN_NOTE));
    ensure!(
        used.is_none_or(|used| used == token_hash(&token)),
        "this server has already joined with another token: start it without --join. To join again, move {} and the other data \
         away; keep the folders node/, images/ and backups/: node/ has the files of local volumes",
        joined.display()
    );
    Ok(())
}

fn token_hash(token: &Token) -> String {
    hex::encode(hash(&token.secret))
}

/// Returns the settings that depend on this machine's address, and the response of the cluster.
async fn request(settings: &Settings, address: &str, token: &Token) -> Result<(Settings, Response)> {
    let address = address.strip_prefix("https://").unwrap_or(address).trim_end_matches('/');
    let (host, _) = address.rsplit_once(':').context("--join: the address has no port")?;
    let host = host.trim_matches(['[', ']']);
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
    let connection = connecting.await.context("connecting timed out")??;
    let own = own_settings(settings, connection.local_addr()?.ip())?;
    let name = ServerName::try_from(host.to_owned()).context("--join: the host is invalid")?;
    let connection = TlsConnector::from(tls(&[token.ca_hash])?).connect(name, connection).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(connection)).await?;
    let body = Request {
        secret: hex::encode(token.secret),
        name: own.name.clone().unwrap_or_default(),
        peer_url: own.listen_peer_urls.clone().unwrap_or_default(),
        security_flags: Some(super::security_flags(settings)),
        names_encryption_file: Some(settings.encryption_provider_config.is_some()),
    };
    let body = serde_json::to_vec(&body)?;
    ensure!(body.len() <= REQUEST_BYTES_MAX, "the name of this server is too long");
    let request = hyper::Request::post(PATH).header(hyper::header::HOST, address).body(Full::new(Bytes::from(body)))?;
    let exchange = async {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = api_streams::body::read(response.into_body(), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| anyhow::anyhow!("reading the response: {error}"))?;
        if !status.is_success() {
            bail!("{}", String::from_utf8_lossy(&body).trim());
        }
        serde_json::from_slice(&body).context("unexpected response")
    };
    let response = tokio::select! {
        response = exchange => response?,
        Err(error) = connection => return Err(error.into()),
    };
    Ok((own, response))
}

/// Name and addresses of this server; those that are not set follow from the address with which it reaches the cluster.
fn own_settings(settings: &Settings, local: IpAddr) -> Result<Settings> {
    let bind = settings.bind_address.unwrap_or(local);
    let advertise = settings.advertise_address.unwrap_or(if bind.is_unspecified() { local } else { bind });
    // Otherwise the cluster would add a member that cannot start, and the address would be saved for all later starts.
    for address in settings.listen_peer_urls.is_none().then_some(advertise).into_iter().chain([bind]) {
        let failed =
            || format!("{address} is not an address of this machine: check --advertise-address and --bind-address");
        std::net::UdpSocket::bind((address, 0)).with_context(failed)?;
    }
    let port = settings.peer_port();
    Ok(Settings {
        name: Some(match &settings.name {
            Some(name) => name.clone(),
            None => crate::config::default_node_name()?,
        }),
        bind_address: Some(bind),
        advertise_address: Some(advertise),
        listen_peer_urls: Some(match &settings.listen_peer_urls {
            Some(urls) => urls.clone(),
            None => format!("https://{}", std::net::SocketAddr::new(advertise, port)),
        }),
        ..Settings::default()
    })
}

/// Fails if the response would overwrite keys that are not from this cluster. A server that joins again can have former keys of the
/// cluster. It is recognized by the key of service-account tokens, which no rotation replaces.
fn check_existing_keys(pki: &Path, response: &Response) -> Result<()> {
    // `None` if the folder or the response lacks the file.
    let is_same = |name: &str| Some(std::fs::read(pki.join(name)).ok()? == response.files.get(name)?.as_bytes());
    let keys = ["ca.key", "store-ca.key", "service-account.key", ENCRYPTION_FILE];
    ensure!(
        is_same("service-account.key") == Some(true) || keys.into_iter().all(|name| is_same(name) != Some(false)),
        "{} has other keys than the cluster, and the join would overwrite them: check --data-dir, or move that folder away",
        pki.display()
    );
    Ok(())
}

/// Writes the keys of the cluster.
fn save(data_dir: &Path, response: &Response) -> Result<()> {
    let pki = data_dir.join("pki");
    files::create_private_folder(&pki)?;
    // A server that joins again can have missed a rotation of the CAs.
    if let Ok(old) = files::read(&pki.join("ca.crt"))
        && response.files.get("ca.crt") != Some(&old)
    {
        Pki::open(&pki)?.delete_leaves()?;
    }
    for name in OPTIONAL_FILES {
        let path = pki.join(name);
        match response.files.get(name) {
            Some(content) => files::write_public(&path, content.as_bytes())?,
            // From a rotation that has ended since this server was a member.
            None if path.exists() => {
                std::fs::remove_file(&path).with_context(|| format!("failed to remove {}", path.display()))?
            }
            None => {}
        }
    }
    if let Some(content) = response.files.get(ENCRYPTION_FILE) {
        files::write_private(&pki.join(ENCRYPTION_FILE), content.as_bytes())?;
    }
    // In this order: the CA's certificate marks the folder as complete.
    for name in FILES {
        let content = response.files.get(name).with_context(|| format!("the response lacks {name}"))?;
        match name.ends_with(".key") {
            true => files::write_private(&pki.join(name), content.as_bytes())?,
            false => files::write_public(&pki.join(name), content.as_bytes())?,
        }
    }
    Ok(())
}

/// Settings for connections to the servers whose CA has one of these hashes.
pub(crate) fn tls(ca_hashes: &[[u8; 32]]) -> Result<Arc<ClientConfig>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let check = PinnedCa { hashes: ca_hashes.to_vec() };
    let verifier = Verifier { provider: Arc::clone(&provider), check: Some(Arc::new(check)) };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// The certificates of a chain that have one of the hashes, in the order of the hashes.
pub(crate) fn pinned(chain: &[CertificateDer<'_>], hashes: &[[u8; 32]]) -> Vec<CertificateDer<'static>> {
    let found = hashes.iter().filter_map(|wanted| chain.iter().find(|certificate| hash(certificate) == *wanted));
    found.map(|ca| ca.clone().into_owned()).collect()
}

/// Accepts certificates that are signed by a CA with one of these hashes, or by one that it has signed. The server sends the CA's
/// certificate with its own.
#[derive(Debug)]
struct PinnedCa {
    hashes: Vec<[u8; 32]>,
}

impl CertificateCheck for PinnedCa {
    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let roots = Roots::new(&pinned(intermediates, &self.hashes))?;
        if roots.is_empty() {
            return Err(rustls::Error::General("the server does not belong to the cluster of the token".to_owned()));
        }
        roots.verify_server(end_entity, intermediates, server_name, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::AUTHORITY_LIFETIME;
    use crate::pki::exchange::Phase;
    use rustls::pki_types::pem::PemObject;

    fn ders(pem: &str) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
    }

    #[test]
    fn the_hashes_of_the_old_and_the_new_ca_verify_a_server_in_every_phase() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        let mut exchange = pki.successors(AUTHORITY_LIFETIME, jiff::Timestamp::now()).unwrap();
        pki.apply(&exchange).unwrap();
        let hashes = ders(&pki.ca_certificate().unwrap()).iter().map(|ca| hash(ca)).collect();
        let both = PinnedCa { hashes };
        let name = ServerName::try_from("localhost").unwrap();
        for phase in [Phase::Trust, Phase::Sign, Phase::Remove] {
            exchange.phase = phase;
            pki.apply(&exchange).unwrap();
            pki.renew_due().unwrap();
            let chain = ders(&(pki.pair("a.apiserver").unwrap().certificate + &pki.ca_certificate().unwrap()));
            assert!(both.check(&chain[0], &chain[1..], &name, UnixTime::now()).is_ok(), "{phase:?}");
        }
    }

    #[test]
    fn the_hash_of_an_expired_ca_verifies_no_server() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        pki.expire_authorities();
        let chain = ders(&(pki.pair("a.apiserver").unwrap().certificate + &pki.ca_certificate().unwrap()));
        let expired = PinnedCa { hashes: vec![hash(&chain[1])] };
        let name = ServerName::try_from("localhost").unwrap();
        let error = expired.check(&chain[0], &chain[1..], &name, UnixTime::now()).unwrap_err();
        assert_eq!(error, rustls::Error::InvalidCertificate(rustls::CertificateError::Expired));
    }

    #[test]
    fn the_saved_settings_do_not_lead_back_to_the_directory_of_the_join() {
        let folder = tempfile::tempdir().unwrap();
        let joined = folder.path().join(JOINED_FILE);
        std::fs::write(&joined, "data-dir = '/old'\nname = 'b'").unwrap();
        let settings = Settings::default().or(read_saved(&joined).unwrap());
        assert_eq!((settings.data_dir(), settings.name.as_deref()), (Settings::default().data_dir(), Some("b")));
    }
}
