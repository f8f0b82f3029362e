//! Gets the certificates of an agent, and renews them when a third of their lifetime is left or the cluster has a new CA.

use super::link::Link;
use super::request::{self, Identity, Outcome};
use super::{FOLDER, in_time, join, retry, spawn};
use crate::config::Config;
use crate::files;
use crate::pki::Facts;
use anyhow::{Context, Result, bail, ensure};
use api_machinery::certificates::pem;
use api_machinery::certificates::pem::encode_certificate;
use api_machinery::machines;
use api_machinery::status::STORED_BYTES_EXCEEDED;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::Supervisor;
use kube::config::AuthInfo;
use kube::core::Status;
use rcgen::{KeyPair, PublicKeyData};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub(super) const CA_FILE: &str = "ca.crt";
/// Interval at which the CA is read and the certificates are checked. Also the longest one for reading a pending request.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// First interval at which a pending request is read; doubled each time.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Longest time between two renewals that fail, or that the old CA still signs.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(5 * 60);

pub(super) struct Certificates {
    folder: PathBuf,
    node: String,
    serving_names: Vec<String>,
    /// Certificate and key of the node's server until its request is approved.
    self_signed: String,
    link: Link,
    is_raftsman: bool,
}

impl Certificates {
    pub(super) fn open(config: &Config, link: Link, is_raftsman: bool) -> Result<Arc<Self>> {
        let node = config.node.name.clone();
        let mut serving_names = vec![machines::serving_name(&node)];
        if !is_raftsman {
            serving_names.extend([node.clone(), config.advertise_address.to_string()]);
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let own = rcgen::CertificateParams::new(serving_names.clone()).context("--node-name")?.self_signed(&key)?;
        let self_signed = own.pem() + &key.serialize_pem();
        Ok(Arc::new(Self { folder: config.data_dir.join(FOLDER), node, serving_names, self_signed, link, is_raftsman }))
    }

    /// Uses the stored certificates, and waits for those that are missing or have expired.
    ///
    /// # Errors
    /// The cluster rejects the agent, or the stored certificates belong to another node.
    pub(super) async fn obtain(&self) -> Result<()> {
        // Other control planes leave serving certificates to an administrator.
        for identity in self.identities().filter(|identity| self.is_raftsman || *identity == Identity::Node) {
            match self.stored(identity)?.filter(|(_, facts)| !facts.remaining().is_zero()) {
                Some((pem, facts)) => {
                    let (folder, user) = (self.folder.display(), facts.common_name);
                    ensure!(
                        user == identity.user(&self.node),
                        "{folder} belongs to {user}: if this machine was renamed, set --node-name to its old name; if it is a copy of \
                         that node, delete the folder and join with a token"
                    );
                    self.install(identity, &pem);
                }
                None => self.renew(identity).await.context("failed to join the cluster")?,
            }
        }
        if self.is_raftsman {
            retry("read the CA of the cluster", async || self.follow_ca().await).await;
        }
        Ok(())
    }

    /// Renews until the shutdown.
    pub(super) fn keep(self: &Arc<Self>, supervisor: &Supervisor) {
        for identity in self.identities() {
            spawn(supervisor, "renewal of a certificate", Arc::clone(self).keep_one(identity));
        }
        if self.is_raftsman {
            spawn(supervisor, "changes of the CA", Arc::clone(self).keep_ca());
        }
    }

    /// The present certificates of the node's server.
    pub(super) fn serving(&self) -> node::Certificates {
        let serving = self.stored(Identity::Serving).map(|stored| {
            let pem = stored.map_or_else(|| self.self_signed.clone(), |(pem, _)| pem);
            crate::pki::Pair { certificate: pem.clone(), key: pem }
        });
        let client_ca: String = self.link.authorities().iter().map(|der| encode_certificate(der)).collect();
        crate::server::nodes::certificates(serving, client_ca)
    }

    fn identities(&self) -> impl Iterator<Item = Identity> {
        [Identity::Node, Identity::Serving].into_iter().chain(self.is_raftsman.then_some(Identity::Machine))
    }

    async fn keep_one(self: Arc<Self>, identity: Identity) {
        let mut backoff = CHECK_INTERVAL;
        loop {
            if self.is_due(identity)
                && let Err(error) = self.renew(identity).await
            {
                tracing::warn!(?identity, error = crate::message(&error), "failed to renew a certificate; retrying");
            }
            let is_due = self.is_due(identity);
            sleep(if is_due { backoff } else { CHECK_INTERVAL }).await;
            backoff = if is_due { (backoff * 2).min(RENEWAL_INTERVAL_MAX) } else { CHECK_INTERVAL };
        }
    }

    async fn keep_ca(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = in_time(self.follow_ca()).await {
                tracing::warn!(error = crate::message(&error), "failed to read the CA of the cluster; retrying");
            }
        }
    }

    /// Takes the CAs from a TLS handshake. A trusted CA can issue admin certificates for this node, so no object of the API may
    /// add or keep one.
    async fn follow_ca(&self) -> Result<()> {
        let old = self.link.authorities();
        let mut new = join::cas_of_server(&self.link.server(), &old).await?;
        // The chain ends with the newest CA. Other unknown certificates can be intermediates of the server's certificate.
        let newest = new.pop();
        new.retain(|ca| old.contains(ca));
        new.extend(newest);
        let (text, file) =
            (new.iter().map(|der| encode_certificate(der)).collect::<String>(), self.folder.join(CA_FILE));
        if new == old && files::read(&file).is_ok_and(|saved| saved == text) {
            return Ok(());
        }
        files::write_public(&file, text.as_bytes())?;
        self.link.trust(new);
        Ok(())
    }

    fn is_due(&self, identity: Identity) -> bool {
        let Ok(Some((_, facts))) = self.stored(identity) else { return true };
        // A server adds a new CA after the old one.
        let authorities = self.link.authorities();
        let successor = authorities.iter().skip(1).next_back().and_then(|der| Facts::of(&encode_certificate(der)).ok());
        facts.is_due() || self.is_raftsman && successor.is_some_and(|ca| ca.subject != facts.issuer)
    }

    /// Requests a certificate for a new key, and waits for it without a limit: an administrator may have to approve it.
    async fn renew(&self, identity: Identity) -> Result<()> {
        // Stored first, because the cluster reserves the name of a new node for this key.
        let key_file = self.file(identity).with_extension("key");
        if !key_file.exists() {
            files::write_private(
                &key_file,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem().as_bytes(),
            )?;
        }
        let key = KeyPair::from_pem(&files::read_private(&key_file)?)?;
        let csr = identity.request(&self.node, &self.serving_names, &key)?;
        let (client, mut pause) = (self.link.client(Identity::Node), POLL_INTERVAL_MIN);
        let outcome = loop {
            match in_time(async { Ok(request::submit(client.clone(), &csr).await?) }).await {
                Ok(Outcome::Issued(certificate)) => break Ok(certificate),
                Ok(Outcome::Rejected(reason)) => break Err(reason),
                Ok(Outcome::Pending(request)) if (CHECK_INTERVAL / 2..CHECK_INTERVAL).contains(&pause) => {
                    tracing::info!(request, "waiting for the approval of a certificate signing request");
                }
                Ok(Outcome::Pending(_)) => {}
                Err(error) => match error.downcast_ref() {
                    Some(kube::Error::Api(status)) if is_permanent(status) => {
                        // An agent with an expired certificate and no token sends no credentials.
                        if status.code == 403 && !status.message.contains("\"system:anonymous\"") {
                            bail!("the certificate signing request is forbidden: {}", status.message);
                        }
                        bail!("the token or certificate is wrong or has expired: {}", status.message);
                    }
                    _ => tracing::warn!(error = crate::message(&error), "failed to request a certificate; retrying"),
                },
            }
            sleep(pause).await;
            pause = (pause * 2).min(CHECK_INTERVAL);
        };
        let is_own =
            |pem: &&String| Facts::of(pem).is_ok_and(|facts| facts.public_key == key.subject_public_key_info());
        let issued = outcome.as_ref().ok().filter(is_own).map(|pem| format!("{}\n{}", pem.trim(), key.serialize_pem()));
        if let Some(pem) = &issued {
            // Installed before it is saved: a failed write may have replaced the file, and `is_due` would then cause no retry.
            self.install(identity, pem);
            files::write_private(&self.file(identity), pem.as_bytes())?;
            tracing::info!(?identity, "received a certificate");
        }
        std::fs::remove_file(&key_file).with_context(|| format!("cannot delete {}", key_file.display()))?;
        ensure!(issued.is_some(), outcome.err().unwrap_or_else(|| "the certificate is for another key".to_owned()));
        Ok(())
    }

    fn install(&self, identity: Identity, pem: &str) {
        let (chain, key) = pem.split_at(pem.rfind("-----BEGIN").unwrap_or_default());
        let (client_certificate_data, client_key_data) =
            (Some(STANDARD.encode(chain)), Some(STANDARD.encode(key).into()));
        self.link
            .use_certificate(identity, AuthInfo { client_certificate_data, client_key_data, ..AuthInfo::default() });
    }

    /// The certificate followed by its key, and its content.
    fn stored(&self, identity: Identity) -> Result<Option<(String, Facts)>> {
        let file = self.file(identity);
        let Some(pem) = file.exists().then(|| files::read_private(&file)).transpose()? else { return Ok(None) };
        let facts = Facts::of(&pem).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(Some((pem, facts)))
    }

    fn file(&self, identity: Identity) -> PathBuf {
        self.folder.join(identity.name()).with_extension("pem")
    }
}

/// The certificates of a PEM file, DER.
pub(super) fn authorities(text: &str) -> Vec<Vec<u8>> {
    pem::blocks(text.as_bytes()).map(|block| block.der).collect()
}

/// True if a retry cannot help. A server above `--max-stored-bytes` also responds with 403, but accepts some writes each minute.
fn is_permanent(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    matches!(status.code, 401 | 403) && !causes.any(|cause| cause.reason == STORED_BYTES_EXCEEDED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::exchange::Phase;
    use crate::pki::{AUTHORITY_LIFETIME, Pki};
    use hyper::server::conn::http1;
    use hyper_util::rt::TokioIo;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use serde_json::{Value, json};
    use std::convert::Infallible;
    use std::path::Path;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    /// Responds to each request with the ConfigMap.
    async fn serve(listener: &TcpListener, pki: &Pki, published: &str) -> Infallible {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {}, "data": {"ca.crt": published}});
        respond(listener, pki, vec![(200, map)]).await
    }

    /// Sends the certificate chain of an API server, and one response per connection. The last one is repeated.
    async fn respond(listener: &TcpListener, pki: &Pki, mut responses: Vec<(u16, Value)>) -> Infallible {
        let serving = pki.pair("a.apiserver").unwrap();
        let chain = authorities(&(serving.certificate + &pki.ca_certificate().unwrap()));
        let key = PrivateKeyDer::from_pem_slice(serving.key.as_bytes()).unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = tls.with_single_cert(chain.into_iter().map(CertificateDer::from).collect(), key).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        loop {
            let (connection, _) = listener.accept().await.unwrap();
            let Ok(connection) = acceptor.accept(connection).await else { continue };
            let (code, body) = if responses.len() > 1 { responses.remove(0) } else { responses[0].clone() };
            let service = hyper::service::service_fn(|_: http::Request<hyper::body::Incoming>| {
                std::future::ready(http::Response::builder().status(code).body(body.to_string()))
            });
            let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(connection), service).await;
        }
    }

    fn agent_of(listener: &TcpListener, ca: &str, folder: &Path) -> Certificates {
        let mut given = kube::Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap());
        given.root_cert = Some(authorities(ca));
        Certificates {
            folder: folder.to_owned(),
            node: "node".to_owned(),
            serving_names: Vec::new(),
            self_signed: String::new(),
            link: Link::new(given),
            is_raftsman: true,
        }
    }

    #[tokio::test]
    async fn an_agent_follows_the_cas_of_its_server_regardless_of_the_config_map() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let [pki, attacker] = ["own", "attacker"].map(|name| Pki::create(&folder.path().join(name)).unwrap());
        pki.ensure_server("a", &[]).unwrap();
        let old = pki.ca_certificate().unwrap();
        let mut exchange = pki.successors(AUTHORITY_LIFETIME, jiff::Timestamp::now()).unwrap();
        pki.apply(&exchange).unwrap();
        let both = pki.ca_certificate().unwrap();
        let new = encode_certificate(&authorities(&both)[1]);
        let (forged, leaf) = (attacker.ca_certificate().unwrap(), pki.pair("a.apiserver").unwrap().certificate);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = agent_of(&listener, &old, folder.path());
        // As if an earlier attempt had replaced the file, but failed to sync its folder.
        let saved: String = authorities(&both).iter().map(|der| encode_certificate(der)).collect();
        files::write_public(&folder.path().join(CA_FILE), saved.as_bytes()).unwrap();
        for (phase, published, want) in [
            (Phase::Trust, format!("{old}{forged}{leaf}"), both.clone()),
            (Phase::Trust, new.clone(), both.clone()),
            (Phase::Sign, format!("{new}{old}"), both.clone()),
            (Phase::Remove, both, new),
        ] {
            exchange.phase = phase;
            pki.apply(&exchange).unwrap();
            pki.renew_due().unwrap();
            tokio::select! {
                followed = agent.follow_ca() => followed.unwrap(),
                never = serve(&listener, &pki, &published) => match never {},
            }
            assert_eq!(agent.link.authorities(), authorities(&want));
            assert_eq!(authorities(&files::read(&folder.path().join(CA_FILE)).unwrap()), authorities(&want));
        }
    }

    #[tokio::test]
    async fn only_a_failed_authentication_is_blamed_on_the_token() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        for (code, message, is_blamed) in [
            (401, "Unauthorized", true),
            (403, "User \"system:anonymous\" cannot get resource", true),
            (403, "a webhook denied the request", false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let agent = agent_of(&listener, &pki.ca_certificate().unwrap(), folder.path());
            let status = json!({"status": "Failure", "code": code, "message": message});
            let error = tokio::select! {
                renewed = agent.renew(Identity::Node) => renewed.unwrap_err().to_string(),
                never = respond(&listener, &pki, vec![(code, status)]) => match never {},
            };
            assert_eq!((error.contains("token"), error.contains(message)), (is_blamed, true), "{error}");
        }
    }

    #[tokio::test]
    async fn a_joining_agent_repeats_a_request_that_a_full_server_rejects() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = agent_of(&listener, &pki.ca_certificate().unwrap(), folder.path());
        let missing = json!({"status": "Failure", "code": 404, "reason": "NotFound"});
        let details = json!({"causes": [{"reason": "StoredBytesExceeded"}]});
        let full = json!({"status": "Failure", "code": 403, "message": "full", "details": details});
        let decided = json!({
            "metadata": {},
            "spec": {"request": "", "signerName": ""},
            "status": {"conditions": [{"type": "Denied", "status": "True"}]},
        });
        let responses = vec![(404, missing.clone()), (403, full), (404, missing), (201, decided)];
        let error = tokio::select! {
            renewed = agent.renew(Identity::Node) => renewed.unwrap_err().to_string(),
            never = respond(&listener, &pki, responses) => match never {},
        };
        assert_eq!(error, "Denied");
    }

    #[tokio::test]
    async fn a_renewed_certificate_is_used_although_saving_it_fails() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(&folder.path().join("pki")).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = agent_of(&listener, &pki.ca_certificate().unwrap(), folder.path());
        let (file, pair) = (agent.file(Identity::Node), pki.pair("admin").unwrap());
        files::write_private(&file.with_extension("key"), pair.key.as_bytes()).unwrap();
        // A folder in its place makes the write fail.
        std::fs::create_dir(&file).unwrap();
        let issued = json!({
            "metadata": {},
            "spec": {"request": "", "signerName": ""},
            "status": {"certificate": STANDARD.encode(&pair.certificate)},
        });
        let error = tokio::select! {
            renewed = agent.renew(Identity::Node) => renewed.unwrap_err().to_string(),
            never = respond(&listener, &pki, vec![(200, issued)]) => match never {},
        };
        assert!(error.starts_with("cannot write"), "{error}");
        assert!(agent.link.has_certificate(Identity::Node));
    }
}
