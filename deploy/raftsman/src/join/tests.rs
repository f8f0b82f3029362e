use super::server::Admission;
use super::*;
use crate::config::Settings;
use crate::pki::Pki;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

#[test]
fn a_token_survives_the_round_trip_as_text() {
    let token = Token { secret: [0xab; 16], ca_hash: [1; 32] };
    assert_eq!(token.to_string().parse::<Token>().unwrap(), token);
    for text in ["", "ab.cd", &"ä".repeat(49), &token.to_string().replace('.', ":")] {
        assert!(text.parse::<Token>().is_err(), "{text}");
    }
}

fn settings(data_dir: &Path, rest: &str) -> Settings {
    toml::from_str(&format!("data-dir = {data_dir:?}\n{rest}")).unwrap()
}

/// A port that no other test gets, from a range that the kernel does not assign to sockets. It is not bound for the check: a
/// process that another test starts at that moment would keep it open.
fn free_port() -> u16 {
    const FIRST: u32 = 20_000;
    const COUNT: u32 = 10_000;
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let next = |_| FIRST + (std::process::id() + TAKEN.fetch_add(1, Ordering::Relaxed)) % COUNT;
    let mut ports = (0..COUNT).map(next).map(|port| u16::try_from(port).unwrap());
    ports.find(|port| std::net::TcpStream::connect(("127.0.0.1", *port)).is_err()).expect("a free port")
}

/// A server of one member that admits others, on free ports.
pub(super) async fn admission(data_dir: &Path) -> (Arc<Admission>, store::Member, daemon::Supervisor) {
    admission_with(data_dir, "").await
}

async fn admission_with(data_dir: &Path, rest: &str) -> (Arc<Admission>, store::Member, daemon::Supervisor) {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let ports = format!("peer-port = {}\njoin-port = {}", free_port(), free_port());
    let tokens = "service-account-issuer = 'https://old.example'\nservice-account-extend-token-expiration = false\n\
        service-account-max-token-expiration = '2h'\nservice-account-jwks-uri = 'https://keys'";
    let config = settings(data_dir, &format!("{ports}\n{tokens}\n{rest}")).resolve().unwrap();
    let pki = Pki::create(&data_dir.join("pki")).unwrap();
    pki.ensure_server("default", &["127.0.0.1".to_owned()]).unwrap();
    let supervisor = daemon::Supervisor::new();
    let tls = pki.peer_tls("default");
    let store = store::Config { peer_tls: Some(tls), ..store::Config::single(data_dir.join("store")) };
    let member = store::start(store, &supervisor).await.unwrap();
    (Admission::new(&config, &pki, member.members(), &supervisor), member, supervisor)
}

async fn join(data_dir: &Path, url: &str, token: &str, name: &str) -> Result<Settings> {
    join_from(data_dir, url, token, name, "1").await
}

async fn join_from(data_dir: &Path, url: &str, token: &str, name: &str, peer_port: &str) -> Result<Settings> {
    join_with(data_dir, url, token, &format!("name = {name:?}\npeer-port = {peer_port}")).await
}

async fn join_with(data_dir: &Path, url: &str, token: &str, rest: &str) -> Result<Settings> {
    let rest = format!("join = {url:?}\ntoken = {token:?}\n{rest}");
    let settings = settings(data_dir, &rest);
    // It has a runtime of its own.
    let joined = tokio::task::spawn_blocking(move || client::join(settings.clone(), settings)).await.unwrap()?;
    assert!(joined.1);
    Ok(joined.0)
}

// proves: DI-03
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_admits_one_server_to_the_cluster_that_made_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(60)).await.unwrap();

    let other_cluster = Token { ca_hash: [7; 32], ..token.clone() };
    let error = join(&path("b"), &url, &other_cluster.to_string(), "b").await.unwrap_err();
    assert!(format!("{error:#}").contains("does not belong to the cluster of the token"), "{error:#}");
    let other_secret = Token { secret: [7; 16], ..token.clone() };
    let error = join(&path("b"), &url, &other_secret.to_string(), "b").await.unwrap_err();
    assert!(format!("{error:#}").contains("unknown or has expired"), "{error:#}");
    let error = join(&path("b"), &url, &token.to_string(), "default").await.unwrap_err();
    assert!(format!("{error:#}").contains("has a server named"), "{error:#}");
    assert!(!path("b").join("pki").exists(), "a rejected server has no keys");

    let joined = join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    let cluster = joined.initial_cluster.clone().unwrap();
    assert!(cluster.contains("default=https://127.0.0.1:") && cluster.contains("b=https://127.0.0.1:1"), "{cluster}");
    assert_eq!(joined.service_account_issuer.as_deref(), Some("https://old.example"));
    assert_eq!(joined.service_account_extend_token_expiration, Some(false));
    assert_eq!(joined.service_account_max_token_expiration.as_deref(), Some("2h"));
    assert_eq!(joined.service_account_jwks_uri.as_deref(), Some("https://keys"));
    let ca = |name: &str| Pki::open(&path(name).join("pki")).unwrap().ca_certificate().unwrap();
    assert_eq!(ca("a"), ca("b"));
    assert_eq!(member.members().peer_urls().len(), 2);

    // The same server may repeat its request; another one may not use the token.
    std::fs::remove_dir_all(path("b")).unwrap();
    join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    let error = join(&path("c"), &url, &token.to_string(), "c").await.unwrap_err();
    assert!(format!("{error:#}").contains("another server has used this token"), "{error:#}");

    // A new token gives no keys to one that pretends to be a running server.
    let (_, token) = admission.invite(Duration::from_secs(60)).await.unwrap();
    let members = member.members().peer_urls();
    let (_, urls) = members.iter().find(|(name, _)| name == "default").unwrap();
    let (_, port) = urls[0].rsplit_once(':').unwrap();
    let error = join_from(&path("d"), &url, &token.to_string(), "default", port).await.unwrap_err();
    assert!(format!("{error:#}").contains("has joined already"), "{error:#}");
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_is_open_only_while_a_token_is_valid() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, _) = admission.invite(Duration::from_millis(200)).await.unwrap();
    let address = url.strip_prefix("https://").unwrap().to_owned();
    let is_open = || std::net::TcpStream::connect(&address).is_ok();
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while is_open() {
        assert!(std::time::Instant::now() < deadline, "the port stays open");
        tokio::task::yield_now().await;
    }
    admission.invite(Duration::from_secs(60)).await.unwrap();
    assert!(is_open());
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_is_alone_gives_its_present_address_to_a_new_one() {
    let named = format!("default=https://127.0.0.1:{}", free_port());
    let with_name = format!("listen-peer-urls = 'https://0.0.0.0:1'\ninitial-cluster = '{named}'");
    for (rest, expected) in [("", "default=https://127.0.0.1:"), (with_name.as_str(), named.as_str())] {
        let folder = tempfile::tempdir().unwrap();
        let (admission, member, _supervisor) = admission_with(&folder.path().join("a"), rest).await;
        // A reset and the removal of all other members keep the URL.
        let former = vec!["https://192.0.2.1:2380".to_owned()];
        member.members().update(member.status().identity.member_id, former).await.unwrap();
        let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
        let joined = join(&folder.path().join("b"), &url, &token.to_string(), "b").await.unwrap();
        member.shut_down().await;
        let cluster = joined.initial_cluster.unwrap();
        assert!(cluster.contains(expected), "{cluster}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_got_an_unusable_address_gets_the_present_one_when_it_joins_again() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    member.members().serve_others(&[format!("https://0.0.0.0:{}", free_port())]).await.unwrap();
    member.members().add("b", vec!["https://127.0.0.1:1".to_owned()], true).await.unwrap();
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let joined = join(&folder.path().join("b"), &url, &token.to_string(), "b").await.unwrap();
    member.shut_down().await;
    let cluster = joined.initial_cluster.unwrap();
    assert!(cluster.contains("default=https://127.0.0.1:"), "{cluster}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_an_address_for_others_creates_no_token() {
    for rest in ["bind-address = '0.0.0.0'", "listen-peer-urls = 'https://[::]:1'"] {
        let folder = tempfile::tempdir().unwrap();
        let (admission, member, _supervisor) = admission_with(&folder.path().join("a"), rest).await;
        let error = admission.invite(Duration::from_secs(600)).await.unwrap_err();
        member.shut_down().await;
        assert!(error.to_string().contains("--advertise-address"), "{error:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joined_server_keeps_neither_its_configuration_file_nor_the_limit_of_the_cluster_version() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let of_b = |rest: &str| settings(&folder.path().join("b"), rest);
    let flags = of_b(&format!("join = '{url}'\ntoken = '{token}'\nno-node = true\nmax-cluster-version = 3"));
    let file = of_b("name = 'b'\npeer-port = 1\noidc-issuer-url = 'https://a.example'");
    let joining = tokio::task::spawn_blocking(move || client::join(flags.clone().or(file), flags));
    let (first, _) = joining.await.unwrap().unwrap();
    member.shut_down().await;
    assert_eq!((first.max_cluster_version, first.oidc_issuer_url.is_some()), (Some(3), true));

    let (later, _) = client::join(of_b(""), Settings::default()).unwrap();
    assert_eq!((later.max_cluster_version, later.oidc_issuer_url), (None, None));
    assert_eq!((later.no_node, later.name.as_deref()), (true, Some("b")));
    assert_eq!(later.initial_cluster, first.initial_cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_joins_with_an_empty_folder_for_its_store_but_not_with_a_used_one() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let (data_dir, token) = (folder.path().join("b"), token.to_string());
    std::fs::create_dir_all(data_dir.join("store/wal")).unwrap();
    let error = join(&data_dir, &url, &token, "b").await.unwrap_err().to_string();
    std::fs::remove_dir(data_dir.join("store/wal")).unwrap();
    join(&data_dir, &url, &token, "b").await.unwrap();
    member.shut_down().await;
    assert!(error.contains("keep the folders node/, images/ and backups/"), "{error}");
}

#[test]
fn a_server_does_not_join_with_a_list_of_members_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let given = settings(folder.path(), "join = '127.0.0.1:1'\ninitial-cluster = 'default=https://127.0.0.1:1'");
    let error = client::join(given, Settings::default()).err().unwrap();
    assert!(error.to_string().contains("remove initial-cluster"), "{error:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_server_cannot_use_its_token_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(60)).await.unwrap();
    join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    let id = member.overview().members().await.iter().find(|member| member.name == "b").unwrap().id;
    member.members().remove(id).await.unwrap();
    let error = join(&path("again"), &url, &token.to_string(), "b").await.unwrap_err();
    assert!(format!("{error:#}").contains("was removed"), "{error:#}");
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_server_gets_no_keys_in_the_name_of_its_replacement() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    let (url, old) = admission.invite(Duration::from_secs(600)).await.unwrap();
    join(&path("b"), &url, &old.to_string(), "b").await.unwrap();
    let id = member.overview().members().await.iter().find(|member| member.name == "b").unwrap().id;
    member.members().remove(id).await.unwrap();
    let (_, new) = admission.invite(Duration::from_secs(600)).await.unwrap();
    join(&path("replacement"), &url, &new.to_string(), "b").await.unwrap();

    let error = join(&path("again"), &url, &old.to_string(), "b").await.unwrap_err();
    assert!(format!("{error:#}").contains("was removed"), "{error:#}");
    join(&path("retry"), &url, &new.to_string(), "b").await.unwrap();
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_server_replaces_the_certificates_of_its_former_authorities() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    // As after a rotation on either side, its CAs have other names than those of the cluster.
    let old = Pki::of_server(&path("b")).unwrap();
    let mut exchange = old.successors(crate::pki::AUTHORITY_LIFETIME, jiff::Timestamp::now()).unwrap();
    exchange.phase = crate::pki::exchange::Phase::Sign;
    old.apply(&exchange).unwrap();
    old.renew_due().unwrap();
    old.ensure_server("b", &[]).unwrap();
    std::fs::copy(path("a/pki/service-account.key"), path("b/pki/service-account.key")).unwrap();

    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    member.shut_down().await;
    let pki = Pki::of_server(&path("b")).unwrap();
    pki.ensure_server("b", &[]).unwrap();
    assert!(pki.accepts("store-ca", "b.store") && pki.accepts("ca", "admin"));
    assert!(pki.cross_signed("ca").is_none() && pki.cross_signed("store-ca").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_an_unfinished_restore_does_not_join() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    crate::files::create_private_folder(&folder.path().join("b/.restoring")).unwrap();
    let error = join(&folder.path().join("b"), &url, &token.to_string(), "b").await.unwrap_err();
    assert!(error.to_string().contains("has not finished"), "{error:#}");
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_does_not_overwrite_the_keys_of_another_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    crate::files::write_private(&path("a/pki/encryption.yaml"), b"keys").unwrap();
    crate::files::create_private_folder(&path("b/pki")).unwrap();
    for name in ["ca.key", "store-ca.key", "service-account.key", "encryption.yaml"] {
        let key = path("b/pki").join(name);
        crate::files::write_private(&key, b"other").unwrap();
        let error = join(&path("b"), &url, &token.to_string(), "b").await.unwrap_err();
        assert!(format!("{error:#}").contains("would overwrite"), "{name}: {error:#}");
        assert_eq!(std::fs::read(&key).unwrap(), b"other");
        std::fs::remove_file(key).unwrap();
    }
    // As after an interrupted join.
    std::fs::copy(path("a/pki/store-ca.key"), path("b/pki/store-ca.key")).unwrap();
    join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_server_gets_no_encryption_keys_that_the_cluster_does_not_use() {
    for (rest, is_sent) in [("", true), ("encryption-provider-config = '/other.yaml'", false)] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let (admission, member, _supervisor) = admission_with(&path("a"), rest).await;
        crate::files::write_private(&path("a/pki/encryption.yaml"), b"keys").unwrap();
        let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
        join_with(&path("b"), &url, &token.to_string(), &format!("name = 'b'\npeer-port = 1\n{rest}")).await.unwrap();
        member.shut_down().await;
        assert_eq!(path("b/pki/encryption.yaml").exists(), is_sent, "{rest}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_joins_with_a_file_of_encryption_keys_only_if_the_cluster_has_one() {
    let flag = "encryption-provider-config = '/other.yaml'";
    for (of_cluster, own) in [(flag, ""), ("", flag)] {
        let folder = tempfile::tempdir().unwrap();
        let (admission, member, _supervisor) = admission_with(&folder.path().join("a"), of_cluster).await;
        let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
        let rest = format!("name = 'b'\npeer-port = 1\n{own}");
        let error = join_with(&folder.path().join("b"), &url, &token.to_string(), &rest).await.map(drop).unwrap_err();
        assert!(format!("{error:#}").contains("--encryption-provider-config"), "{error:#}");
        assert_eq!(member.members().peer_urls().len(), 1);
        member.shut_down().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_does_not_join_with_encryption_keys_that_the_cluster_lacks() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    crate::files::create_private_folder(&path("b/pki")).unwrap();
    let keys = path("b/pki/encryption.yaml");
    crate::files::write_private(&keys, b"keys").unwrap();
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let error = join(&path("b"), &url, &token.to_string(), "b").await.unwrap_err();
    assert!(format!("{error:#}").contains("the cluster does not use"), "{error:#}");
    std::fs::remove_file(keys).unwrap();
    join(&path("b"), &url, &token.to_string(), "b").await.unwrap();
    member.shut_down().await;
}

#[tokio::test]
async fn no_token_is_created_without_a_quorum() {
    let folder = tempfile::tempdir().unwrap();
    let config = settings(folder.path(), &format!("join-port = {}", free_port())).resolve().unwrap();
    let (pki, supervisor) = (Pki::create(&folder.path().join("pki")).unwrap(), daemon::Supervisor::new());
    let one_of_two = store::Config {
        initial_cluster: crate::config::parse_cluster("default=http://127.0.0.1:1,b=http://127.0.0.1:2").unwrap(),
        listen_peer_urls: vec!["http://127.0.0.1:0".to_owned()],
        ..store::Config::single(folder.path().join("store"))
    };
    let member = store::start(one_of_two, &supervisor).await.unwrap();
    let admission = Admission::new(&config, &pki, member.members(), &supervisor);
    // Skips the wait for a leader.
    tokio::time::pause();
    let error = admission.invite(Duration::from_secs(60)).await.unwrap_err();
    tokio::time::resume();
    assert!(error.to_string().contains("no quorum"), "{error:#}");
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_with_a_foreign_address_changes_nothing_and_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let (data_dir, token) = (folder.path().join("b"), token.to_string());
    for addresses in
        ["advertise-address = '198.51.100.77'", "advertise-address = '127.0.0.1'\nbind-address = '198.51.100.77'"]
    {
        let error = join_with(&data_dir, &url, &token, &format!("name = 'b'\n{addresses}")).await.unwrap_err();
        assert!(format!("{error:#}").contains("198.51.100.77 is not an address of this machine"), "{error:#}");
    }
    assert_eq!(member.overview().members().await.len(), 1);
    join(&data_dir, &url, &token, "b").await.unwrap();
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joined_server_accepts_its_own_join_command_but_no_new_one() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let data_dir = folder.path().join("b");
    for _ in 0..2 {
        join(&data_dir, &url, &token.to_string(), "b").await.unwrap();
    }
    member.shut_down().await;
    let other = Token { secret: [1; 16], ..token }.to_string();
    let error = join(&data_dir, &url, &other, "b").await.unwrap_err();
    assert!(error.to_string().contains("already joined with another token"), "{error:#}");
    let file = settings(&data_dir, &format!("join = {url:?}\ntoken = {other:?}"));
    assert!(client::join(file, Settings::default()).unwrap().1, "a token in the configuration file is ignored");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_new_cluster_begins_with_the_keys_of_an_interrupted_join() {
    let folder = tempfile::tempdir().unwrap();
    let (admission, member, _supervisor) = admission(&folder.path().join("a")).await;
    let (url, token) = admission.invite(Duration::from_secs(600)).await.unwrap();
    let (data_dir, token) = (folder.path().join("b"), token.to_string());
    // The last write of the join fails.
    let obstacle = data_dir.join(client::JOINED_FILE);
    std::fs::create_dir_all(&obstacle).unwrap();
    join(&data_dir, &url, &token, "b").await.unwrap_err();
    std::fs::remove_dir(&obstacle).unwrap();
    assert!(data_dir.join("pki/ca.key").exists());
    let error = client::join(settings(&data_dir, ""), Settings::default()).err().unwrap();
    assert!(error.to_string().contains("repeat the join command"), "{error:#}");
    join(&data_dir, &url, &token, "b").await.unwrap();
    member.shut_down().await;
    assert!(!data_dir.join("joining").exists());
}

#[tokio::test]
async fn a_server_with_its_state_in_etcd_does_not_join() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join(crate::server::etcd::FOLDER)).unwrap();
    let token = Token { secret: [1; 16], ca_hash: [1; 32] }.to_string();
    let error = join(folder.path(), "https://127.0.0.1:1", &token, "b").await.unwrap_err();
    assert!(error.to_string().contains("already has the data of a cluster"), "{error:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_cannot_join_without_the_security_settings_of_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let files = "authentication-config = '/e'\n\
                 authorization-config = '/a'\nadmission-control-config-file = '/b'\naudit-policy-file = '/c'\naudit-log-path = '/d'";
    let all = format!("{files}\nenable-admission-plugins = ['NodeRestriction', 'AlwaysPullImages']");
    let (admission, member, _supervisor) = admission_with(&folder.path().join("a"), &all).await;
    let (url, token) = admission.invite(Duration::from_secs(60)).await.unwrap();
    let join = async |rest: &str| {
        join_with(&folder.path().join("b"), &url, &token.to_string(), &format!("name = 'b'\npeer-port = 1\n{rest}"))
            .await
    };

    let error = format!("{:#}", join("audit-policy-file = '/c'").await.map(drop).unwrap_err());
    let missing = ": --authentication-config, --authorization-config, --admission-control-config-file, \
                   --audit-policy-file with --audit-log-path, --enable-admission-plugins=AlwaysPullImages.";
    assert!(error.contains(missing), "{error}");
    assert_eq!(member.members().peer_urls().len(), 1);
    join(&format!("{files}\nenable-admission-plugins = ['AlwaysPullImages']")).await.unwrap();
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_ends_when_its_ca_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let (admission, member, _supervisor) = admission(&path("a")).await;
    let (url, old) = admission.invite(Duration::from_secs(60)).await.unwrap();
    std::fs::rename(path("a/pki"), path("old")).unwrap();
    Pki::create(&path("a/pki")).unwrap().ensure_server("default", &["127.0.0.1".to_owned()]).unwrap();

    // The hash of the new CA is public.
    let (_, new) = admission.invite(Duration::from_secs(60)).await.unwrap();
    let forged = Token { ca_hash: new.ca_hash, ..old };
    let error = join(&path("b"), &url, &forged.to_string(), "b").await.map(drop).unwrap_err();
    assert!(format!("{error:#}").contains("the CA of this token was removed"), "{error:#}");
    join(&path("b"), &url, &new.to_string(), "b").await.unwrap();
    member.shut_down().await;
}
