//! Handshakes with `raftsman store`. Its flags for TLS versions and cipher suites apply to a whole process.

use anyhow::{Context, Result, ensure};
use e2e::server::free_port;
use rcgen::{CertifiedKey, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use rustls::{CipherSuite, ClientConfig, ClientConnection, RootCertStore};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

const TLS13: CipherSuite = CipherSuite::TLS13_AES_128_GCM_SHA256;
const TLS12_AES: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
const TLS12_CHACHA: CipherSuite = CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
/// In the order of the client's preference.
const SUITES: [CipherSuite; 3] = [TLS13, TLS12_AES, TLS12_CHACHA];

#[test]
fn flags_restrict_the_versions_and_cipher_suites_of_handshakes() -> Result<()> {
    let identity = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])?;
    let pem = tempfile::NamedTempFile::new()?;
    std::fs::write(pem.path(), [identity.cert.pem(), identity.signing_key.serialize_pem()].concat())?;
    for (flag, allowed) in [
        ("--cipher-suites=", SUITES.to_vec()),
        ("--tls-min-version=TLS1.3", vec![TLS13]),
        ("--tls-max-version=TLS1.2", vec![TLS12_AES, TLS12_CHACHA]),
        ("--cipher-suites=TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", vec![TLS13, TLS12_CHACHA]),
    ] {
        let data_dir = tempfile::tempdir()?;
        let listeners = [("client", free_port()?), ("peer", free_port()?), ("metrics", free_port()?)];
        let _member = Member::start(data_dir.path(), pem.path(), &listeners, flag)?;
        for (kind, port) in listeners {
            for suite in SUITES {
                let result = handshake(port, &identity, &[suite]);
                assert_eq!(result.is_ok(), allowed.contains(&suite), "{flag}, {kind}, {suite:?}: {result:?}");
            }
            assert_eq!(handshake(port, &identity, &SUITES)?, allowed[0], "{flag}, {kind}");
        }
    }
    Ok(())
}

/// Offers only these suites and their versions of TLS. Returns the choice of the server.
fn handshake(port: u16, identity: &CertifiedKey<KeyPair>, offered: &[CipherSuite]) -> Result<CipherSuite> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| offered.contains(&suite.suite()));
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone())?;
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![identity.cert.der().clone()], key)?;
    let mut connection = ClientConnection::new(Arc::new(config), "localhost".try_into()?)?;
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    Ok(connection.negotiated_cipher_suite().context("no cipher suite")?.suite())
}

/// A running store; killed when dropped.
struct Member(Child);

impl Member {
    /// Returns when the store serves. `pem` is its certificate, key and CA.
    fn start(data_dir: &Path, pem: &Path, listeners: &[(&str, u16)], flag: &str) -> Result<Self> {
        let mut command = Command::new(e2e::binary::raftsman()?);
        command.args(["store", flag, "--data-dir"]).arg(data_dir);
        for (kind, port) in listeners {
            command.arg(format!("--listen-{kind}-urls=https://127.0.0.1:{port}"));
        }
        for file in ["cert", "key", "trusted-ca"] {
            command.arg(format!("--{file}-file")).arg(pem).arg(format!("--peer-{file}-file")).arg(pem);
        }
        let mut member = Self(command.env_remove("RAFTSMAN_LOG").stderr(Stdio::piped()).spawn()?);
        let mut stderr = BufReader::new(member.0.stderr.as_mut().context("no pipe")?);
        let mut log = String::new();
        while !log.contains("serving clients") {
            let bytes = stderr.read_line(&mut log)?;
            ensure!(bytes > 0, "the store has ended:\n{log}");
        }
        Ok(member)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
