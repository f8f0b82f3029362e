//! Mutual TLS from PEM files. Each side needs a certificate of an authority that the other trusts.
//!
//! The files are read again for every connection, so that certificates can be replaced while the member runs. If a new file
//! is invalid, its old content stays in use.

mod outgoing;
mod restrictions;

use daemon::certificates::{ClientVerifier, usable_intermediates};
use parking_lot::Mutex;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    self, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::outgoing::ClientTls;
use self::restrictions::Restrictions;
use crate::config::Tls;
use crate::error::StartError;

/// Key files must keep these bits clear: others must not read the key.
const FORBIDDEN_KEY_MODE: u32 = 0o077;

/// Each part is reloaded separately, so that an invalid file cannot keep a revoked client or a removed authority trusted.
const PARTS: [ReadPart; 3] = [Material::read_identity, Material::read_authority, Material::read_revocations];

type ReadPart = fn(&mut Material, &Tls) -> Result<(), StartError>;

/// TLS of the listeners of one kind.
pub(crate) struct ServerTls {
    files: Tls,
    loaded: Mutex<Loaded>,
    /// Held while the files are read, so that unauthenticated connections use at most one thread for blocking work.
    read_turn: Arc<tokio::sync::Mutex<()>>,
    /// The verifier of `loaded`, for open connections.
    verifier: watch::Sender<Arc<dyn ClientCertVerifier>>,
}

struct Loaded {
    material: Material,
    config: Arc<ServerConfig>,
}

/// Content of the files.
#[derive(Clone, Default, PartialEq, Eq)]
struct Material {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Vec<u8>,
    revocations: Option<Vec<u8>>,
}

impl ServerTls {
    /// Loads the files. The handshake fails for clients without a certificate of the trusted authority.
    pub(crate) fn new(files: &Tls) -> Result<Arc<Self>, StartError> {
        if files.outgoing_identity.is_some() {
            // Reports unusable files at the start, and not at the first call to another member.
            ClientTls::new(files).current()?;
        }
        let material = Material::read(files)?;
        let config = material.server_config(files)?;
        let verifier = watch::Sender::new(material.verifier(files)?);
        let loaded = Mutex::new(Loaded { material, config });
        Ok(Arc::new(Self { files: files.clone(), loaded, read_turn: Arc::default(), verifier }))
    }

    /// Performs the handshake with the current content of the files.
    pub(crate) async fn accept(self: Arc<Self>, connection: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let turn = Arc::clone(&self.read_turn).lock_owned().await;
        let read = move || {
            let _turn = turn;
            self.current()
        };
        // Cancels the read if the connection closes before the read begins.
        let read = AbortOnDropHandle::new(tokio::task::spawn_blocking(read));
        TlsAcceptor::from(read.await.map_err(io::Error::other)?).accept(connection).await
    }

    /// Reads the files now instead of at the next connection.
    pub(crate) fn reload(&self) {
        self.current();
    }

    /// Waits until files are loaded with which this certificate chain of a client would fail the handshake.
    pub(super) async fn until_untrusted(&self, chain: &[CertificateDer<'static>]) {
        let Some((leaf, intermediates)) = chain.split_first() else { return };
        let mut verifier = self.verifier.subscribe();
        // Cannot fail, because `self` has the sender.
        let _ = verifier.wait_for(|now| now.verify_client_cert(leaf, intermediates, UnixTime::now()).is_err()).await;
    }

    fn current(&self) -> Arc<ServerConfig> {
        // Locked before the files are read, so that an earlier content cannot replace a later one.
        let mut loaded = self.loaded.lock();
        for read_part in PARTS {
            if let Err(error) = self.renew(&mut loaded, read_part) {
                // Perhaps only one of the files has been written yet.
                tracing::warn!(%error, "failed to load a replaced TLS file; using its old content");
            }
        }
        Arc::clone(&loaded.config)
    }

    fn renew(&self, loaded: &mut Loaded, read_part: ReadPart) -> Result<(), StartError> {
        let mut material = loaded.material.clone();
        read_part(&mut material, &self.files)?;
        if material != loaded.material {
            let config = material.server_config(&self.files)?;
            self.verifier.send_replace(material.verifier(&self.files)?);
            *loaded = Loaded { material, config };
            tracing::info!(certificate = %self.files.cert_file.display(), "using a replaced TLS file");
        }
        Ok(())
    }
}

/// The crypto provider of this process. Flags can restrict its cipher suites and TLS versions.
fn provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(aws_lc_rs::default_provider()))
}

impl Material {
    fn read(files: &Tls) -> Result<Self, StartError> {
        let mut material = Self::default();
        for read_part in PARTS {
            read_part(&mut material, files)?;
        }
        Ok(material)
    }

    fn read_identity(&mut self, files: &Tls) -> Result<(), StartError> {
        let metadata = fs::metadata(&files.key_file).map_err(|error| unusable(&files.key_file, &error.to_string()))?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & FORBIDDEN_KEY_MODE != 0 {
            let reason = format!("mode {mode:04o} lets others read the key; use chmod 600");
            return Err(unusable(&files.key_file, &reason));
        }
        self.certificate = pem(&files.cert_file, "CERTIFICATE")?;
        self.key = pem(&files.key_file, "PRIVATE KEY")?;
        Ok(())
    }

    fn read_authority(&mut self, files: &Tls) -> Result<(), StartError> {
        self.authority = pem(&files.trusted_ca_file, "CERTIFICATE")?;
        Ok(())
    }

    fn read_revocations(&mut self, files: &Tls) -> Result<(), StartError> {
        self.revocations = files.crl_file.as_deref().map(read).transpose()?;
        Ok(())
    }

    fn verifier(&self, files: &Tls) -> Result<Arc<dyn ClientCertVerifier>, StartError> {
        let mut roots = certificates(&self.authority, &files.trusted_ca_file)?;
        // A bundle may have certificates that webpki does not support.
        roots.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
        let verifier =
            ClientVerifier::new(&roots).map_err(|error| unusable(&files.trusted_ca_file, &error.to_string()))?;
        Ok(Arc::new(Verifier(verifier, Restrictions::new(files, self.revocations.as_deref())?)))
    }

    fn identity(&self, files: &Tls) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), StartError> {
        let key = daemon::certificates::private_key(&self.key)
            .map_err(|error| unusable(&files.key_file, &error.to_string()))?;
        Ok((certificates(&self.certificate, &files.cert_file)?, key))
    }

    fn server_config(&self, files: &Tls) -> Result<Arc<ServerConfig>, StartError> {
        let failed = |path: &Path, error: &dyn std::fmt::Display| unusable(path, &error.to_string());
        let verifier = self.verifier(files)?;
        let (chain, key) = self.identity(files)?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
            .map_err(|error| failed(&files.cert_file, &error))?;
        // rustls resumes a session without checking the certificate, so a client could reconnect after that has expired.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

/// Verifies the chain of a client, and then checks the restrictions.
#[derive(Debug)]
struct Verifier(ClientVerifier, Restrictions);

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.0.verify_client_cert(leaf, intermediates, now)?;
        self.1.check(leaf, usable_intermediates(intermediates))?;
        Ok(verified)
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

fn certificates(pem: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, StartError> {
    daemon::certificates::from_pem(pem).map_err(|error| unusable(path, &error.to_string()))
}

fn read(path: &Path) -> Result<Vec<u8>, StartError> {
    fs::read(path).map_err(|error| unusable(path, &error.to_string()))
}

fn pem(path: &Path, what: &str) -> Result<Vec<u8>, StartError> {
    let text = read(path)?;
    let marker = format!("{what}-----");
    match text.windows(marker.len()).any(|window| window == marker.as_bytes()) {
        true => Ok(text),
        false => Err(unusable(path, &format!("no {what} in PEM form is in it"))),
    }
}

fn unusable(path: &Path, reason: &str) -> StartError {
    StartError::Tls { path: path.to_owned(), reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::certificates::INTERMEDIATES_MAX;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use store_client::RemoteTls;
    use tokio_rustls::TlsConnector;
    use tokio_rustls::rustls::ClientConfig;

    /// Writes a new self-signed certificate and its key.
    fn write_files(directory: &Path) -> Tls {
        let signed = rcgen::generate_simple_self_signed(vec!["localhost".into()]).unwrap();
        let (cert_file, key_file) = (directory.join("cert"), directory.join("key"));
        fs::write(&cert_file, signed.cert.pem()).unwrap();
        fs::write(&key_file, signed.signing_key.serialize_pem()).unwrap();
        fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
        Tls { trusted_ca_file: cert_file.clone(), cert_file, key_file, ..Tls::default() }
    }

    #[test]
    fn a_key_that_others_can_read_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let tls = write_files(directory.path());
        assert!(ServerTls::new(&tls).is_ok());
        fs::set_permissions(&tls.key_file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(ServerTls::new(&tls).is_err_and(|error| error.to_string().contains("chmod 600")));
    }

    #[test]
    fn connections_that_wait_for_the_files_take_one_thread() {
        let directory = tempfile::tempdir().unwrap();
        let tls = ServerTls::new(&write_files(directory.path())).unwrap();
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(2).build().unwrap();
        let _slow_disk = tls.loaded.lock();
        runtime.block_on(async {
            let (listener, mut waiting) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Vec::new());
            for _ in 0..3 {
                let connection = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
                let mut accept = Box::pin(Arc::clone(&tls).accept(connection));
                assert!(futures::poll!(&mut accept).is_pending());
                waiting.push(accept);
            }
            let other_work = tokio::task::spawn_blocking(|| ());
            tokio::time::timeout(std::time::Duration::from_secs(30), other_work).await.unwrap().unwrap();
        });
    }

    #[test]
    fn a_closed_connection_reads_no_files() {
        let directory = tempfile::tempdir().unwrap();
        let tls = ServerTls::new(&write_files(directory.path())).unwrap();
        let first = tls.loaded.lock().material.clone();
        write_files(directory.path());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let connection = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
            let _busy = tokio::task::spawn_blocking(move || released.recv());
            assert!(futures::FutureExt::now_or_never(Arc::clone(&tls).accept(connection)).is_none());
            drop(release);
            // Runs after the read of the connection.
            tokio::task::spawn_blocking(|| ()).await.unwrap();
        });
        assert!(tls.loaded.lock().material == first);
    }

    /// A root, an intermediate CA and a leaf, and the key of all of them.
    fn chain() -> ([rcgen::Certificate; 3], KeyPair) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let [root, issuer] = [("root", 1_u64), ("issuer", 2)].map(|(name, serial)| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params.serial_number = Some(serial.into());
            params
        });
        let mut leaf = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        leaf.distinguished_name.push(DnType::CommonName, "leaf");
        leaf.serial_number = Some(3_u64.into());
        let certificates = [(&root, &root), (&issuer, &root), (&leaf, &issuer)]
            .map(|(own, signer)| own.signed_by(&key, &Issuer::from_params(signer, &key)).unwrap());
        (certificates, key)
    }

    #[tokio::test]
    async fn a_client_needs_a_certificate_whose_issuer_is_among_its_first_intermediates() {
        let ([root, issuer, leaf], key) = chain();
        let material = Material {
            certificate: [leaf.pem(), issuer.pem()].concat().into(),
            key: key.serialize_pem().into(),
            authority: root.pem().into(),
            revocations: None,
        };
        let files =
            Tls { cert_file: "cert".into(), key_file: "key".into(), trusted_ca_file: "ca".into(), ..Tls::default() };
        let acceptor = TlsAcceptor::from(material.server_config(&files).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(root.der().clone()).unwrap();
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let with_roots = |count| {
            let chain =
                [vec![leaf.der().clone()], vec![root.der().clone(); count], vec![issuer.der().clone()]].concat();
            builder.clone().with_client_auth_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap()
        };
        for (client, want) in [
            (with_roots(INTERMEDIATES_MAX - 1), true),
            (with_roots(INTERMEDIATES_MAX), false),
            (builder.clone().with_no_client_auth(), false),
        ] {
            let (near, far) = tokio::io::duplex(64 * 1024);
            let connecting = TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), near);
            let (_connected, accepted) = tokio::join!(connecting, acceptor.accept(far));
            assert_eq!(accepted.is_ok(), want, "{:?}", accepted.as_ref().err());
        }
    }

    #[tokio::test]
    async fn a_server_needs_a_certificate_whose_issuer_is_among_its_first_intermediates() {
        let ([root, issuer, leaf], key) = chain();
        let files =
            Tls { cert_file: "cert".into(), key_file: "key".into(), trusted_ca_file: "ca".into(), ..Tls::default() };
        let identity = ([leaf.pem(), issuer.pem()].concat().into_bytes(), key.serialize_pem().into_bytes());
        let client = RemoteTls { trusted_ca_pem: root.pem().into(), identity_pem: Some(identity) };
        for before in [INTERMEDIATES_MAX - 1, INTERMEDIATES_MAX] {
            let material = Material {
                certificate: [leaf.pem(), root.pem().repeat(before), issuer.pem()].concat().into(),
                key: key.serialize_pem().into(),
                authority: root.pem().into(),
                revocations: None,
            };
            let acceptor = TlsAcceptor::from(material.server_config(&files).unwrap());
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("https://{}", listener.local_addr().unwrap());
            let endpoint = client.secure(tonic::transport::Endpoint::from_shared(url).unwrap()).unwrap();
            let accepting = async move { acceptor.accept(listener.accept().await.unwrap().0).await.map(drop) };
            let (_connected, accepted) = tokio::join!(endpoint.connect(), accepting);
            assert_eq!(accepted.is_ok(), before < INTERMEDIATES_MAX, "{accepted:?}");
        }
    }

    fn accepts(files: &Tls, revocations: Option<Vec<u8>>) -> Result<bool, StartError> {
        let ([root, issuer, leaf], _) = chain();
        let material = Material { certificate: Vec::new(), key: Vec::new(), authority: root.pem().into(), revocations };
        let verifier = material.verifier(files)?;
        Ok(verifier.verify_client_cert(leaf.der(), std::slice::from_ref(issuer.der()), UnixTime::now()).is_ok())
    }

    #[test]
    fn a_client_needs_one_of_the_allowed_names() {
        for (name, want) in [
            ("leaf", [true, false]),
            ("issuer", [false, false]),
            ("localhost", [false, true]),
            ("127.0.0.1", [false, true]),
        ] {
            let names = vec!["other".to_owned(), name.to_owned()];
            let by_common_name = Tls { allowed_common_names: names.clone(), ..Tls::default() };
            let by_hostname = Tls { allowed_hostnames: names, ..Tls::default() };
            assert_eq!([by_common_name, by_hostname].map(|files| accepts(&files, None).unwrap()), want, "{name}");
        }
    }

    #[tokio::test]
    async fn a_called_member_needs_one_of_the_allowed_names() {
        let ([root, issuer, leaf], key) = chain();
        let [identity, authority] = [[leaf.pem(), issuer.pem(), key.serialize_pem()].concat(), root.pem()].map(|pem| {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, pem).unwrap();
            file
        });
        let (cert_file, trusted_ca_file) = (identity.path().to_owned(), authority.path().to_owned());
        let files = Tls { key_file: cert_file.clone(), cert_file, trusted_ca_file, ..Tls::default() };
        let acceptor = TlsAcceptor::from(ServerTls::new(&files).unwrap().current());
        let common_name = |name: &str| Tls { allowed_common_names: vec![name.to_owned()], ..files.clone() };
        let hostname = |name: &str| Tls { allowed_hostnames: vec![name.to_owned()], ..files.clone() };
        for (caller, host, want) in [
            (common_name("leaf"), "localhost", true),
            (common_name("leaf"), "other", false),
            (common_name("other"), "localhost", false),
            (hostname("127.0.0.1"), "localhost", true),
            (hostname("other"), "localhost", false),
        ] {
            let (near, far) = tokio::io::duplex(64 * 1024);
            let connector = TlsConnector::from(ClientTls::new(&caller).current().unwrap());
            let (connected, _accepted) =
                tokio::join!(connector.connect(host.try_into().unwrap(), near), acceptor.accept(far));
            assert_eq!(connected.is_ok(), want, "{host}, {caller:?}");
        }
    }

    fn revocation_list(serial: u64) -> rcgen::CertificateRevocationList {
        let issuer =
            Issuer::new(CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let [this_update, next_update] = [2020, 2021].map(|year| rcgen::date_time_ymd(year, 1, 1));
        let revoked = rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let params = rcgen::CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(&issuer).unwrap()
    }

    #[test]
    fn a_client_with_a_revoked_certificate_or_issuer_is_rejected() {
        let files = Tls { crl_file: Some("crl".into()), ..Tls::default() };
        for (serial, want) in [(2_u64, false), (3, false), (4, true)] {
            let list = revocation_list(serial);
            for content in [list.der().to_vec(), list.pem().unwrap().into_bytes()] {
                assert_eq!(accepts(&files, Some(content)).unwrap(), want, "{serial}");
            }
        }
        assert!(accepts(&files, Some(Vec::new())).is_err());
    }

    #[test]
    fn an_invalid_file_does_not_delay_a_revocation_or_the_removal_of_an_authority() {
        let ([root, issuer, leaf], key) = chain();
        let ([other_root, _, _], _) = chain();
        let [harmless, revoking] = [4, 3].map(|serial| revocation_list(serial).pem().unwrap());
        let valid = [("cert", leaf.pem()), ("key", key.serialize_pem()), ("ca", root.pem()), ("crl", harmless)];
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = Tls {
            cert_file: path("cert"),
            key_file: path("key"),
            trusted_ca_file: path("ca"),
            crl_file: Some(path("crl")),
            ..Tls::default()
        };
        let is_trusted = |tls: &ServerTls| {
            tls.reload();
            let verifier = tls.verifier.borrow();
            verifier.verify_client_cert(leaf.der(), std::slice::from_ref(issuer.der()), UnixTime::now()).is_ok()
        };
        for (changed, new_content) in [("crl", revoking), ("ca", other_root.pem())] {
            for invalid in ["cert", "key", "ca", "crl"].into_iter().filter(|name| *name != changed) {
                for (name, content) in valid.clone() {
                    fs::write(path(name), content).unwrap();
                }
                fs::set_permissions(path("key"), fs::Permissions::from_mode(0o600)).unwrap();
                let tls = ServerTls::new(&files).unwrap();
                fs::write(path(invalid), "nonsense").unwrap();
                assert!(is_trusted(&tls), "the last valid {invalid} applies");
                fs::write(path(changed), &new_content).unwrap();
                assert!(!is_trusted(&tls), "an invalid {invalid} blocks the new {changed}");
            }
        }
    }

    #[test]
    fn outgoing_connections_use_the_client_certificate() {
        let ([_, _, leaf], key) = chain();
        let file = tempfile::NamedTempFile::new().unwrap();
        let (path, content) = (file.path().to_owned(), [leaf.pem(), key.serialize_pem()].concat().into_bytes());
        fs::write(&path, &content).unwrap();
        let files =
            Tls { outgoing_identity: Some((path.clone(), path.clone())), trusted_ca_file: path, ..Tls::default() };
        let resolver = Arc::clone(&ClientTls::new(&files).current().unwrap().client_auth_cert_resolver);
        assert_eq!(resolver.resolve(&[], &[]).unwrap().cert, [leaf.der().clone()]);
    }

    #[tokio::test]
    async fn a_client_cannot_skip_the_verification_by_resuming_a_session() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let ([root, issuer, leaf], key) = chain();
        let material = Material {
            certificate: [leaf.pem(), issuer.pem()].concat().into(),
            key: key.serialize_pem().into(),
            authority: root.pem().into(),
            revocations: None,
        };
        let acceptor = TlsAcceptor::from(material.server_config(&Tls::default()).unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(root.der().clone()).unwrap();
        for &version in rustls::ALL_VERSIONS {
            let (chain, key) = material.identity(&Tls::default()).unwrap();
            let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]).unwrap();
            let client = builder.with_root_certificates(roots.clone()).with_client_auth_cert(chain, key).unwrap();
            let connector = TlsConnector::from(Arc::new(client));
            for _ in 0..2 {
                let (near, far) = tokio::io::duplex(64 * 1024);
                let connecting = connector.connect("localhost".try_into().unwrap(), near);
                let (connected, accepted) = tokio::join!(connecting, acceptor.accept(far));
                let (mut connected, mut accepted) = (connected.unwrap(), accepted.unwrap());
                assert_ne!(accepted.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Resumed), "{version:?}");
                // The client receives tickets of TLS 1.3 only when it reads.
                accepted.write_u8(0).await.unwrap();
                accepted.flush().await.unwrap();
                connected.read_u8().await.unwrap();
            }
        }
    }

    #[test]
    fn a_client_is_rejected_after_its_root_has_expired() {
        let (mut root, key) =
            (CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        root.distinguished_name.push(DnType::CommonName, "expired");
        root.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let leaf = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let leaf = leaf.signed_by(&key, &Issuer::from_params(&root, &key)).unwrap();
        let ([other, _, _], _) = chain();
        let in_2020 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_600_000_000));
        for others in [String::new(), other.pem()] {
            let authority = [others, root.self_signed(&key).unwrap().pem()].concat().into_bytes();
            let material = Material { certificate: Vec::new(), key: Vec::new(), authority, revocations: None };
            let verifier = material.verifier(&Tls::default()).unwrap();
            assert!(verifier.verify_client_cert(leaf.der(), &[], in_2020).is_ok());
            assert!(verifier.verify_client_cert(leaf.der(), &[], UnixTime::now()).is_err());
        }
    }
}
