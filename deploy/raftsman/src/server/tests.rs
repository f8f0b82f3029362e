//! Settings of a server, and functions that the tests of this folder share.

use crate::config::{Config, Settings};
use crate::pki::Pki;
use api::server::Handle;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

/// A server on any free port, with no nodes.
pub(super) fn config(data_dir: &Path) -> Config {
    let text = format!("data-dir = {data_dir:?}\nsecure-port = 0\nno-node = true");
    toml::from_str::<Settings>(&text).expect("settings").resolve().expect("a configuration")
}

/// `raftsman restore` writes the settings to the data directory and prints this command.
#[test]
fn the_server_completes_a_restore_that_lost_power_before_the_settings_were_in_place() {
    let folder = tempfile::tempdir().expect("a folder");
    let staging = folder.path().join(".restored");
    std::fs::create_dir(&staging).expect("a folder");
    std::fs::write(staging.join("settings.toml"), "secure-port = 7443").expect("settings");
    let path = folder.path().join("settings.toml");
    let (settings, is_completed) = super::read_settings(&path).expect("settings");
    assert_eq!(settings.resolve().expect("a configuration").secure_port, 7443);
    assert!(is_completed && !staging.exists());
    assert!(!super::read_settings(&path).expect("settings").1);
}

#[test]
fn a_directory_that_another_user_has_prepared_in_a_shared_one_is_not_used() {
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: files of other users need root");
    }
    let shared = tempfile::tempdir().expect("a folder");
    let path = |name: &str| shared.path().join(name);
    // Not sticky, because the kernel might then reject the link by itself.
    std::fs::set_permissions(shared.path(), std::fs::Permissions::from_mode(0o777)).expect("a mode");
    for name in ["foreign", ".restored", "own/of-caller"] {
        std::fs::create_dir_all(path(name)).expect("a folder");
    }
    symlink("own", path("link")).expect("a link");
    symlink("foreign/away", path("own-link")).expect("a link");
    symlink(path("own"), path("foreign/away")).expect("a link");
    for name in ["foreign", ".restored", "link", "own/of-caller"] {
        lchown(path(name), Some(54_321), None).expect("an owner");
    }
    for name in [".restored/config.toml", "foreign/joined.toml"] {
        std::fs::write(path(name), "secure-port = 1").expect("settings");
    }
    let joined = Settings { data_dir: Some(path("foreign")), ..Settings::default() };
    let claimed =
        ["foreign", "foreign/below", "link/", "own-link"].map(|name| crate::files::claim_data_dir(&path(name)));
    let read = [
        super::read_settings(&path("config.toml")).map(drop),
        crate::join::client::join(joined, Settings::default()).map(drop),
    ];
    for outcome in claimed.into_iter().chain(read) {
        let error = format!("{:#}", outcome.expect_err("it belongs to another user"));
        assert!(error.contains("belongs to the user 54321"), "{error}");
    }
    crate::files::claim_data_dir(&path("own/of-caller")).expect("only root could have created it");
}

/// The certificate that a new connection gets, verified with the cluster's CA.
pub(super) async fn shown_certificate(api: &Handle, pki: &Pki) -> CertificateDer<'static> {
    let address = api.local_addr().expect("an address");
    let ca = CertificateDer::from_pem_slice(pki.ca_certificate().expect("a CA").as_bytes()).expect("a certificate");
    let handshake = move || {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca).expect("a CA");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("protocols")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::from(address.ip());
        let mut connection = rustls::ClientConnection::new(Arc::new(config), name).expect("a connection");
        let mut socket = TcpStream::connect(address).expect("connected");
        while connection.is_handshaking() {
            connection.complete_io(&mut socket).expect("a handshake");
        }
        connection.peer_certificates().and_then(|chain| chain.first()).expect("a certificate").clone().into_owned()
    };
    tokio::task::spawn_blocking(handshake).await.expect("a certificate")
}

#[test]
fn services_cannot_take_the_ports_of_etcd() {
    let settings = toml::from_str::<Settings>("etcd-servers = 'http://192.0.2.1:2379,http://[2001:db8::1]:12379/'");
    let reserved = crate::network::reserved_ports(&settings.expect("settings").resolve().expect("a configuration"));
    assert!(reserved.contains(&2379) && reserved.contains(&12379), "{reserved:?}");
}

#[test]
fn services_cannot_take_the_ports_of_peer_urls_or_of_default_agents() {
    let text = "name = 'a'\nkubelet-port = 10260\nlisten-peer-urls = 'https://0.0.0.0:7000'\n\
        initial-cluster = 'a=https://192.0.2.1:7001,b=https://192.0.2.2:7002'";
    let config = toml::from_str::<Settings>(text).expect("settings").resolve().expect("a configuration");
    let reserved = crate::network::reserved_ports(&config);
    assert!([7000, 7001, 7002, 10250].iter().all(|port| reserved.contains(port)), "{reserved:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_does_not_replace_a_lost_store_or_lost_keys() {
    let folder = tempfile::tempdir().expect("a folder");
    let (config, stages) = (config(&folder.path().join("data")), super::Stages::default());
    let first = super::start_control_plane(&config, &stages).await.expect("the first start");
    stages.shut_down(&first.api, &first.member).await.expect("stopped");
    for name in ["store", "pki"] {
        let (path, moved) = (config.data_dir.join(name), folder.path().join(name));
        std::fs::rename(&path, &moved).expect("moved");
        let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
        assert!(error.to_string().starts_with(&path.display().to_string()) && !path.exists(), "{error:#}");
        std::fs::rename(&moved, &path).expect("moved back");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_second_start_keeps_the_settings_of_the_running_server() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut config, stages) = (config(&folder.path().join("data")), super::Stages::default());
    let first = super::start_control_plane(&config, &stages).await.expect("the first start");
    let settings = std::mem::take(&mut config.settings_toml);
    assert!(super::start_control_plane(&config, &super::Stages::default()).await.is_err());
    assert_eq!(std::fs::read_to_string(config.data_dir.join("settings.toml")).expect("settings"), settings);
    stages.shut_down(&first.api, &first.member).await.expect("stopped");
}

#[tokio::test]
async fn a_server_with_etcd_does_not_replace_lost_keys() {
    let folder = tempfile::tempdir().expect("a folder");
    // Without its CA file, the server cannot wait for etcd.
    let (data_dir, missing) = (folder.path(), folder.path().join("missing"));
    let text = format!("data-dir = {data_dir:?}\netcd-servers = 'https://192.0.2.1:2379'\netcd-cafile = {missing:?}");
    let config = toml::from_str::<Settings>(&text).expect("settings").resolve().expect("a configuration");
    std::fs::write(crate::kubeconfig::path(data_dir), "").expect("a kubeconfig");
    let etcd = config.etcd.as_ref().expect("settings of etcd");
    let error = super::etcd::serve(&config, etcd, &super::Stages::default()).await.expect_err("the keys are lost");
    assert!(error.to_string().contains("ca.crt is missing") && !data_dir.join("pki").exists(), "{error:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_start_that_serves_the_api_replaces_the_settings() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = config(&folder.path().join("data"));
    for settings in ["# first", "# second"] {
        config.settings_toml = settings.to_owned();
        let stages = super::Stages::default();
        let started = super::start_control_plane(&config, &stages).await.expect("a start");
        stages.shut_down(&started.api, &started.member).await.expect("stopped");
    }
    config.settings_toml = "# wrong".to_owned();
    config.encryption.file = Some(folder.path().join("missing.yaml"));
    let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
    assert!(error.to_string().contains("missing.yaml"), "{error:#}");
    assert_eq!(std::fs::read_to_string(config.data_dir.join("settings.toml")).expect("settings"), "# second");
}

#[tokio::test]
async fn a_server_with_peers_does_not_replace_a_lost_store() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut config = config(folder.path());
    // Without --listen-peer-urls, the store fails instead of waiting for the peers.
    config.initial_cluster = ["default", "b", "c"].map(|name| (name.to_owned(), format!("https://{name}:1"))).into();
    std::fs::write(crate::kubeconfig::path(folder.path()), "").expect("a kubeconfig");
    Pki::create(&folder.path().join("pki")).expect("keys");
    for (has_joined, expected) in [(false, "store is missing or empty"), (true, "needs --listen-peer-urls")] {
        config.has_joined = has_joined;
        let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
        assert!(error.to_string().contains(expected), "{error:#}");
    }
}

#[tokio::test]
async fn a_joined_server_that_lost_its_store_explains_how_to_join_again() {
    let folder = tempfile::tempdir().expect("a folder");
    // Without other members, the store fails to join at once.
    let config = Config { has_joined: true, ..config(folder.path()) };
    Pki::create(&folder.path().join("pki")).expect("keys");
    for has_run in [false, true] {
        if has_run {
            std::fs::write(crate::kubeconfig::path(folder.path()), "").expect("a kubeconfig");
        }
        let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
        assert!(error.to_string().contains("cannot join the cluster"), "{error:#}");
        assert_eq!(error.to_string().contains("joined.toml"), has_run, "{error:#}");
    }
}

#[tokio::test]
async fn a_joined_server_that_lost_only_its_identity_explains_how_to_join_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = Config { has_joined: true, ..config(folder.path()) };
    Pki::create(&folder.path().join("pki")).expect("keys");
    std::fs::write(crate::kubeconfig::path(folder.path()), "").expect("a kubeconfig");
    std::fs::create_dir_all(folder.path().join("store/wal")).expect("a log");
    let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
    for advice in ["store/identity.json is missing", "member replace", "joined.toml", "repeat the flags"] {
        assert!(error.to_string().contains(advice), "{error:#}");
    }
}

#[test]
fn a_server_warns_about_a_missing_ca_key() {
    let folder = tempfile::tempdir().expect("a folder");
    let (config, log) = (config(folder.path()), folder.path().join("log"));
    let pki = Pki::create(&folder.path().join("pki")).expect("keys");
    let log_of_start = || {
        let subscriber = tracing_subscriber::fmt().with_writer(std::fs::File::create(&log).expect("a log")).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        super::Certificates::open(&config, &pki).expect("the key is optional");
        std::fs::read_to_string(&log).expect("a log")
    };
    assert_eq!(log_of_start(), "");
    std::fs::remove_file(pki.key_file("ca")).expect("removed");
    assert!(log_of_start().contains("/ca.key is missing"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_does_not_start_with_another_service_range() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut config, stages) = (config(&folder.path().join("data")), super::Stages::default());
    let first = super::start_control_plane(&config, &stages).await.expect("the first start");
    stages.shut_down(&first.api, &first.member).await.expect("stopped");
    config.service_cidr = "10.97.0.0/16".parse().expect("a network");
    let error = super::start_control_plane(&config, &super::Stages::default()).await.err().expect("an error");
    assert!(error.to_string().contains("start with --service-cidr 10.96.0.0/16;"), "{error:#}");
}

#[tokio::test]
async fn a_failed_start_with_etcd_keeps_the_settings() {
    let folder = tempfile::tempdir().expect("a folder");
    let (data_dir, missing) = (folder.path(), folder.path().join("missing"));
    let text = format!("data-dir = {data_dir:?}\netcd-servers = 'https://192.0.2.1:2379'\netcd-cafile = {missing:?}");
    let config = toml::from_str::<Settings>(&text).expect("settings").resolve().expect("a configuration");
    std::fs::write(data_dir.join("settings.toml"), "# last").expect("settings");
    let etcd = config.etcd.as_ref().expect("settings of etcd");
    let error = super::etcd::serve(&config, etcd, &super::Stages::default()).await.expect_err("no CA of etcd");
    assert!(format!("{error:#}").contains(&missing.display().to_string()), "{error:#}");
    assert_eq!(std::fs::read_to_string(data_dir.join("settings.toml")).expect("settings"), "# last");
}

#[test]
fn the_advice_for_an_empty_cluster_includes_its_clients() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(crate::kubeconfig::path(folder.path()), "").unwrap();
    let error = super::check_lost_store(&config(folder.path())).unwrap_err();
    assert!(error.to_string().contains("restart all agents and other clients"), "{error:#}");
}

#[test]
fn settings_and_a_mount_point_for_the_store_do_not_prevent_the_first_start() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("settings.toml"), "").unwrap();
    std::fs::create_dir(folder.path().join("store")).unwrap();
    super::check_lost_store(&config(folder.path())).unwrap();
}

#[test]
fn no_empty_cluster_begins_beside_pods_backups_or_a_standalone_store() {
    let names = [
        "node/pods/uid",
        "backups/a.backup",
        "daily/a.backup",
        "backup-id",
        "identity.json",
        "images/a.tar",
        "daily/README",
    ];
    let is_rejected = names.map(|name| {
        let folder = tempfile::tempdir().unwrap();
        let (mut config, path) = (config(folder.path()), folder.path().join(name));
        config.backups.dir = folder.path().join("daily");
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        super::check_lost_store(&config).expect("empty folders are allowed");
        std::fs::write(path, "").unwrap();
        super::check_lost_store(&config).is_err()
    });
    assert_eq!(is_rejected, [true, true, true, true, true, false, false]);
}

#[test]
fn a_start_with_other_settings_keeps_the_saved_ones() {
    let folder = tempfile::tempdir().expect("a folder");
    let imported = "service-account-issuer = 'https://old.example'";
    std::fs::write(folder.path().join("settings.toml"), imported).expect("a file");
    for has_encryption_keys in [false, true] {
        super::save_settings(&config(folder.path()), has_encryption_keys).expect("saved settings");
    }
    assert_eq!(std::fs::read_to_string(folder.path().join("settings.toml.previous")).expect("a copy"), imported);
}
