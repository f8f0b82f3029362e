//! Mutual TLS between members, and between members and clients.

use crate::support::*;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use store::backup::{Quorum, find_quorum};
use store::{Member, Tls, start};
use store_client::Store;
use store_client::remote::{RemoteOptions, RemoteStore, RemoteTls};
use store_types::etcdserverpb as pb;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

/// An authority with one certificate for the loopback address, in files.
fn make_tls(directory: &Path) -> Tls {
    fs::create_dir_all(directory).unwrap();
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority =
        CertifiedIssuer::self_signed(authority, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let names = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
    let leaf = CertificateParams::new(names).unwrap().signed_by(&key, &authority).unwrap();
    let file = |name: &str, text: String| {
        let path = directory.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    };
    Tls {
        cert_file: file("cert.pem", leaf.pem()),
        key_file: file("key.pem", key.serialize_pem()),
        trusted_ca_file: file("ca.pem", authority.pem()),
        ..Tls::default()
    }
}

// proves: ST-32
#[tokio::test]
async fn clients_need_a_certificate_of_the_trusted_authority() {
    let directory = tempfile::tempdir().unwrap();
    let tls = make_tls(&directory.path().join("pki"));
    let other = make_tls(&directory.path().join("other"));
    let mut config = single(&directory.path().join("data"));
    config.listen_client_urls = vec!["https://127.0.0.1:0".into()];
    config.client_tls = Some(tls.clone());
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let endpoints = vec![format!("https://{}", member.client_addresses()[0])];
    let connect = |own: Option<&Tls>| {
        let read = |path: &Path| fs::read(path).unwrap();
        let identity_pem = own.map(|own| (read(&own.cert_file), read(&own.key_file)));
        let tls = RemoteTls { trusted_ca_pem: read(&tls.trusted_ca_file), identity_pem };
        RemoteStore::new(&RemoteOptions { endpoints: endpoints.clone(), tls: Some(tls) }).unwrap()
    };
    assert!(connect(Some(&tls)).put(put("a", "1")).await.is_ok());
    assert!(connect(None).put(put("a", "2")).await.is_err());
    assert!(connect(Some(&other)).put(put("a", "3")).await.is_err());
    assert_eq!(member.client().range(get("a")).await.unwrap().kvs[0].value.as_ref(), b"1");
    member.shut_down().await;
}

// proves: ST-32
#[tokio::test]
async fn new_connections_use_the_current_certificate_files() {
    let directory = tempfile::tempdir().unwrap();
    let pki = directory.path().join("pki");
    let tls = make_tls(&pki);
    let mut config = single(&directory.path().join("data"));
    config.listen_client_urls = vec!["https://127.0.0.1:0".into()];
    config.client_tls = Some(tls.clone());
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let endpoints = vec![format!("https://{}", member.client_addresses()[0])];
    // Each client reads the current files.
    let client = || {
        let read = |path: &Path| fs::read(path).unwrap();
        let identity_pem = Some((read(&tls.cert_file), read(&tls.key_file)));
        let tls = RemoteTls { trusted_ca_pem: read(&tls.trusted_ca_file), identity_pem };
        RemoteStore::new(&RemoteOptions { endpoints: endpoints.clone(), tls: Some(tls) }).unwrap()
    };
    let (connected, late) = (client(), client());
    connected.put(put("a", "1")).await.unwrap();
    make_tls(&pki);
    client().put(put("a", "2")).await.unwrap();
    connected.put(put("a", "3")).await.unwrap();
    assert!(late.put(put("a", "4")).await.is_err(), "the old authority is not trusted any more");
    let newest = client();
    fs::write(&tls.cert_file, "nonsense").unwrap();
    newest.put(put("a", "5")).await.unwrap();
    assert_eq!(member.client().range(get("a")).await.unwrap().kvs[0].value.as_ref(), b"5");
    member.shut_down().await;
}

// proves: ST-32
#[tokio::test(flavor = "multi_thread")]
async fn three_members_form_a_cluster_over_mutual_tls() {
    let directory = tempfile::tempdir().unwrap();
    let tls = make_tls(&directory.path().join("pki"));
    let urls: Vec<String> = (0..3).map(|_| format!("https://127.0.0.1:{}", free_port())).collect();
    let configure = |index: usize| {
        let mut config = single(&directory.path().join(format!("m{index}")));
        config.name = format!("m{index}");
        config.initial_cluster =
            urls.iter().enumerate().map(|(index, url)| (format!("m{index}"), url.clone())).collect();
        config.listen_peer_urls = vec![urls[index].clone()];
        config.peer_tls = Some(tls.clone());
        config.advertise_client_urls = vec![format!("https://10.0.0.{index}:2379")];
        config
    };
    let start_member = |index| async move { start(configure(index), &daemon::Supervisor::new()).await.unwrap() };
    let mut members: Vec<Member> = futures::future::join_all((0..3).map(start_member)).await;
    let stores: Vec<Arc<dyn Store>> = members.iter().map(Member::client).collect();
    eventually("the cluster takes a write", || async { stores[0].put(put("k", "v")).await.ok() }).await;
    for store in &stores {
        assert_eq!(store.range(get("k")).await.unwrap().kvs[0].value.as_ref(), b"v");
    }
    let listed = stores[1].member_list(pb::MemberListRequest { linearizable: true }).await.unwrap().members;
    let mut client_urls: Vec<_> = listed.into_iter().flat_map(|member| member.client_ur_ls).collect();
    client_urls.sort_unstable();
    assert_eq!(client_urls, ["https://10.0.0.0:2379", "https://10.0.0.1:2379", "https://10.0.0.2:2379"]);
    // After all files were replaced, a restarted member can connect to the others, and they to it.
    make_tls(&directory.path().join("pki"));
    members.pop().expect("three run").shut_down().await;
    members.push(start_member(2).await);
    let back = members[2].client();
    eventually("the member is back", || async { back.put(put("k", "w")).await.ok() }).await;
    for member in members {
        member.shut_down().await;
    }
}

/// True if a request gets any response.
async fn is_served(mut channel: Channel) -> bool {
    std::future::poll_fn(|context| channel.poll_ready(context)).await.is_ok()
        && channel.call(http::Request::new(tonic::body::Body::empty())).await.is_ok()
}

// proves: SE-19
#[tokio::test]
async fn the_connection_of_a_member_ends_when_its_authority_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let pki = directory.path().join("pki");
    let tls = make_tls(&pki);
    let mut config = single(&directory.path().join("data"));
    config.peer_tls = Some(tls.clone());
    let member = start(config, &daemon::Supervisor::new()).await.unwrap();
    let url = format!("https://127.0.0.1:{}", free_port());
    member.members().serve_others(std::slice::from_ref(&url)).await.unwrap();
    let read = |path: &Path| fs::read(path).unwrap();
    let identity_pem = Some((read(&tls.cert_file), read(&tls.key_file)));
    let old = RemoteTls { trusted_ca_pem: read(&tls.trusted_ca_file), identity_pem };
    let channel = old.secure(Endpoint::from_shared(url).unwrap()).unwrap().connect().await.unwrap();
    assert!(is_served(channel.clone()).await);

    // From here on the client cannot connect again, because it does not trust the new certificate of the member.
    make_tls(&pki);
    let new_ca = read(&tls.trusted_ca_file);
    fs::write(&tls.trusted_ca_file, [old.trusted_ca_pem.clone(), new_ca.clone()].concat()).unwrap();
    member.members().use_replaced_certificates();
    assert!(is_served(channel.clone()).await, "both authorities are trusted");
    fs::write(&tls.trusted_ca_file, new_ca).unwrap();
    member.members().use_replaced_certificates();
    eventually("the connection ends", || async { (!is_served(channel.clone()).await).then_some(()) }).await;
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_a_rotation_does_not_count_the_others_as_lost() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let urls = ["a", "b"].map(|name| (name.to_owned(), format!("https://127.0.0.1:{}", free_port())));
    let start_member = async |index: usize, tls: &Tls| {
        let (name, url) = urls[index].clone();
        let config = store::Config {
            initial_cluster: urls.to_vec(),
            listen_peer_urls: vec![url],
            peer_tls: Some(tls.clone()),
            name: name.clone(),
            ..single(&path(&name))
        };
        start(config, &daemon::Supervisor::new()).await.unwrap()
    };
    let [old, new] = ["old", "new"].map(|name| make_tls(&path(name)));
    let (a, b) = tokio::join!(start_member(0, &old), start_member(1, &old));
    eventually("the cluster takes a write", || async { a.client().put(put("k", "v")).await.ok() }).await;
    tokio::join!(a.shut_down(), b.shut_down());

    let b = start_member(1, &new).await;
    let trusts_new = Tls { trusted_ca_file: new.trusted_ca_file.clone(), ..old.clone() };
    for tls in [old, trusts_new] {
        let found = find_quorum(&path("a"), |_| Some(tls)).await.unwrap();
        assert_eq!(found, Quorum::Untrusted("b".into()));
    }
    b.shut_down().await;
}
