//! TLS clients with their own checks of certificates.

use daemon::tls::Bounded;
use daemon::yielding::Yielding;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub const TOO_MANY_TICKETS: &str = "tls: the server sent too many session tickets";

/// Entries in the chain of a server. A handshake can contain 11,000 tiny ones, which the connection would keep.
const CHAIN_MAX: usize = 256;
/// Readings of the clock per connection: up to three in the handshake, and one per session ticket. Two tickets are usual.
const CLOCK_READINGS_MAX: usize = 100;

/// Connects without a client certificate, and accepts every server. Pods are addressed by their IP address, which
/// certificates rarely contain.
pub static UNVERIFIED: LazyLock<TlsConnector> = LazyLock::new(|| {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider has the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { provider, check: None }))
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
});

/// Connects to a server that may be hostile. The connection fails after about 100 session tickets.
pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
    connector: &TlsConnector,
    name: ServerName<'static>,
    io: IO,
) -> io::Result<Bounded<TlsStream<Yielding<IO>>>> {
    let connector = TlsConnector::from(Arc::new(limit_tickets(connector.config())));
    connector.connect(name, Yielding::new(io)).await.map(Bounded::new)
}

/// A copy of the settings with the limit of session tickets. It counts them, so each connection needs its own.
pub fn limit_tickets(config: &ClientConfig) -> ClientConfig {
    let mut config = config.clone();
    config.time_provider = Arc::new(TicketLimit::default());
    config
}

/// Replaces an error that the limit of session tickets has caused, which rustls reports as a failure of the clock.
pub fn explain<E: Error + Send + Sync + 'static>(error: E) -> Box<dyn Error + Send + Sync> {
    if is_ticket_limit(&error) { TOO_MANY_TICKETS.into() } else { Box::new(error) }
}

fn is_ticket_limit(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    if let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        return is_ticket_limit(inner);
    }
    error.downcast_ref::<rustls::Error>() == Some(&rustls::Error::FailedToGetCurrentTime)
        || error.source().is_some_and(is_ticket_limit)
}

/// rustls accepts any number of tickets, and copies the server's chain for each one, even if resumption is disabled.
/// The clock is the only callback on that path that can end the connection.
#[derive(Debug, Default)]
struct TicketLimit {
    readings: AtomicUsize,
}

impl TimeProvider for TicketLimit {
    fn current_time(&self) -> Option<UnixTime> {
        (self.readings.fetch_add(1, Ordering::Relaxed) < CLOCK_READINGS_MAX).then(UnixTime::now)
    }
}

/// Decides if the certificate of a server is trusted.
pub trait CertificateCheck: std::fmt::Debug + Send + Sync {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), rustls::Error>;
}

/// With a `check`, verifies the certificate and that the server has its private key. Without one, accepts every server.
#[derive(Debug)]
pub struct Verifier {
    pub provider: Arc<CryptoProvider>,
    /// `None` accepts every certificate. The signature then proves nothing, and is not verified either: rustls would reject
    /// X.509 v1 certificates and short RSA keys, which Go accepts.
    pub check: Option<Arc<dyn CertificateCheck>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if chain.len() > CHAIN_MAX {
            return Err(rustls::CertificateError::BadEncoding.into());
        }
        if let Some(check) = &self.check {
            check.check(leaf, chain, name, now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.check.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if self.check.is_none() {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use rustls::SupportedProtocolVersion;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::TlsAcceptor;

    #[derive(Debug, thiserror::Error)]
    #[error("connection error")]
    struct Outer(#[source] io::Error);

    #[tokio::test]
    async fn key_updates_of_a_server_that_does_not_read_queue_no_responses() {
        let own = rcgen::generate_simple_self_signed(["pod".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key)
            .unwrap();
        let (near, far) = tokio::io::duplex(4096);
        let accept = TlsAcceptor::from(Arc::new(config)).accept(far);
        let (mut client, mut server) =
            tokio::try_join!(connect(&UNVERIFIED, "pod".try_into().unwrap(), near), accept).unwrap();

        let mut content_bytes = 0;
        for _ in 0..1000 {
            while let Some(bytes) = client.write(&[0; 16 * 1024]).now_or_never() {
                content_bytes += bytes.unwrap();
            }
            server.get_mut().1.refresh_traffic_keys().unwrap();
            server.write_u8(7).await.unwrap();
            server.flush().await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), 7);
        }
        let mut records = Vec::new();
        tokio::try_join!(client.shutdown(), server.get_mut().0.read_to_end(&mut records)).unwrap();
        let overhead_bytes = records.len() - content_bytes;
        assert!(overhead_bytes < 1000, "{overhead_bytes}");
    }

    /// Performs a handshake with a server that may not have the key of its certificate.
    async fn handshake(
        connector: &TlsConnector,
        version: &'static SupportedProtocolVersion,
        certificate: Vec<u8>,
        key: &rcgen::KeyPair,
    ) -> io::Result<()> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = provider.key_provider.load_private_key(PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
        let own = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.into()], key));
        let config = rustls::ServerConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
        let config = config.with_no_client_auth().with_cert_resolver(Arc::new(own));
        let (near, far) = tokio::io::duplex(4096);
        let accept = TlsAcceptor::from(Arc::new(config)).accept(far);
        tokio::join!(connect(connector, "pod".try_into().unwrap(), near), accept).0.map(drop)
    }

    #[tokio::test]
    async fn an_unverified_server_can_have_a_certificate_of_version_1() {
        const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
        let own = rcgen::generate_simple_self_signed(["pod".to_owned()]).unwrap();
        let mut certificate = own.cert.der().to_vec();
        let start = certificate.windows(VERSION_3.len()).position(|bytes| bytes == VERSION_3).unwrap();
        certificate[start + VERSION_3.len() - 1] = 0;
        for version in rustls::ALL_VERSIONS {
            handshake(&UNVERIFIED, version, certificate.clone(), &own.signing_key).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_checked_server_needs_the_key_of_its_certificate() {
        #[derive(Debug)]
        struct Trusted;
        impl CertificateCheck for Trusted {
            fn check(
                &self,
                _: &CertificateDer<'_>,
                _: &[CertificateDer<'_>],
                _: &ServerName<'_>,
                _: UnixTime,
            ) -> Result<(), rustls::Error> {
                Ok(())
            }
        }
        let mut config = ClientConfig::clone(UNVERIFIED.config());
        let verifier = Verifier { provider: Arc::clone(config.crypto_provider()), check: Some(Arc::new(Trusted)) };
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        let connector = TlsConnector::from(Arc::new(config));
        let own = rcgen::generate_simple_self_signed(["pod".to_owned()]).unwrap();
        for version in rustls::ALL_VERSIONS {
            for (key, is_accepted) in [
                (&own.signing_key, true),
                (&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), false),
            ] {
                assert_eq!(handshake(&connector, version, own.cert.der().to_vec(), key).await.is_ok(), is_accepted);
            }
        }
    }

    #[test]
    fn only_the_error_of_the_ticket_limit_is_replaced() {
        let message = |cause: rustls::Error| explain(Outer(io::Error::other(cause))).to_string();
        assert_eq!(message(rustls::Error::FailedToGetCurrentTime), TOO_MANY_TICKETS);
        assert_eq!(message(rustls::Error::DecryptError), "connection error");
    }
}
