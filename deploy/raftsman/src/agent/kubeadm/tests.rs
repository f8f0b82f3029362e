use super::*;
use crate::agent::certificates::CA_FILE;
use crate::agent::join::first_contact;
use crate::agent::settings::Cluster;
use api_machinery::codec::DecodeError;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rcgen::{CertifiedKey, KeyPair, PublicKeyData};
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::TcpListener;

fn certificate(name: &str) -> CertifiedKey<KeyPair> {
    rcgen::generate_simple_self_signed([name.to_owned()]).unwrap()
}

fn key_hash(ca: &CertifiedKey<KeyPair>) -> KeyHash {
    format!("sha256:{}", hex::encode(hash(&ca.signing_key.subject_public_key_info()))).parse().unwrap()
}

async fn listen() -> (TcpListener, Uri) {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
    (listener, server)
}

/// Serves `cluster-info` in the form of kubeadm, until a handshake fails. Connections get the bundles of CAs in turn. Panics if a
/// client sends a token.
async fn serve(listener: TcpListener, own: &CertifiedKey<KeyPair>, bundles: Vec<String>) {
    let mut bodies = bundles.iter().cycle().map(|authorities| {
        let cluster = json!({"name": "", "cluster": {"certificate-authority-data": STANDARD.encode(authorities)}});
        let kubeconfig = format!("clusters: [{cluster}]\ncontexts: null\ncurrent-context: ''\nusers: null");
        json!({"data": {"kubeconfig": kubeconfig}}).to_string()
    });
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key);
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(tls.unwrap()));
    while let Ok(connection) = tls.accept(listener.accept().await.unwrap().0).await {
        let body = bodies.next().unwrap();
        let service = hyper::service::service_fn(|request: Request<Incoming>| {
            assert_eq!((request.uri().path(), request.headers().get("authorization")), (CLUSTER_INFO, None));
            std::future::ready(Ok::<_, Infallible>(http::Response::new(body.clone())))
        });
        let mut server = hyper::server::conn::http1::Builder::new();
        // The client may disconnect first.
        let _ = server.keep_alive(false).serve_connection(TokioIo::new(connection), service).await;
    }
}

#[tokio::test]
async fn only_the_cas_with_a_given_hash_are_trusted() {
    let (folder, (listener, server)) = (tempfile::tempdir().unwrap(), listen().await);
    let trusted = async |token: Option<&str>, hashes: Vec<KeyHash>| {
        let cluster = Cluster::Kubeadm { server: server.clone(), token: token.map(str::to_owned), hashes };
        let config = first_contact(&cluster, folder.path()).await.map_err(|error| error.root_cause().to_string())?;
        assert!(!config.accept_invalid_certs);
        Ok::<_, String>(config.root_cert.unwrap())
    };
    let [real, added] = ["127.0.0.1", "added"].map(certificate);
    let right = key_hash(&real);
    let (wrong, wanted) = (KeyHash([0; 32]), Ok(vec![real.cert.der().to_vec()]));
    let first_starts = async {
        let error = trusted(Some("token"), vec![wrong.clone()]).await.unwrap_err();
        assert_eq!(error, "no CA of the cluster matches --discovery-token-ca-cert-hash");
        assert_eq!(trusted(Some("token"), vec![wrong, right.clone()]).await, wanted);
    };
    tokio::select! {
        () = first_starts => {}
        () = serve(listener, &real, vec![added.cert.pem() + &real.cert.pem()]) => panic!("a handshake has failed"),
    }
    assert_eq!(trusted(None, vec![right]).await, wanted, "a later start needs neither server nor token");
}

#[tokio::test]
async fn a_ca_is_not_saved_unless_the_server_has_a_certificate_of_it() {
    let (folder, (listener, server)) = (tempfile::tempdir().unwrap(), listen().await);
    let [real, impostor] = ["127.0.0.1"; 2].map(certificate);
    let cluster = Cluster::Kubeadm { server, token: Some("token".to_owned()), hashes: vec![key_hash(&real)] };
    tokio::select! {
        _ = first_contact(&cluster, folder.path()) => panic!("the agent has not waited for the real server"),
        () = serve(listener, &impostor, vec![real.cert.pem()]) => {}
    }
    assert!(!folder.path().join(CA_FILE).exists());
}

#[tokio::test]
async fn the_saved_ca_is_that_of_the_verified_response() {
    let ((listener, server), real) = (listen().await, certificate("127.0.0.1"));
    // It has the name and the public key of the real one, but the attacker has chosen its expiry and signed it.
    let (mut params, attacker) =
        (rcgen::CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2100, 1, 1);
    let forged = params.signed_by(&real.signing_key, &rcgen::Issuer::from_params(&params, &attacker)).unwrap();
    let hashes = [key_hash(&real)];
    tokio::select! {
        found = discover_ca(&server, &hashes) => assert_eq!(authorities(&found.unwrap()), [real.cert.der().to_vec()]),
        () = serve(listener, &real, vec![forged.pem(), real.cert.pem()]) => panic!("a handshake has failed"),
    }
}

#[test]
fn the_yaml_of_an_unverified_server_has_the_limits_of_a_request() {
    // The aliases repeat 5 MB.
    let text = format!("[&a {}, {}]", "x".repeat(100_000), "*a, ".repeat(50));
    let cluster_info = ConfigMap { data: Some([("kubeconfig".to_owned(), text)].into()), ..ConfigMap::default() };
    let error = pinned(&cluster_info, &[]).unwrap_err();
    assert_eq!(error.downcast_ref::<DecodeError>(), Some(&DecodeError::TooLarge), "{error:#}");
}
