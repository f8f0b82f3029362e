//! Clients of API servers and scheduler extenders, with the limits for certificate chains and session tickets.
//! The client of kube does not accept another verifier.

use api::outbound::Trust;
use api_client::retry::Retries;
use api_streams::tls::{Verifier, explain, limit_tickets};
use daemon::certificates::Roots;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt, RustlsTlsError};
use kube::{Client, Config};
use rustls::pki_types::{CertificateDer, ServerName};
use std::sync::Arc;
use std::time::Duration;
use tower::retry::RetryLayer;
use tower::{ServiceBuilder, ServiceExt};

/// Silence after which TCP checks that the server still has the connection. HTTP/1.1 has no pings.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// A client that trusts the CAs of the configuration, or those of the machine if it has none.
/// A proxy is an error, because kube is built without support for proxies.
///
/// # Panics
/// No default provider of rustls is installed. `main` installs one; a test must do so itself.
pub(crate) fn client(config: Config) -> kube::Result<Client> {
    client_with(config, Trust::system)
}

fn client_with(mut config: Config, default_trust: impl FnOnce() -> Arc<Trust>) -> kube::Result<Client> {
    if config.proxy_url.is_some() {
        return Client::try_from(config);
    }
    let trust = (!config.accept_invalid_certs).then(|| {
        config.root_cert.clone().map_or_else(default_trust, |authorities| {
            Arc::new(Trust::from(Roots::parsable(authorities.into_iter().map(CertificateDer::from))))
        })
    });
    // Without a list, kube would load the CAs of the machine for a verifier that is replaced.
    config.root_cert.get_or_insert_default();
    let mut tls = config.rustls_client_config()?;
    if let Some(trust) = trust {
        let verifier = Verifier { provider: Arc::clone(tls.crypto_provider()), check: Some(trust) };
        tls.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    // rustls resumes a session without verifying the certificate, which may have expired.
    tls.resumption = rustls::client::Resumption::disabled();

    let name = config.tls_server_name.clone().map(ServerName::try_from).transpose();
    let name = name.map_err(RustlsTlsError::InvalidServerName).map_err(kube::Error::RustlsTls)?;
    let tcp = tcp_connector(&config);
    let mut connector = TimeoutConnector::new(tower::service_fn(move |uri: http::Uri| {
        let mut https = HttpsConnectorBuilder::new().with_tls_config(limit_tickets(&tls)).https_or_http();
        if let Some(name) = name.clone() {
            https = https.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        https.enable_http1().wrap_connector(tcp.clone()).oneshot(uri)
    }));
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);

    let connections: legacy::Client<_, Body> = legacy::Builder::new(TokioExecutor::new()).build(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(Retries(RetryPolicy::server_retry()))))
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(explain::<legacy::Error>)
        .service(connections);
    Ok(Client::new(service, config.default_namespace))
}

/// A connector whose connections end when the server has acknowledged neither data nor keepalive probes for `write_timeout`.
pub(crate) fn tcp_connector(config: &Config) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // The connector divides this timeout among the addresses of a host.
    tcp.set_connect_timeout(config.connect_timeout);
    tcp.set_keepalive(Some(KEEPALIVE_IDLE));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_tcp_user_timeout(config.write_timeout);
    tcp
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::certificates::INTERMEDIATES_MAX;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    #[tokio::test]
    async fn a_write_is_not_sent_again_after_a_504() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client =
            client(Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap())).unwrap();
        let respond_once = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"{}") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream
                .write_all(b"HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
                .await
                .unwrap();
        };
        let request = http::Request::delete("/").body(Body::from(b"{}".to_vec())).unwrap();
        let ((), response) = tokio::join!(respond_once, client.send(request));
        assert_eq!(response.expect("no second connection").status(), 504);
    }

    #[tokio::test]
    async fn a_flood_of_session_tickets_ends_only_its_own_connection() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let server = ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let mut server = server.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
        for is_insecure in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap());
            (config.accept_invalid_certs, config.root_cert) = (is_insecure, Some(vec![own.cert.der().to_vec()]));
            let client = client(config).unwrap();
            for (tickets, want) in [(200, false), (16, true)] {
                server.send_tls13_tickets = tickets;
                let acceptor = TlsAcceptor::from(Arc::new(server.clone()));
                let serve = async {
                    let mut stream = acceptor.accept(listener.accept().await?.0).await?;
                    stream.read_u8().await?;
                    stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await?;
                    stream.flush().await?;
                    Ok::<_, std::io::Error>(stream)
                };
                let request = http::Request::get("/").body(Body::empty()).unwrap();
                let (_stream, response) = tokio::join!(serve, client.send(request));
                assert_eq!(response.is_ok(), want, "{is_insecure}, {tickets}");
            }
        }
    }

    #[tokio::test]
    async fn a_client_uses_only_the_first_intermediates_of_an_api_server() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let [root, issuer] = ["root", "issuer"].map(|name| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        });
        let leaf = CertificateParams::new(["server".to_owned()]).unwrap();
        let [root, issuer, leaf] = [(&root, &root), (&issuer, &root), (&leaf, &issuer)]
            .map(|(own, signer)| own.signed_by(&key, &Issuer::from_params(signer, &key)).unwrap().der().clone());
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let cases =
            [(INTERMEDIATES_MAX - 1, "server", true), (INTERMEDIATES_MAX, "server", false), (0, "other", false)];
        for ((before, name, want), has_ca) in cases.into_iter().flat_map(|case| [(case, true), (case, false)]) {
            let chain = [vec![leaf.clone()], vec![root.clone(); before], vec![issuer.clone()]].concat();
            let server = ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth();
            let server = server.with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap());
            (config.root_cert, config.tls_server_name) = (has_ca.then(|| vec![root.to_vec()]), Some(name.to_owned()));
            let of_machine = Roots::parsable((!has_ca).then(|| root.clone()));
            let client = client_with(config, || Arc::new(Trust::from(of_machine))).unwrap();
            let accepting = async move {
                let (connection, _) = listener.accept().await.unwrap();
                TlsAcceptor::from(Arc::new(server)).accept(connection).await.map(drop)
            };
            let (_version, accepted) = tokio::join!(client.apiserver_version(), accepting);
            assert_eq!(accepted.is_ok(), want, "{before}, {name}, {has_ca}: {accepted:?}");
        }
    }
}
