//! Verification of the certificates of servers, and the certificate of the client.

use crate::http::BoxError;
use api_machinery::value::str_or_empty;
use api_streams::tls::{CertificateCheck, Verifier};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::certificates::Roots;
use rustls::ClientConfig;
use rustls::client::verify_server_name;
use rustls::crypto;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use serde_json::Value;
use std::sync::{Arc, LazyLock};
use tokio_rustls::TlsConnector;

/// The CA bundles of Linux distributions.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

static SYSTEM_TRUST: LazyLock<Arc<Trust>> = LazyLock::new(|| {
    let mut files = std::env::var_os("SSL_CERT_FILE").into_iter().chain(SYSTEM_BUNDLES.map(Into::into));
    Arc::new(Trust::new(&files.find_map(|file| std::fs::read(file).ok()).unwrap_or_default()))
});

pub(super) struct Settings {
    /// Base64 of PEM; empty for the CAs of the system.
    ca_bundle: String,
    is_insecure: bool,
    /// Certificate and key as PEM.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
    /// Replaces the host in the handshake.
    pub server_name: Option<String>,
}

impl Settings {
    pub(super) fn of(config: &Value) -> Self {
        let ca_bundle = str_or_empty(config, &["caBundle"]).to_owned();
        Self { ca_bundle, is_insecure: config["insecureSkipTLSVerify"] == true, identity: None, server_name: None }
    }

    pub(super) fn connector(&self) -> Result<TlsConnector, String> {
        let mut config = self.config().map_err(|error| error.to_string())?;
        // rustls resumes a session without verifying the certificate, which may have expired.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(config).into())
    }

    fn config(&self) -> Result<ClientConfig, BoxError> {
        let trust = match &*self.ca_bundle {
            _ if self.is_insecure => None,
            "" => Some(Trust::system()),
            bundle => Some(Arc::new(Trust::new(&STANDARD.decode(bundle)?))),
        };
        if trust.as_ref().is_some_and(|trust| trust.roots.is_empty()) {
            return Err("unable to load root certificates: unable to parse bytes as PEM block".into());
        }
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let check = trust.map(|trust| trust as Arc<dyn CertificateCheck>);
        let verifier = Arc::new(Verifier { provider: Arc::clone(&provider), check });
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let Some((chain, key)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        let key = daemon::certificates::private_key(key)?;
        Ok(builder.with_client_auth_cert(certificates(chain), key)?)
    }
}

fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect()
}

/// Accepts the servers with a certificate of these CAs.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: Roots,
}

impl Trust {
    /// The CAs of the machine: those in `SSL_CERT_FILE`, or in the bundle of its distribution.
    pub fn system() -> Arc<Self> {
        Arc::clone(&SYSTEM_TRUST)
    }

    fn new(pem: &[u8]) -> Self {
        let certificates = certificates(pem);
        let roots = Roots::parsable(certificates.iter().cloned());
        Self { certificates, roots }
    }

    /// True if the certificate itself is in the bundle and valid now. Go accepts such a certificate of a server even if it is
    /// marked as a CA, as those of `openssl req -x509` are.
    fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|own| own[..] == certificate[..])
            && x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| parsed.validity().is_valid())
    }
}

impl From<Roots> for Trust {
    fn from(roots: Roots) -> Self {
        Self { certificates: Vec::new(), roots }
    }
}

impl CertificateCheck for Trust {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        if self.contains(leaf) {
            return verify_server_name(&ParsedCertificate::try_from(leaf)?, name);
        }
        self.roots.verify_server(leaf, chain, name, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::testing::{Chain, Server};
    use daemon::certificates::INTERMEDIATES_MAX;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[test]
    fn the_error_for_a_key_without_line_breaks_does_not_quote_it() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .unwrap()
            .serialize_pem()
            .trim()
            .replace('\n', " ");
        let settings = Settings {
            ca_bundle: String::new(),
            is_insecure: true,
            identity: Some((Vec::new(), key.into())),
            server_name: None,
        };
        assert_eq!(settings.connector().err().unwrap(), "no private key in PEM format");
    }

    #[test]
    fn only_the_first_intermediates_of_a_server_are_used() {
        let Chain { root, leaf, issuer } = Chain::new();
        let roots = Roots::parsable([root.clone()]);
        let (trust, name) = (Trust::from(roots), ServerName::try_from("127.0.0.1").unwrap());
        for before in [INTERMEDIATES_MAX - 1, INTERMEDIATES_MAX] {
            let chain = [vec![root.clone(); before], vec![issuer.clone(); 9]].concat();
            let outcome = trust.check(&leaf, &chain, &name, UnixTime::now());
            assert_eq!(outcome.is_ok(), before < INTERMEDIATES_MAX, "{outcome:?}");
        }
    }

    #[tokio::test]
    async fn a_server_cannot_skip_the_verification_by_resuming_a_session() {
        let server = Server::start(|_, _| Value::Null).await;
        let connector = Settings::of(&server.config("/")).connector().unwrap();
        for _ in 0..2 {
            let tcp = tokio::net::TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
            let mut stream = connector.connect(ServerName::try_from("127.0.0.1").unwrap(), tcp).await.unwrap();
            assert_ne!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Resumed));
            // The client receives tickets of TLS 1.3 only when it reads.
            stream.write_all(b"GET / HTTP/1.1\r\nHost: hook\r\n\r\n").await.unwrap();
            stream.flush().await.unwrap();
            stream.read_u8().await.unwrap();
        }
    }

    #[test]
    fn a_server_is_rejected_after_its_root_has_expired() {
        let (mut root, key) = (
            rcgen::CertificateParams::default(),
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        root.distinguished_name.push(rcgen::DnType::CommonName, "root");
        let renewed = root.self_signed(&key).unwrap().pem();
        root.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let expired = root.self_signed(&key).unwrap().pem();
        let leaf = rcgen::CertificateParams::new(["hook".to_owned()]).unwrap();
        let leaf = leaf.signed_by(&key, &rcgen::Issuer::from_params(&root, &key)).unwrap();
        let other = rcgen::CertificateParams::default().self_signed(&key).unwrap().pem();
        let name = ServerName::try_from("hook").unwrap();
        let in_2020 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_600_000_000));
        for (second, want) in [(String::new(), false), (other, false), (renewed, true)] {
            let trust = Trust::new(format!("{expired}{second}").as_bytes());
            trust.check(leaf.der(), &[], &name, in_2020).unwrap();
            assert_eq!(trust.check(leaf.der(), &[], &name, UnixTime::now()).is_ok(), want, "{second}");
        }
    }

    #[test]
    fn a_trusted_certificate_that_is_no_ca_verifies_only_itself() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let [own, other] = ["own", "other"].map(|name| rcgen::CertificateParams::new([name.to_owned()]).unwrap());
        let trusted = own.self_signed(&key).unwrap();
        let forged = other.signed_by(&key, &rcgen::Issuer::from_params(&own, &key)).unwrap();
        let trust = Trust::from(Roots::parsable([trusted.der().clone()]));
        for (leaf, name, want) in [(trusted, "own", true), (forged, "other", false)] {
            let outcome = trust.check(leaf.der(), &[], &ServerName::try_from(name).unwrap(), UnixTime::now());
            assert_eq!(outcome.is_ok(), want, "{name}: {outcome:?}");
        }
    }
}
