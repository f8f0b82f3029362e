//! Reads the administrator's kubeconfig that the server writes, with embedded keys and certificates.

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;

/// Address of the server and TLS settings.
#[derive(Clone)]
pub(crate) struct Target {
    /// Host and port.
    pub(crate) authority: String,
    /// Name expected in the server's certificate.
    pub(crate) name: ServerName<'static>,
    /// CA and client certificate.
    pub(crate) tls: Arc<ClientConfig>,
    /// A service account's token, instead of the client certificate.
    pub(crate) token: Option<String>,
    /// CA only.
    anonymous_tls: Arc<ClientConfig>,
}

impl Target {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        let config: Value = serde_saphyr::from_str(&text).context("failed to parse the kubeconfig")?;
        let server = config["clusters"][0]["cluster"]["server"].as_str().context("the kubeconfig has no server")?;
        let uri: http::Uri = server.parse().context("the server in the kubeconfig is not a URL")?;
        let authority = uri.authority().context("the server in the kubeconfig has no host")?;
        let name = ServerName::try_from(authority.host().to_owned()).context("invalid host name of the server")?;

        let mut roots = RootCertStore::empty();
        let ca = pem(&config["clusters"][0]["cluster"]["certificate-authority-data"])?;
        roots.add(CertificateDer::from_pem_slice(&ca)?)?;
        let user = &config["users"][0]["user"];
        let chain =
            CertificateDer::pem_slice_iter(&pem(&user["client-certificate-data"])?).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(&pem(&user["client-key-data"])?)?;
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        // The first choice of client-go. Older builds of Raftsman follow the order of the client.
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let http2 = |mut tls: ClientConfig| {
            tls.alpn_protocols = vec![b"h2".to_vec()];
            Arc::new(tls)
        };
        Ok(Self {
            authority: authority.as_str().to_owned(),
            name,
            anonymous_tls: http2(builder.clone().with_no_client_auth()),
            tls: http2(builder.with_client_auth_cert(chain, key)?),
            token: None,
        })
    }

    /// The same server for the user of a token.
    pub(crate) fn with_token(&self, token: String) -> Self {
        Self { token: Some(token), tls: Arc::clone(&self.anonymous_tls), ..self.clone() }
    }
}

fn pem(field: &Value) -> Result<Vec<u8>> {
    let text = field.as_str().context("the kubeconfig has no embedded keys; use the one that the server writes")?;
    Ok(STANDARD.decode(text)?)
}
