//! Publishes the CAs of clients and of the front proxy in a ConfigMap, which extension API servers read for delegated
//! authentication (in Kubernetes: `pkg/controlplane/controller/clusterauthenticationtrust`).

use super::Bootstrap;
use crate::aggregation::proxy;
use crate::config::FrontProxy;
use crate::registry::{Part, Registry};
use api_machinery::certificates::pem::encode_certificate;
use api_machinery::status::Status;
use api_machinery::value;
use daemon::certificates::parse_certificate;
use jiff::Timestamp;
use parking_lot::RwLock;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";
const KEY: &str = "client-ca-file";
const PROXY_KEY: &str = "requestheader-client-ca-file";
/// A list in JSON with the common names of front proxies.
const PROXY_NAMES_KEY: &str = "requestheader-allowed-names";
/// Keys of JSON lists, each with the only header that it may name. The proxy forwards other headers, such as those of an imported
/// cluster, so a client could choose its identity with them.
const PROXY_HEADERS: [(&str, &str); 4] = [
    ("requestheader-username-headers", proxy::USER),
    ("requestheader-uid-headers", proxy::UID),
    ("requestheader-group-headers", proxy::GROUP),
    ("requestheader-extra-headers-prefix", proxy::EXTRA_PREFIX),
];

/// The certificates of the client CA, which can be replaced while the server runs.
#[derive(Debug, Default)]
pub struct ClientCa(RwLock<Certificates>);

#[derive(Clone, Debug, Default)]
struct Certificates {
    trusted: Vec<CertificateDer<'static>>,
    /// Certificates that this server has trusted before.
    removed: Vec<CertificateDer<'static>>,
}

impl ClientCa {
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        Self(RwLock::new(Certificates { trusted, removed: Vec::new() }))
    }

    pub fn replace(&self, trusted: Vec<CertificateDer<'static>>) {
        let mut current = self.0.write();
        let before = std::mem::replace(&mut current.trusted, trusted);
        let Certificates { trusted, removed } = &mut *current;
        removed.extend(before);
        removed.retain(|certificate| !trusted.contains(certificate));
    }

    /// Replaces all published client CAs with the trusted ones.
    pub(crate) async fn publish_only_trusted(&self, registry: &Registry) -> Result<(), Status> {
        let bootstrap = Bootstrap { registry, user: super::server() };
        let (kind, cx) = (bootstrap.kind("", "configmaps")?, bootstrap.cx(NAMESPACE));
        let own = combined("", &self.0.read(), cx.now);
        let wanted = |old: &Value| {
            let mut new = old.clone();
            value::set(&mut new, &["data", KEY], own.clone());
            new
        };
        registry.update(kind, &cx, NAME, Part::Main, |old| Ok(wanted(old))).await.map(drop)
    }
}

/// Adds the certificates to the published ones, and deletes those that this server does not trust any more. Certificates of other
/// servers are kept until they expire, because only some servers know the new CA while it is being replaced.
pub(super) async fn write(bootstrap: &Bootstrap<'_>, client_ca: &ClientCa, proxy_ca: &ClientCa) -> Result<(), Status> {
    let (client_ca, proxy_ca) = (client_ca.0.read().clone(), proxy_ca.0.read().clone());
    let kind = bootstrap.kind("", "configmaps")?;
    let cx = bootstrap.cx(NAMESPACE);
    let wanted = |old: &Value| completed(old, &client_ca, &proxy_ca, cx.now);
    match bootstrap.find(kind, NAMESPACE, NAME).await? {
        Some(map) if wanted(&map) == map => Ok(()),
        Some(_) => bootstrap.registry.update(kind, &cx, NAME, Part::Main, |old| Ok(wanted(old))).await.map(drop),
        None => {
            let metadata = json!({"name": NAME, "namespace": NAMESPACE});
            bootstrap
                .create(kind, wanted(&json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": metadata})))
                .await
        }
    }
}

/// The ConfigMap with the entries of this server.
fn completed(old: &Value, client_ca: &Certificates, proxy_ca: &Certificates, now: Timestamp) -> Value {
    let (mut new, published) = (old.clone(), |key| value::str_or_empty(old, &["data", key]));
    value::set(&mut new, &["data", KEY], combined(published(KEY), client_ca, now));
    if proxy_ca.trusted.is_empty() {
        return new;
    }
    value::set(&mut new, &["data", PROXY_KEY], combined(published(PROXY_KEY), proxy_ca, now));
    let mut names: Vec<String> = serde_json::from_str(published(PROXY_NAMES_KEY)).unwrap_or_default();
    if !names.iter().any(|name| name == FrontProxy::NAME) {
        names.push(FrontProxy::NAME.to_owned());
        value::set(&mut new, &["data", PROXY_NAMES_KEY], json!(names).to_string());
    }
    for (key, header) in PROXY_HEADERS {
        value::set(&mut new, &["data", key], json!([header]).to_string());
    }
    new
}

/// The known certificates and our own as PEM, without duplicates, removed and expired ones.
fn combined(known: &str, ours: &Certificates, now: Timestamp) -> String {
    let mut all: Vec<CertificateDer<'static>> = Vec::new();
    let known = CertificateDer::pem_slice_iter(known.as_bytes()).filter_map(Result::ok);
    let known = known.filter(|certificate| !ours.removed.contains(certificate));
    for certificate in known.chain(ours.trusted.iter().cloned()) {
        if is_valid(&certificate, now) && !all.contains(&certificate) {
            all.push(certificate);
        }
    }
    all.iter().map(|certificate| encode_certificate(certificate)).collect()
}

fn is_valid(certificate: &CertificateDer<'_>, now: Timestamp) -> bool {
    parse_certificate(certificate).is_ok_and(|(_, parsed)| parsed.validity().not_after.timestamp() > now.as_second())
}

#[cfg(test)]
mod tests {
    use super::{encode_certificate as pem, *};
    use rcgen::{CertificateParams, KeyPair};

    fn ca(not_after_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(not_after_year, 1, 1);
        params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("signed")
            .der()
            .clone()
    }

    #[test]
    fn published_certificates_are_kept_until_they_expire_without_duplicates() {
        let (ours, other, expired) = (ca(2090), ca(2080), ca(2021));
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a time");
        let client_ca = ClientCa::new(vec![ours.clone()]);
        let combined = |known: &str| combined(known, &client_ca.0.read().clone(), now);
        let published = combined(&(pem(&other) + "rubbish\n" + &pem(&expired)));
        assert_eq!(published, pem(&other) + &pem(&ours));
        assert_eq!(combined(&published), published);
        assert!(published.lines().all(|line| line.len() <= 64));
        let new = ca(2095);
        client_ca.replace(vec![ours.clone(), new.clone()]);
        let published = combined(&published);
        assert_eq!(published, pem(&other) + &pem(&ours) + &pem(&new));
        client_ca.replace(vec![new.clone()]);
        assert_eq!(combined(&published), pem(&other) + &pem(&new));
    }

    #[test]
    fn identity_headers_of_an_imported_cluster_are_no_longer_published() {
        let old = json!({"data": {
            "requestheader-allowed-names": r#"["aggregator"]"#,
            "requestheader-username-headers": r#"["X-Forwarded-User","X-Remote-User"]"#,
            "requestheader-uid-headers": r#"["X-Forwarded-Uid"]"#,
            "requestheader-group-headers": r#"["X-Remote-Group","X-Forwarded-Groups"]"#,
            "requestheader-extra-headers-prefix": r#"["X-Forwarded-Extra-"]"#,
        }});
        let own = Certificates { trusted: vec![ca(2090)], removed: Vec::new() };
        let new = completed(&old, &own, &own, Timestamp::UNIX_EPOCH);
        for (key, wanted) in [
            ("requestheader-allowed-names", r#"["aggregator","front-proxy-client"]"#),
            ("requestheader-username-headers", r#"["X-Remote-User"]"#),
            ("requestheader-uid-headers", r#"["X-Remote-Uid"]"#),
            ("requestheader-group-headers", r#"["X-Remote-Group"]"#),
            ("requestheader-extra-headers-prefix", r#"["X-Remote-Extra-"]"#),
        ] {
            assert_eq!(new["data"][key], wanted, "{key}");
        }
        assert_eq!(completed(&new, &own, &own, Timestamp::UNIX_EPOCH), new);
    }
}
