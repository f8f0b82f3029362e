//! TLS of the agent's server, and authentication of its clients.

use super::access::Subject;
use crate::options::{CertificateSource, Certificates};
use api_machinery::certificates::ClientSubject;
use daemon::certificates::{ClientVerifier, InvalidCa, check_lengths};
use daemon::yielding::Yielding;
use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use sha2::{Digest, Sha256};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Interval at which the certificate of an open connection is verified again.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);
/// Threads that read the certificates for new connections, which any stranger can open. Further connections wait.
const LOAD_THREADS_MAX: usize = 4;

/// The certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{0}")]
    Source(String),
    #[error("cannot be read: {0}")]
    Pem(#[from] daemon::certificates::InvalidPem),
    #[error("there is no private key")]
    NoKey,
    /// The certificate does not match the key, or is invalid.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// Client certificates cannot be verified with this CA.
    #[error(transparent)]
    Verifier(#[from] InvalidCa),
}

/// The client has no certificate, or one that the cluster's CA has not signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unauthenticated;

/// Certificates that are read again for each connection.
pub struct Reloading {
    source: CertificateSource,
    loaded: Mutex<(Certificates, Acceptor)>,
    threads: Arc<Semaphore>,
}

impl Reloading {
    /// # Errors
    /// The certificates cannot be read or used.
    pub fn new(source: CertificateSource) -> Result<Self, TlsError> {
        let certificates = source.read().map_err(TlsError::Source)?;
        let acceptor = acceptor(&certificates)?;
        Ok(Self {
            source,
            loaded: Mutex::new((certificates, acceptor)),
            threads: Arc::new(Semaphore::new(LOAD_THREADS_MAX)),
        })
    }

    /// Runs [`Self::acceptor`], which reads files, on another thread. `None` if that has panicked.
    pub(super) async fn load(self: &Arc<Self>) -> Option<Acceptor> {
        let (reloading, permit) = (Arc::clone(self), Arc::clone(&self.threads).acquire_owned().await.ok()?);
        let load = move || {
            // The thread keeps the permit even if the connection is closed.
            let _permit = permit;
            reloading.acceptor()
        };
        tokio::task::spawn_blocking(load).await.ok()
    }

    /// An acceptor with the present certificates. Uses the old ones if the new ones are invalid. A new client CA also applies
    /// with an invalid serving certificate, so that a removed CA does not stay trusted.
    pub fn acceptor(&self) -> Acceptor {
        let read = self.source.read().map_err(TlsError::Source);
        let mut loaded = self.loaded.lock();
        if let Ok(new) = &read
            && new.client_ca_pem != loaded.0.client_ca_pem
        {
            let with_new_ca = Certificates { client_ca_pem: new.client_ca_pem.clone(), ..loaded.0.clone() };
            // An invalid CA is logged below.
            if let Ok(acceptor) = acceptor(&with_new_ca) {
                *loaded = (with_new_ca, acceptor);
            }
        }
        let renewed = match read {
            Ok(certificates) if certificates == loaded.0 => return loaded.1.clone(),
            Ok(certificates) => acceptor(&certificates).map(|acceptor| (certificates, acceptor)),
            Err(error) => Err(error),
        };
        match renewed {
            Ok(renewed) => *loaded = renewed,
            Err(error) => tracing::warn!(%error, "failed to load the replaced certificate; using the old one"),
        }
        loaded.1.clone()
    }

    /// Waits until the certificate chain of a client is rejected: its CA was removed, or it has expired.
    pub(super) async fn until_untrusted(self: Arc<Self>, chain: &[CertificateDer<'static>]) {
        loop {
            let (certificates, chain) = (Arc::clone(&self), chain.to_vec());
            let verified = tokio::task::spawn_blocking(move || certificates.acceptor().subject(&chain).is_ok());
            if !verified.await.unwrap_or(false) {
                return;
            }
            tokio::time::sleep(VERIFY_INTERVAL).await;
        }
    }
}

/// Accepts TLS connections and authenticates the clients.
#[derive(Clone)]
pub struct Acceptor {
    tls: TlsAcceptor,
    verifier: Arc<ClientVerifier>,
}

/// Requests a client certificate, and accepts every one whose private key the client has. The CA is checked after the
/// handshake, so that an unknown client gets a 401 instead of a broken connection, as from the kubelet.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<ClientVerifier>);

impl ClientCertVerifier for AcceptAnyCertificate {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        check_lengths(intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Creates the acceptor. It also accepts clients without a certificate of the cluster's CA; they get a 401.
///
/// # Errors
/// The certificates cannot be used.
fn acceptor(certificates: &Certificates) -> Result<Acceptor, TlsError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client_ca = daemon::certificates::from_pem(&certificates.client_ca_pem)?;
    let chain = daemon::certificates::from_pem(&certificates.certificate_pem)?;
    let key = daemon::certificates::private_key(&certificates.key_pem).map_err(|_| TlsError::NoKey)?;
    let verifier = Arc::new(ClientVerifier::new(&client_ca)?);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(AcceptAnyCertificate(Arc::clone(&verifier))))
        .with_single_cert(chain, key)?;
    // The API server opens a new connection for each request, so stored sessions would not be used. With many simulated
    // nodes in one process they would take much memory.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Acceptor { tls: TlsAcceptor::from(Arc::new(config)), verifier })
}

impl Acceptor {
    /// Performs the TLS handshake.
    ///
    /// # Errors
    /// The client does not use TLS, or closed the connection.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<Yielding<TcpStream>>> {
        self.tls.accept(Yielding::new(stream)).await
    }

    /// The user and groups in the client's certificate.
    ///
    /// # Errors
    /// The client has no certificate of the cluster's CA, or one without a user name.
    pub fn subject(&self, chain: &[CertificateDer<'static>]) -> Result<Subject, Unauthenticated> {
        let (first, others) = chain.split_first().ok_or(Unauthenticated)?;
        self.verifier.verify_client_cert(first, others, UnixTime::now()).map_err(|_| Unauthenticated)?;
        let subject = ClientSubject::from_der(first).ok().flatten();
        let ClientSubject { name, mut groups, uid } = subject.ok_or(Unauthenticated)?;
        if name != "system:anonymous" && !groups.iter().any(|group| group == "system:unauthenticated") {
            groups.push("system:authenticated".to_owned());
        }
        let fingerprint = hex::encode(Sha256::digest(first));
        Ok(Subject { name, uid, groups, credential_id: format!("X509SHA256={fingerprint}") })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use daemon::certificates::INTERMEDIATES_MAX;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, RootCertStore};
    use std::net::SocketAddr;
    use tokio::io::AsyncReadExt;
    use tokio_rustls::TlsConnector;

    const ADMINISTRATORS: &str = "system:masters";

    pub(crate) struct Authority(CertificateParams, KeyPair, String);

    impl Authority {
        pub(crate) fn new() -> Self {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let pem = params.self_signed(&key).unwrap().pem();
            Self(params, key, pem)
        }

        pub(crate) fn leaf(&self, group: &str) -> (String, String) {
            let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::OrganizationName, group);
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let issuer = Issuer::from_params(&self.0, &self.1);
            (params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem())
        }
    }

    pub(crate) fn certificates(authority: &Authority) -> Certificates {
        let (certificate, key) = authority.leaf("system:nodes");
        Certificates {
            certificate_pem: certificate.into_bytes(),
            key_pem: key.into_bytes(),
            client_ca_pem: authority.2.clone().into_bytes(),
        }
    }

    pub(crate) fn reloading(authority: &Authority) -> Reloading {
        let certificates = certificates(authority);
        Reloading::new(CertificateSource::new(move || Ok(certificates.clone()))).unwrap()
    }

    #[test]
    fn closed_connections_leave_a_limited_number_of_reads() {
        let reads = Arc::new(Mutex::new(0));
        let (counted, certificates) = (Arc::clone(&reads), certificates(&Authority::new()));
        let source = CertificateSource::new(move || {
            *counted.lock() += 1;
            Ok(certificates.clone())
        });
        let reloading = Arc::new(Reloading::new(source).unwrap());
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let (_context, blocked) = (runtime.enter(), reads.lock());
        for _ in 0..100 {
            assert!(futures::FutureExt::now_or_never(reloading.load()).is_none());
        }
        drop(blocked);
        // The only thread runs this after all reads.
        runtime.block_on(tokio::task::spawn_blocking(|| {})).unwrap();
        assert_eq!(*reads.lock(), 1 + LOAD_THREADS_MAX);
    }

    /// An acceptor with a certificate of a new CA, which clients do not know.
    pub(crate) fn acceptor() -> TlsAcceptor {
        super::acceptor(&certificates(&Authority::new())).unwrap().tls
    }

    /// Connects with this client certificate to a server with a certificate of `server`.
    pub(crate) async fn connect(
        server: &Authority,
        client: Option<(String, String)>,
        address: SocketAddr,
    ) -> tokio_rustls::client::TlsStream<TcpStream> {
        handshake(server, client, TcpStream::connect(address).await.unwrap()).await
    }

    pub(crate) async fn handshake(
        server: &Authority,
        client: Option<(String, String)>,
        tcp: TcpStream,
    ) -> tokio_rustls::client::TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(daemon::certificates::from_pem(server.2.as_bytes()).unwrap().remove(0)).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match client {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = daemon::certificates::from_pem(certificate.as_bytes()).unwrap();
                let key: PrivateKeyDer<'static> = daemon::certificates::private_key(key.as_bytes()).unwrap();
                config.with_client_auth_cert(chain, key).unwrap()
            }
        };
        let name = ServerName::try_from("node").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap()
    }

    /// Connects with this client certificate, and returns true if it is that of an administrator.
    async fn ask(server: &Authority, client: Option<(String, String)>) -> Result<bool, Unauthenticated> {
        ask_at(&super::acceptor(&certificates(server)).unwrap(), server, client).await
    }

    async fn ask_at(
        acceptor: &Acceptor,
        server: &Authority,
        client: Option<(String, String)>,
    ) -> Result<bool, Unauthenticated> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connection = async {
            let mut stream = connect(server, client, address).await;
            // Wait until the server closes the connection.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        };
        let serve = async {
            let stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            acceptor.subject(chain).map(|subject| subject.is_administrator(Default::default()))
        };
        futures::future::join(connection, serve).await.1
    }

    #[tokio::test]
    async fn a_client_with_a_certificate_of_another_ca_completes_the_handshake() {
        let (own, other) = (Authority::new(), Authority::new());
        assert_eq!(ask(&own, Some(own.leaf(ADMINISTRATORS))).await, Ok(true));
        assert_eq!(ask(&own, Some(own.leaf("system:nodes"))).await, Ok(false));
        assert_eq!(ask(&own, Some(other.leaf(ADMINISTRATORS))).await, Err(Unauthenticated));
        assert_eq!(ask(&own, None).await, Err(Unauthenticated));
    }

    #[tokio::test]
    async fn only_the_first_intermediates_of_a_client_are_used() {
        let (root, mut issuer) = (Authority::new(), Authority::new());
        issuer.0.distinguished_name.push(DnType::CommonName, "issuer");
        let signed = issuer.0.signed_by(&issuer.1, &Issuer::from_params(&root.0, &root.1)).unwrap().pem();
        for (before, want) in [(INTERMEDIATES_MAX - 1, Ok(true)), (INTERMEDIATES_MAX, Err(Unauthenticated))] {
            let (leaf, key) = issuer.leaf(ADMINISTRATORS);
            let chain = [leaf, root.2.repeat(before), signed.clone()].concat();
            assert_eq!(ask(&root, Some((chain, key))).await, want);
        }
    }

    // proves: SE-19
    #[tokio::test]
    async fn replaced_certificates_count_for_the_next_connection() {
        let (old, new) = (Authority::new(), Authority::new());
        let present = Arc::new(Mutex::new(Ok(certificates(&old))));
        let read = Arc::clone(&present);
        let reloading = Reloading::new(CertificateSource::new(move || read.lock().clone())).unwrap();
        let client = old.leaf(ADMINISTRATORS);
        assert_eq!(ask_at(&reloading.acceptor(), &old, Some(client.clone())).await, Ok(true));
        *present.lock() = Ok(certificates(&new));
        assert_eq!(ask_at(&reloading.acceptor(), &new, Some(client)).await, Err(Unauthenticated));
        *present.lock() = Err("the disk is broken".to_owned());
        assert_eq!(ask_at(&reloading.acceptor(), &new, Some(new.leaf(ADMINISTRATORS))).await, Ok(true));
    }

    #[tokio::test]
    async fn a_client_ca_is_replaced_although_the_serving_certificate_is_broken() {
        let (old, new) = (Authority::new(), Authority::new());
        for key_pem in [Vec::new(), certificates(&new).key_pem] {
            let present = Arc::new(Mutex::new(certificates(&old)));
            let read = Arc::clone(&present);
            let reloading = Reloading::new(CertificateSource::new(move || Ok(read.lock().clone()))).unwrap();
            *present.lock() = Certificates { key_pem, ..certificates(&new) };
            assert_eq!(ask_at(&reloading.acceptor(), &old, Some(old.leaf(ADMINISTRATORS))).await, Err(Unauthenticated));
            assert_eq!(ask_at(&reloading.acceptor(), &old, Some(new.leaf(ADMINISTRATORS))).await, Ok(true));
        }
    }

    #[tokio::test]
    async fn clients_of_an_expired_ca_are_rejected() {
        let (own, mut expired) = (Authority::new(), Authority::new());
        expired.0.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let mut both = certificates(&own);
        both.client_ca_pem.extend(expired.0.self_signed(&expired.1).unwrap().pem().into_bytes());
        let acceptor = super::acceptor(&both).unwrap();
        assert_eq!(ask_at(&acceptor, &own, Some(own.leaf(ADMINISTRATORS))).await, Ok(true));
        assert_eq!(ask_at(&acceptor, &own, Some(expired.leaf(ADMINISTRATORS))).await, Err(Unauthenticated));
    }

    #[tokio::test]
    async fn a_certificate_with_an_empty_common_name_is_no_user() {
        let (own, key) = (Authority::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        for (name, want) in [("jane", Ok(true)), ("", Err(Unauthenticated))] {
            let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.distinguished_name.push(DnType::OrganizationName, ADMINISTRATORS);
            let leaf = params.signed_by(&key, &Issuer::from_params(&own.0, &own.1)).unwrap();
            assert_eq!(ask(&own, Some((leaf.pem(), key.serialize_pem()))).await, want);
        }
    }

    #[test]
    fn a_chain_of_empty_certificates_ends_the_handshake() {
        let verifier = AcceptAnyCertificate(super::acceptor(&certificates(&Authority::new())).unwrap().verifier);
        let leaf = CertificateDer::from(vec![0_u8; 300]);
        assert!(verifier.verify_client_cert(&leaf, &vec![leaf.clone(); 200], UnixTime::now()).is_ok());
        let empty = vec![CertificateDer::from(Vec::<u8>::new()); 20_000];
        assert!(verifier.verify_client_cert(&leaf, &empty, UnixTime::now()).is_err());
    }

    #[test]
    fn the_certificate_of_an_anonymous_user_does_not_make_it_authenticated() {
        let (own, key) = (Authority::new(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let acceptor = super::acceptor(&certificates(&own)).unwrap();
        for (name, group, want) in [
            ("jane", "ops", "ops system:authenticated"),
            ("system:anonymous", "guests", "guests"),
            ("guest", "system:unauthenticated", "system:unauthenticated"),
        ] {
            let mut params = CertificateParams::new(["node".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.distinguished_name.push(DnType::OrganizationName, group);
            let leaf = params.signed_by(&key, &Issuer::from_params(&own.0, &own.1)).unwrap();
            assert_eq!(acceptor.subject(std::slice::from_ref(leaf.der())).unwrap().groups.join(" "), want);
        }
    }
}
