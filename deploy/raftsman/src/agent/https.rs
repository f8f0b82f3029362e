//! Clients of API servers with the limit for certificate chains. kube's own client does not accept another verifier.

use api::outbound::Trust;
use api_streams::tls::Verifier;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::{self, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt, RustlsTlsError};
use kube::{Client, Config};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, ServerName};
use std::sync::Arc;
use tower::{BoxError, ServiceBuilder};

/// A client that repeats no request. Without a CA or a verification, or with a proxy, it is the client of kube instead.
pub(super) fn client(config: Config) -> kube::Result<Client> {
    let is_verified_directly = !config.accept_invalid_certs && config.proxy_url.is_none();
    let Some(authorities) = config.root_cert.clone().filter(|_| is_verified_directly) else {
        return Client::try_from(config);
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.into_iter().map(CertificateDer::from));
    let mut tls = config.rustls_client_config()?;
    let verifier = Verifier { provider: Arc::clone(tls.crypto_provider()), check: Some(Arc::new(Trust::from(roots))) };
    tls.dangerous().set_certificate_verifier(Arc::new(verifier));

    let mut https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = config.tls_server_name.clone() {
        let name = ServerName::try_from(name).map_err(RustlsTlsError::InvalidServerName);
        https = https.with_server_name_resolver(FixedServerNameResolver::new(name.map_err(kube::Error::RustlsTls)?));
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let mut connector = TimeoutConnector::new(https.enable_http1().wrap_connector(tcp));
    connector.set_connect_timeout(config.connect_timeout);
    connector.set_read_timeout(config.read_timeout);
    connector.set_write_timeout(config.write_timeout);

    let connections: legacy::Client<_, Body> = legacy::Builder::new(TokioExecutor::new()).build(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(connections);
    Ok(Client::new(service, config.default_namespace))
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::certificates::INTERMEDIATES_MAX;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    #[tokio::test]
    async fn an_agent_uses_only_the_first_intermediates_of_an_api_server() {
        let key = KeyPair::generate().unwrap();
        let [root, issuer] = ["root", "issuer"].map(|name| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        });
        let leaf = CertificateParams::new(["server".to_owned()]).unwrap();
        let [root, issuer, leaf] = [(&root, &root), (&issuer, &root), (&leaf, &issuer)]
            .map(|(own, signer)| own.signed_by(&key, &Issuer::from_params(signer, &key)).unwrap().der().clone());
        for (before, name, want) in
            [(INTERMEDIATES_MAX - 1, "server", true), (INTERMEDIATES_MAX, "server", false), (0, "other", false)]
        {
            let chain = [vec![leaf.clone()], vec![root.clone(); before], vec![issuer.clone()]].concat();
            let server = ServerConfig::builder().with_no_client_auth();
            let server = server.with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut config = Config::new(format!("https://{}", listener.local_addr().unwrap()).parse().unwrap());
            (config.root_cert, config.tls_server_name) = (Some(vec![root.to_vec()]), Some(name.to_owned()));
            let client = client(config).unwrap();
            let accepting = async move {
                let (connection, _) = listener.accept().await.unwrap();
                TlsAcceptor::from(Arc::new(server)).accept(connection).await.map(drop)
            };
            let (_version, accepted) = tokio::join!(client.apiserver_version(), accepting);
            assert_eq!(accepted.is_ok(), want, "{before}, {name}: {accepted:?}");
        }
    }
}
