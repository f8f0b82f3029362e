//! An HTTPS server that plays a kubelet or an extension API server.

use crate::pki::{Ca, Identity};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// Starts a server that requires a client certificate of `clients`, and returns its port. `respond` gets the head of a request and
/// returns the response. After a response 101 the server echoes its input.
#[allow(clippy::disallowed_methods, reason = "the runtime of a test ends its tasks")]
pub(crate) async fn start(
    own: &Identity,
    clients: &Ca,
    respond: impl Fn(&str) -> String + Clone + Send + 'static,
) -> u16 {
    let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate(&clients.pem)).expect("a CA");
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_client_cert_verifier(verifier.expect("a verifier"))
        .with_single_cert(
            vec![certificate(&own.cert_pem)],
            PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes()).expect("PEM"),
        );
    let tls = TlsAcceptor::from(Arc::new(config.expect("a certificate")));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(tls.clone(), socket, respond.clone()));
        }
    });
    port
}

async fn serve(tls: TlsAcceptor, socket: TcpStream, respond: impl Fn(&str) -> String) -> std::io::Result<()> {
    let (mut input, mut output) = tokio::io::split(tls.accept(socket).await?);
    let head = read_head(&mut input).await?;
    let response = respond(&head);
    output.write_all(response.as_bytes()).await?;
    output.flush().await?;
    if response.starts_with("HTTP/1.1 101") {
        tokio::io::copy(&mut input, &mut output).await.map(drop)
    } else {
        input.read_to_end(&mut Vec::new()).await.map(drop)
    }
}

/// Reads a request or response up to its body.
pub(crate) async fn read_head(input: &mut (impl AsyncReadExt + Unpin)) -> std::io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(input.read_u8().await?.into());
    }
    Ok(head)
}

/// A response. `status` may be followed by headers.
pub(crate) fn response(status: &str, body: impl std::fmt::Display) -> String {
    format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.to_string().len())
}

pub(crate) const UPGRADED: &str =
    "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: SPDY/3.1\r\n\r\n";
