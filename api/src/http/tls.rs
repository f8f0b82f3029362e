//! The TLS configuration of a listener: TLS 1.2 or newer, HTTP/2 or HTTP/1.1, optional client certificates.
//!
//! An untrusted client certificate must get 401, as from kube-apiserver, but rustls would end the handshake. So the
//! handshake accepts any certificate whose private key the client holds, and the authentication filter verifies the chain.

use super::ciphers;
use daemon::certificates::check_lengths;
use parking_lot::RwLock;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::Acceptor;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, NamedGroup, ServerConfig, SignatureScheme};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// The serving certificate and its key, as PEM.
#[derive(Clone)]
pub struct TlsMaterial {
    /// The certificate, followed by the intermediate certificates.
    pub cert_chain_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
}

impl std::fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsMaterial")
    }
}

/// Certificates or a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An input is not PEM or does not contain the expected item.
    #[error("failed to read {what} from PEM: {reason}")]
    Pem { what: &'static str, reason: String },
    /// The key does not belong to the certificate, or TLS does not support its type.
    #[error("failed to use the serving certificate: {0}")]
    Material(#[from] Error),
}

/// Reads the certificates of a PEM file. `what` names it in errors.
///
/// # Errors
/// The file contains no certificate, or an invalid one.
pub fn certificates(pem: &[u8], what: &'static str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain =
        daemon::certificates::from_pem(pem).map_err(|error| TlsError::Pem { what, reason: error.to_string() })?;
    if chain.is_empty() {
        return Err(TlsError::Pem { what, reason: "no certificate found".to_owned() });
    }
    Ok(chain)
}

/// The TLS configuration of a listener.
#[derive(Debug)]
pub struct TlsConfig {
    with_p384: ServerConfig,
    without_p384: ServerConfig,
}

impl TlsConfig {
    /// The subjects of `client_ca` are sent to clients, as a hint which certificate to use.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn new(material: &TlsMaterial, client_ca: &[CertificateDer<'static>]) -> Result<Self, TlsError> {
        let mut without_p384 = ciphers::provider();
        without_p384.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Self {
            with_p384: server_config(ciphers::provider(), material, client_ca)?,
            without_p384: server_config(without_p384, material, client_ca)?,
        })
    }

    /// Performs the handshake of a client, with the cheapest key exchange and cipher that suit it.
    pub(super) async fn accept<I: AsyncRead + AsyncWrite + Unpin>(&self, socket: I) -> io::Result<TlsStream<I>> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        let hello = start.client_hello();
        // rustls ranks P-384 above smaller curves, whatever the client prefers. That costs CPU time and another round trip.
        let mut config =
            if ciphers::prefers_smaller_curve(&hello) { self.without_p384.clone() } else { self.with_p384.clone() };
        config.ignore_client_order = !ciphers::prefers_chacha(&hello);
        start.into_stream(Arc::new(config)).await
    }
}

/// The TLS configuration for new connections of all listeners. It can be replaced at any time.
#[derive(Debug)]
pub struct ServerTls(RwLock<Arc<TlsConfig>>);

impl ServerTls {
    pub fn new(config: TlsConfig) -> Self {
        Self(RwLock::new(Arc::new(config)))
    }

    pub fn replace(&self, config: TlsConfig) {
        *self.0.write() = Arc::new(config);
    }

    pub(super) fn current(&self) -> Arc<TlsConfig> {
        Arc::clone(&self.0.read())
    }
}

fn server_config(
    provider: CryptoProvider,
    material: &TlsMaterial,
    client_ca: &[CertificateDer<'static>],
) -> Result<ServerConfig, TlsError> {
    let chain = certificates(&material.cert_chain_pem, "the serving certificate")?;
    let key = daemon::certificates::private_key(&material.key_pem)
        .map_err(|error| TlsError::Pem { what: "the serving key", reason: error.to_string() })?;
    let provider = Arc::new(provider);
    let verifier = AnyClient { hints: subjects(client_ca), provider: Arc::clone(&provider) };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(chain, key)?;
    // No session resumption: Go's clients do not use it by default, and it would make every handshake more expensive.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

fn subjects(certificates: &[CertificateDer<'static>]) -> Vec<DistinguishedName> {
    certificates
        .iter()
        .filter_map(|certificate| {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
            Some(DistinguishedName::from(parsed.subject().as_raw().to_vec()))
        })
        .collect()
}

/// Accepts clients without a certificate, and any certificate whose private key the client holds.
#[derive(Debug)]
struct AnyClient {
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_lengths(intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider, kx_group};
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio::io::DuplexStream;
    use tokio_rustls::{TlsConnector, client};

    /// The server's and the client's side of a connection in memory, whose socket holds `socket_bytes`.
    pub(in crate::http) async fn connect(
        client_provider: CryptoProvider,
        socket_bytes: usize,
    ) -> (TlsStream<DuplexStream>, client::TlsStream<DuplexStream>) {
        let pair = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
        let material =
            TlsMaterial { cert_chain_pem: pair.cert.pem().into(), key_pem: pair.signing_key.serialize_pem().into() };
        let config = TlsConfig::new(&material, &[]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(pair.cert.der().clone()).unwrap();
        let client = ClientConfig::builder_with_provider(client_provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (near, far) = tokio::io::duplex(socket_bytes);
        let connector = TlsConnector::from(Arc::new(client));
        tokio::try_join!(config.accept(near), connector.connect("server".try_into().unwrap(), far)).unwrap()
    }

    #[tokio::test]
    async fn a_client_gets_its_first_key_exchange_without_another_round_trip() {
        use kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
        for kx_groups in [
            vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1],
            // The order of Go before 1.24, and so of older releases of kubectl.
            vec![X25519, SECP256R1, SECP384R1],
            vec![SECP256R1, SECP384R1],
            vec![SECP384R1, X25519],
            vec![SECP384R1],
        ] {
            let first = kx_groups[0].name();
            let (server, _) = connect(CryptoProvider { kx_groups, ..default_provider() }, 16 * 1024).await;
            let session = server.get_ref().1;
            assert_eq!(session.negotiated_key_exchange_group().map(|group| group.name()), Some(first));
            assert_eq!(session.handshake_kind(), Some(HandshakeKind::Full));
        }
    }

    #[tokio::test]
    async fn a_client_gets_aes_128_unless_it_prefers_chacha() {
        use cipher_suite::{
            TLS13_AES_128_GCM_SHA256 as AES_128, TLS13_AES_256_GCM_SHA384 as AES_256,
            TLS13_CHACHA20_POLY1305_SHA256 as CHACHA,
        };
        for (cipher_suites, wanted) in [
            (vec![AES_256, CHACHA, AES_128], AES_128),
            (vec![CHACHA, AES_128, AES_256], CHACHA),
            (vec![AES_256, CHACHA], AES_256),
        ] {
            let (server, _) = connect(CryptoProvider { cipher_suites, ..default_provider() }, 16 * 1024).await;
            assert_eq!(server.get_ref().1.negotiated_cipher_suite(), Some(wanted));
        }
    }

    #[test]
    fn a_chain_of_empty_certificates_ends_the_handshake() {
        let verifier = AnyClient { hints: Vec::new(), provider: Arc::new(ciphers::provider()) };
        let leaf = CertificateDer::from(vec![0_u8; 300]);
        assert!(verifier.verify_client_cert(&leaf, &vec![leaf.clone(); 200], UnixTime::now()).is_ok());
        let empty = vec![CertificateDer::from(Vec::<u8>::new()); 20_000];
        assert!(verifier.verify_client_cert(&leaf, &empty, UnixTime::now()).is_err());
    }

    #[test]
    fn the_error_for_a_certificate_file_does_not_quote_a_key_in_it() {
        let error = |key| {
            let file = format!("-----BEGIN PRIVATE KEY----- {key} -----END PRIVATE KEY-----\n");
            certificates(file.as_bytes(), "the file").unwrap_err().to_string()
        };
        assert_eq!(error("one"), error("another"));
    }
}
