use super::*;
use api_storage::EncryptionConfig;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use serde_json::json;
use store_types::etcdserverpb::PutRequest;

fn files_in(dir: &Path, server: &str) -> Files {
    Files { dir: dir.to_owned(), server: server.to_owned(), suffix: EXTENSION.to_owned() }
}

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

// proves: DI-06
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_makes_backups_by_itself_and_keeps_the_newest() {
    let folder = tempfile::tempdir().unwrap();
    let settings = format!("data-dir = {:?}\nbackup-interval = \"1s\"\nbackup-count = 2", folder.path());
    let config = toml::from_str::<crate::config::Settings>(&settings).unwrap().resolve().unwrap();
    let supervisor = Supervisor::new();
    let member = store::start(store::Config::single(folder.path().join("member")), &supervisor).await.unwrap();
    start(&config, Source::new(folder.path()), member.backups(), &supervisor).unwrap();
    let files = Files::of(&config);
    let mut seen = std::collections::BTreeSet::new();
    let three_backups = async {
        while seen.len() < 3 {
            let found = files.list().unwrap_or_default();
            // The oldest is removed after the newest is written.
            assert!(found.len() <= 3);
            seen.extend(found);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), three_backups).await.expect("three backups");
    supervisor.shut_down();
    member.shut_down().await;
    supervisor.wait(Duration::from_secs(10)).await;
    let (_, newest) = files.list().unwrap().pop().expect("a backup");
    store::backup::Archive::open(&newest).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_a_quorum_is_a_failure_and_replaces_no_confirmed_one() {
    let folder = tempfile::tempdir().unwrap();
    let settings = BackupConfig { dir: folder.path().join("backups"), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    let supervisor = Supervisor::new();
    let healthy = store::start(store::Config::single(folder.path().join("healthy")), &supervisor).await.unwrap();
    let one_of_two = store::Config {
        initial_cluster: crate::config::parse_cluster("default=http://127.0.0.1:1,b=http://127.0.0.1:2").unwrap(),
        listen_peer_urls: vec!["http://127.0.0.1:0".to_owned()],
        ..store::Config::single(folder.path().join("cut-off"))
    };
    files.add(&settings, &Source::new(folder.path()), &healthy.backups()).await.unwrap();
    let confirmed = files.list().unwrap();
    // A member without data writes no backup.
    let archive = store::backup::Archive::open(&confirmed[0].1).unwrap();
    store::backup::restore(&archive, &one_of_two, store::backup::Origin::new(&archive, None).unwrap()).unwrap();
    let cut_off = store::start(one_of_two, &supervisor).await.unwrap();

    let error = files.add(&settings, &Source::new(folder.path()), &cut_off.backups()).await.unwrap_err();
    assert!(error.to_string().contains("no quorum"), "{error:#}");
    assert_eq!(files.list().unwrap(), confirmed, "the time of the last success is read from this list");
    let unconfirmed = settings.dir.join("a-unconfirmed.backup");
    assert!(!store::backup::Archive::open(&unconfirmed).unwrap().manifest().unwrap().is_complete);

    files.add(&settings, &Source::new(folder.path()), &healthy.backups()).await.unwrap();
    assert!(!unconfirmed.exists());
    cut_off.shut_down().await;
    healthy.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_keys_is_a_failure_and_replaces_no_complete_one() {
    let folder = tempfile::tempdir().unwrap();
    let settings = BackupConfig { dir: folder.path().join("backups"), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    let supervisor = Supervisor::new();
    let member = store::start(store::Config::single(folder.path().join("member")), &supervisor).await.unwrap();
    fs::write(folder.path().join(crate::backup::SETTINGS_FILE), "").unwrap();
    crate::pki::Pki::create(&folder.path().join("pki")).unwrap();
    files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap();
    let complete = files.list().unwrap();

    fs::remove_dir_all(folder.path().join("pki")).unwrap();
    let error = files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap_err();
    assert!(error.to_string().contains("pki/ca.crt"), "{error:#}");
    assert_eq!(files.list().unwrap(), complete);
    let without_keys = settings.dir.join("a-missing-keys.backup");
    assert!(without_keys.is_file() && !files.failed(UNCONFIRMED).exists());

    crate::pki::Pki::create(&folder.path().join("pki")).unwrap();
    files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap();
    assert!(!without_keys.exists());
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_during_a_corrupt_alarm_replaces_no_unconfirmed_one() {
    /// A gRPC message with an `AlarmRequest` that activates CORRUPT.
    const ACTIVATE_CORRUPT: &[u8] = &[0, 0, 0, 0, 4, 0x08, 1, 0x18, 2];
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let settings = BackupConfig { dir: folder.path().to_owned(), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    let listen_client_urls = vec!["http://127.0.0.1:0".to_owned()];
    let config = store::Config { listen_client_urls, ..store::Config::single(folder.path().join("member")) };
    let member = store::start(config, &supervisor).await.unwrap();
    let url = format!("http://{}/etcdserverpb.Maintenance/Alarm", member.client_addresses()[0]);
    let request = http::Request::post(url).header("content-type", "application/grpc");
    let client = legacy::Client::builder(TokioExecutor::new()).http2_only(true).build_http();
    let response = client.request(request.body(Full::new(ACTIVATE_CORRUPT)).unwrap()).await.unwrap();
    response.collect().await.unwrap();

    fs::write(files.failed(UNCONFIRMED), "older").unwrap();
    let error = files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap_err();
    assert!(error.to_string().contains("a-corrupt.backup"), "{error:#}");
    assert_eq!(fs::read(files.failed(UNCONFIRMED)).unwrap(), b"older");
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_cannot_decrypt_its_secrets_replaces_no_older_one() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let settings = BackupConfig { dir: folder.path().join("backups"), interval: RETRY_INTERVAL, count: 1 };
    let (files, source) = (files_in(&settings.dir, "a"), Source::new(folder.path()));
    let [old, new] = ["AAAAAAAAAAAAAAAAAAAAAA==", "BBBBBBBBBBBBBBBBBBBBBA=="].map(|secret| {
        let rule =
            json!({"resources": ["*.*"], "providers": [{"aesgcm": {"keys": [{"name": "k", "secret": secret}]}}]});
        json!({"kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1", "resources": [rule]})
            .to_string()
    });
    let key_file = crate::pki::Pki::create(&folder.path().join("pki")).unwrap().encryption_file();
    fs::write(&key_file, &new).unwrap();
    let member = store::start(store::Config::single(folder.path().join("store")), &supervisor).await.unwrap();
    let put = async |key: &'static str, keys: &str| {
        let value = EncryptionConfig::parse(keys.as_bytes()).unwrap().seal("", "secrets", key.as_bytes(), &"x".into());
        member.client().put(PutRequest { key: key.into(), value, ..Default::default() }).await.unwrap();
    };
    // An old revision and an object without a CRD may have a removed key.
    put("/registry/example.com/hats/a/b", &old).await;
    put("/registry/secrets/a/b", &old).await;
    put("/registry/secrets/a/b", &new).await;
    files.add(&settings, &source, &member.backups()).await.unwrap();
    let good = files.list().unwrap();
    for keys in [Some(&old), None] {
        keys.map_or_else(|| fs::remove_file(&key_file), |keys| fs::write(&key_file, keys)).unwrap();
        let error = files.add(&settings, &source, &member.backups()).await.unwrap_err();
        assert!(
            error.to_string().contains("cannot decrypt 1 of its Secrets, such as /registry/secrets/a/b"),
            "{error:#}"
        );
        assert_eq!((&files.list().unwrap(), files.failed(MISSING_KEYS).exists()), (&good, true));
    }
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_success_removes_only_the_failed_backups_of_the_same_cluster() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let settings = BackupConfig { dir: folder.path().join("backups"), interval: RETRY_INTERVAL, count: 1 };
    let (files, source) = (files_in(&settings.dir, "a"), Source::new(folder.path()));
    let start = async |name| store::start(store::Config::single(folder.path().join(name)), &supervisor).await.unwrap();
    let (old, new) = (start("old").await, start("new").await);
    for (next, files_left) in [(&old, 1), (&new, 2)] {
        let time = files.add(&settings, &source, &old.backups()).await.unwrap();
        fs::rename(settings.dir.join(files.name(time)), files.failed(MISSING_KEYS)).unwrap();
        files.add(&settings, &source, &next.backups()).await.unwrap();
        assert_eq!(fs::read_dir(&settings.dir).unwrap().count(), files_left);
    }
    old.shut_down().await;
    new.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_failed_backup_is_kept_and_does_not_prevent_a_new_one() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let settings = BackupConfig { dir: folder.path().to_owned(), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    let member = store::start(store::Config::single(folder.path().join("member")), &supervisor).await.unwrap();
    // Root can read any file, but not a link to itself.
    let unreadable = files.failed(UNCONFIRMED);
    std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
    let error = files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap_err();
    assert!(error.to_string().contains("cannot read"), "{error:#}");
    assert!(unreadable.is_symlink());
    assert_eq!(files.list().unwrap().len(), 1);
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_count_frees_space_even_if_the_next_backup_fails() {
    let folder = tempfile::tempdir().unwrap();
    let settings = BackupConfig { dir: folder.path().to_owned(), interval: RETRY_INTERVAL, count: 1 };
    let (files, supervisor) = (files_in(&settings.dir, "a"), Supervisor::new());
    let member = store::start(store::Config::single(folder.path().join("member")), &supervisor).await.unwrap();
    let [old, new] = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"].map(time);
    for time in [old, new] {
        fs::write(folder.path().join(files.name(time)), "").unwrap();
    }
    fs::write(folder.path().join(crate::backup::SETTINGS_FILE), "not TOML").unwrap();
    files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap_err();
    assert_eq!(files.list().unwrap(), [(new, folder.path().join(files.name(new)))]);
    member.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_backup_that_cannot_be_removed_does_not_prevent_new_ones() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let settings = BackupConfig { dir: folder.path().to_owned(), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    for time in ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"].map(time) {
        fs::create_dir(folder.path().join(files.name(time))).unwrap();
    }
    let member = store::start(store::Config::single(folder.path().join("member")), &supervisor).await.unwrap();
    files.add(&settings, &Source::new(folder.path()), &member.backups()).await.unwrap_err();
    store::backup::Archive::open(&files.list().unwrap()[2].1).unwrap();
    member.shut_down().await;
}

#[test]
fn the_backup_directory_is_prepared_on_a_thread_for_blocking_work() {
    let folder = tempfile::tempdir().unwrap();
    let settings = BackupConfig { dir: folder.path().join("backups"), interval: RETRY_INTERVAL, count: 1 };
    let files = files_in(&settings.dir, "a");
    let (consensus, supervisor) = (crate::runtimes::one().unwrap(), Supervisor::new());
    let config = store::Config::single(folder.path().join("member"));
    let member = consensus.block_on(store::start(config, &supervisor)).unwrap();
    let (backups, source) = (member.backups(), Source::new(folder.path()));

    let clients = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
    let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
    let _busy = clients.spawn_blocking(move || released.recv());
    clients.block_on(async {
        let mut added = Box::pin(files.add(&settings, &source, &backups));
        assert!(futures::FutureExt::now_or_never(&mut added).is_none());
        assert!(!settings.dir.exists(), "the only thread for blocking work is busy");
        drop(release);
        added.await.unwrap();
    });
    consensus.block_on(member.shut_down());
}

#[test]
fn only_the_oldest_backups_of_this_server_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let files = |server: &str| files_in(folder.path(), server);
    let (own, other) = (files("a"), files("a-b"));
    let days = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"];
    for name in days.iter().flat_map(|day| [own.name(time(day)), other.name(time(day))]) {
        fs::write(folder.path().join(name), "").unwrap();
    }
    fs::write(folder.path().join("a-notes.backup"), "").unwrap();
    fs::write(folder.path().join(format!("{}.part", own.name(time(days[0])))), "").unwrap();
    own.keep_newest(2, time(days[2])).unwrap();
    own.remove_parts().unwrap();
    let times = |files: &Files| files.list().unwrap().into_iter().map(|(time, _)| time).collect::<Vec<_>>();
    assert_eq!(times(&own), [time(days[1]), time(days[2])]);
    assert_eq!(times(&other).len(), 3);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 6);
}

#[test]
fn a_new_backup_is_kept_after_the_clock_was_set_back() {
    let folder = tempfile::tempdir().unwrap();
    let files = files_in(folder.path(), "a");
    let [new, future, later] = ["2026-01-01T00:00:00Z", "2030-01-01T00:00:00Z", "2030-01-02T00:00:00Z"].map(time);
    for time in [new, future, later] {
        fs::write(folder.path().join(files.name(time)), "").unwrap();
    }
    files.keep_newest(2, new).unwrap();
    let kept: Vec<_> = files.list().unwrap().into_iter().map(|(time, _)| time).collect();
    assert_eq!(kept, [new, later]);
}

#[test]
fn the_next_backup_is_due_one_interval_after_the_newest() {
    let day = Duration::from_secs(86_400);
    let newest = time("2026-01-01T00:00:00Z");
    assert_eq!(until_due(newest, time("2026-01-01T06:00:00Z"), day), day * 3 / 4);
    assert_eq!(until_due(newest, time("2026-01-09T00:00:00Z"), day), Duration::ZERO);
    assert_eq!(until_due(newest, time("2025-01-01T00:00:00Z"), day), day);
}

#[test]
fn a_backup_is_not_written_to_a_disk_that_is_nearly_full() {
    for (disk, reserve) in [(2 << 30, 1 << 30), (15 << 30, 3 << 29), (1 << 40, 2 << 30)] {
        assert!(leaves_space(50, reserve + 100, disk), "{disk}");
        assert!(!leaves_space(50, reserve + 99, disk), "{disk}");
        assert!(!leaves_space(u64::MAX, reserve, disk), "{disk}");
    }
    let limits = store::config::DiskLimits::SERVER;
    assert!(*RESERVE_BYTES.start() > limits.free_bytes_min + limits.reserve_bytes);
}

#[test]
fn a_backup_from_the_future_is_not_the_last_success() {
    let folder = tempfile::tempdir().unwrap();
    let files = files_in(folder.path(), "a");
    let [past, now, future] = ["2026-01-01T00:00:00Z", "2026-01-09T00:00:00Z", "2027-01-01T00:00:00Z"].map(time);
    for (time, newest) in [(future, None), (past, Some(past)), (now, Some(now))] {
        fs::write(folder.path().join(files.name(time)), "").unwrap();
        assert_eq!(files.newest(now), newest);
    }
}

#[test]
fn servers_of_the_same_name_can_share_a_directory() {
    let (shared, data_dirs) = (tempfile::tempdir().unwrap(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let [first, other, restarted] = [0, 1, 0].map(|index| {
        let settings = format!("data-dir = {:?}\nbackup-dir = {:?}", data_dirs[index].path(), shared.path());
        Files::of(&toml::from_str::<crate::config::Settings>(&settings).unwrap().resolve().unwrap())
    });
    let now = time("2026-01-01T00:00:00Z");
    fs::write(shared.path().join(first.name(now)), "").unwrap();
    assert_eq!(other.newest(now), None);
    other.keep_newest(0, now).unwrap();
    assert_eq!(restarted.newest(now), Some(now));
    assert_ne!(first.failed(UNCONFIRMED), other.failed(UNCONFIRMED));
}
