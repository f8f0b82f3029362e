//! Selects the certificate for the name that a TLS client requests. Without one the handshake fails.

use crate::routes::for_host;
use api_client::{Index, Key};
use daemon::certificates::load_untrusted_key;
use k8s_openapi::api::core::v1::Secret;
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

/// Name of HTTP/2 in the TLS handshake.
pub(crate) const HTTP2: &[u8] = b"h2";
/// Longest `tls.crt`. Each handshake holds a copy of the chain until its client has read it.
const CHAIN_BYTES_MAX: usize = 64 << 10;

/// `None` if the Secret is missing or invalid.
type Loaded = Option<Arc<CertifiedKey>>;

#[derive(Debug, Default)]
pub(crate) struct Certificates {
    by_host: RwLock<HashMap<String, Loaded>>,
    /// By Secret and its resourceVersion, since loading a key is slow.
    by_version: Mutex<HashMap<(Key, Option<String>), Loaded>>,
}

impl Certificates {
    pub(crate) fn update(&self, wanted: &HashMap<String, Key>, secrets: &Index<Secret>) {
        let mut by_version = self.by_version.lock();
        let mut known = std::mem::take(&mut *by_version);
        let mut by_host = HashMap::new();
        for (host, key) in wanted {
            let secret = secrets.get(key);
            let version = (key.clone(), secret.as_ref().and_then(|secret| secret.metadata.resource_version.clone()));
            let log = |error| tracing::warn!(secret = %key, %error, "failed to load the certificate of an Ingress");
            let loaded = known.entry(version.clone()).or_insert_with(|| load(secret.as_deref()).map_err(log).ok());
            by_host.insert(host.clone(), loaded.clone());
            by_version.insert(version, loaded.clone());
        }
        // Freed after the lock is released, because handshakes wait for it.
        let _old = std::mem::replace(&mut *self.by_host.write(), by_host);
    }

    pub(crate) fn acceptor(self: Arc<Self>) -> TlsAcceptor {
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(self);
        config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
        Arc::new(config).into()
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        for_host(&self.by_host.read(), hello.server_name().unwrap_or_default())?.clone()
    }
}

fn load(secret: Option<&Secret>) -> Result<Arc<CertifiedKey>, Box<dyn Error>> {
    let part = |name: &str| {
        secret.and_then(|secret| secret.data.as_ref()?.get(name)).ok_or("no such Secret of the type kubernetes.io/tls")
    };
    let pem = &part("tls.crt")?.0;
    if pem.len() > CHAIN_BYTES_MAX {
        return Err(format!("tls.crt is longer than {CHAIN_BYTES_MAX} bytes").into());
    }
    let chain = daemon::certificates::from_pem(pem)?;
    let key = daemon::certificates::private_key(&part("tls.key")?.0).map_err(|_| "tls.key is no private key")?;
    Ok(Arc::new(load_untrusted_key(chain, key)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn a_very_long_chain_is_rejected() {
        let issued = rcgen::generate_simple_self_signed(["shop.test".to_owned()]).unwrap();
        let load_copies = |copies: usize| {
            let parts =
                [("tls.crt", issued.cert.pem().repeat(copies)), ("tls.key", issued.signing_key.serialize_pem())];
            let data = parts.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes())));
            let secret = Secret { data: Some(data.into()), ..Secret::default() };
            load(Some(&secret)).map(|loaded| loaded.cert.len()).map_err(|error| error.to_string())
        };
        assert_eq!(load_copies(5), Ok(5));
        assert_eq!(load_copies(1000), Err("tls.crt is longer than 65536 bytes".to_owned()));
    }
}
