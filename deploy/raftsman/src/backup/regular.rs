//! Regular backups of a running server. Each server of a cluster makes its own, on its own disk.
//!
//! Failures are only logged and counted. Backups are written slowly, and none is written that would
//! leave the disk nearly full.

use super::attached::{self, Source};
use super::target::Target;
use crate::config::{BackupConfig, Config};
use crate::files;
use anyhow::{Context, Result, bail};
use daemon::{OnError, Supervisor, TaskKind};
use jiff::Timestamp;
use prometheus::{IntCounter, IntGauge};
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use store::backup::{Archive, Backups, DamageError, OpenError};
use tokio::task::JoinError;

/// Shortest delay between a server's start and its first backup, so that it becomes ready first.
const FIRST_DELAY: Duration = Duration::from_secs(300);
/// Delay between a failure and the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);
/// Limit of the write rate: the store uses the same disk.
const BYTES_PER_SECOND_MAX: u64 = 32 << 20;
/// A backup leaves a tenth of the disk free, but at least and at most this much. The lower limit is above the one at which
/// the store rejects writes (`store::config`).
const RESERVE_BYTES: RangeInclusive<u64> = 1 << 30..=2 << 30;
pub(crate) const EXTENSION: &str = ".backup";
/// File in the data directory with the random ID in the names of its backups. A restore writes a new one.
/// The ID of the cluster is not enough: all clusters that begin with the same `--initial-cluster` share it.
pub(crate) const ID_FILE: &str = "backup-id";
/// Labels that take the place of the time in the names of failed backups.
const UNCONFIRMED: &str = "unconfirmed";
const MISSING_KEYS: &str = "missing-keys";
const CORRUPT: &str = "corrupt";
const FAILURES: [&str; 3] = [UNCONFIRMED, MISSING_KEYS, CORRUPT];
/// Times in names of files; they sort like the times.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

const REGULAR: TaskKind = TaskKind { name: "regular backups", on_error: OnError::Log };

struct Metrics {
    succeeded: IntGauge,
    failed: IntCounter,
}

/// Starts the task, unless backups are turned off.
pub(crate) fn start(config: &Config, source: Source, backups: Backups, supervisor: &Supervisor) -> Result<()> {
    let settings = config.backups.clone();
    if settings.interval.is_zero() {
        return Ok(());
    }
    let metrics = Metrics::new()?;
    let files = Files::of(config);
    let token = supervisor.token().clone();
    supervisor.spawn(REGULAR, async move {
        let mut delay = FIRST_DELAY.min(settings.interval);
        loop {
            if let Some(newest) = files.blocking(|files| files.newest(Timestamp::now())).await? {
                metrics.succeeded.set(newest.as_second());
            }
            if token.run_until_cancelled(tokio::time::sleep(delay)).await.is_none() {
                return Ok::<(), JoinError>(());
            }
            // Checked after the delay, because the clock is often set shortly after a boot.
            let now = Timestamp::now();
            let newest = files.blocking(move |files| files.newest(now)).await?;
            delay = newest.map_or(Duration::ZERO, |newest| until_due(newest, now, settings.interval));
            if !delay.is_zero() {
                continue;
            }
            delay = match token.run_until_cancelled(files.add(&settings, &source, &backups)).await {
                None => return Ok(()),
                Some(Ok(written)) => until_due(written, Timestamp::now(), settings.interval),
                Some(Err(error)) => {
                    tracing::warn!("the regular backup failed: {error:#}");
                    metrics.failed.inc();
                    RETRY_INTERVAL.min(settings.interval)
                }
            };
        }
    });
    Ok(())
}

/// Time until the next backup: at most the interval, also if the clock was set back.
fn until_due(newest: Timestamp, now: Timestamp, interval: Duration) -> Duration {
    let age = Duration::from_secs(u64::try_from(now.as_second() - newest.as_second()).unwrap_or(0));
    interval.saturating_sub(age)
}

/// The regular backups of one server. Other files in the directory are left alone.
#[derive(Clone)]
struct Files {
    dir: PathBuf,
    server: String,
    /// The part of a name after the time.
    suffix: String,
}

impl Files {
    /// Outside of the data directory, the names contain an ID. A server of another cluster, or a restored copy of this one, can have the
    /// same name and directory. It must not count or remove these files.
    fn of(config: &Config) -> Self {
        let dir = config.backups.dir.clone();
        let suffix = if dir.starts_with(&config.data_dir) {
            EXTENSION.to_owned()
        } else {
            format!("-{:08x}{EXTENSION}", read_or_create_id(&config.data_dir.join(ID_FILE)))
        };
        Self { dir, server: config.name.clone(), suffix }
    }

    /// Runs `work` on a thread for blocking work. The directory can be on a network file system, where any call can hang.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(Self) -> T + Send + 'static) -> Result<T, JoinError> {
        let files = self.clone();
        tokio::task::spawn_blocking(move || work(files)).await
    }

    /// All confirmed backups with their times, oldest first.
    fn list(&self) -> Result<Vec<(Timestamp, PathBuf)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir).with_context(|| format!("cannot read {}", self.dir.display()))? {
            let path = entry?.path();
            let time = path.file_name().and_then(|name| self.time(name.to_str()?));
            found.extend(time.map(|time| (time, path)));
        }
        found.sort();
        Ok(found)
    }

    /// Time of the last backup. Those from the future do not count, because their age is unknown.
    fn newest(&self, now: Timestamp) -> Option<Timestamp> {
        self.list().ok()?.into_iter().map(|(time, _)| time).rfind(|time| *time <= now)
    }

    fn name(&self, time: Timestamp) -> String {
        format!("{}-{}{}", self.server, time.strftime(TIME_FORMAT), self.suffix)
    }

    fn time(&self, name: &str) -> Option<Timestamp> {
        let text = name.strip_prefix(&self.server)?.strip_prefix('-')?.strip_suffix(&self.suffix)?;
        let time = jiff::civil::DateTime::strptime(TIME_FORMAT, text).ok()?;
        time.to_zoned(jiff::tz::TimeZone::UTC).ok().map(|time| time.timestamp())
    }

    /// Writes a new backup and removes the oldest ones. Returns the time in its name.
    ///
    /// A backup that no quorum confirmed is a failure, because its state can be of any age. The latest one is kept under a name without
    /// a time until a backup succeeds: if the other servers are lost, it has the newest writes that are left. A backup that lacks keys
    /// is a failure, too, because older ones may have their only copies. It has a name of its own, so it replaces none that has keys.
    /// A backup during a CORRUPT alarm is a failure with a name of its own, too.
    async fn add(&self, settings: &BackupConfig, source: &Source, backups: &Backups) -> Result<Timestamp> {
        // Each backup is a new file with mode 0600, so the owner of the folder cannot read it.
        self.blocking(|files| files::create_folder_of_any_owner(&files.dir)).await??;
        self.blocking(|files| files.remove_parts()).await??;
        let (time, count) = (Timestamp::now(), settings.count);
        // The count may have been lowered to make space for this backup.
        if let Err(error) = self.blocking(move |files| files.keep_newest(count, time)).await? {
            tracing::warn!("failed to remove old backups: {error:#}");
        }
        let path = self.dir.join(self.name(time));
        let attached = source.collect().await?;
        let mut has_keys = attached::check(&attached);
        let (dir, file) = (self.dir.clone(), path.clone());
        let open = move |bytes| {
            check_space(&dir, bytes).map_err(std::io::Error::other)?;
            let target = Target::create(&file).map_err(std::io::Error::other)?;
            Ok(target.paced(BYTES_PER_SECOND_MAX))
        };
        let (target, saved) = backups.save(attached, open).await?;
        if has_keys.is_ok() {
            let part = target.part().to_owned();
            // An unreadable file does not count as missing keys, so it does not replace an earlier failed backup.
            let check = move || Archive::open(&part).map(|archive| attached::check_secrets(&archive));
            has_keys =
                tokio::task::spawn_blocking(check).await?.context("the backup that was written cannot be used")?;
        }
        let cluster_id = saved.manifest.cluster_id.clone();
        // After a failure here, no failed backup may be replaced or removed. A good backup is still kept.
        let set_aside = self.blocking(move |files| files.set_aside_other_clusters(&cluster_id)).await?;
        if let Err(error) = has_keys {
            set_aside?;
            self.blocking(move |files| target.commit_as(files.failed(MISSING_KEYS))).await??;
            bail!("{}: {error}", self.failed(MISSING_KEYS).display());
        }
        if let Some(defect) = saved.manifest.defect() {
            set_aside?;
            let label = if saved.manifest.has_corrupt_alarm { CORRUPT } else { UNCONFIRMED };
            self.blocking(move |files| target.commit_as(files.failed(label))).await??;
            bail!("{}: {defect}", self.failed(label).display());
        }
        tokio::task::spawn_blocking(move || target.commit()).await??;
        tracing::info!(path = %path.display(), revision = saved.manifest.revision, bytes = saved.bytes, "backup written");
        // The clock may have been set back meanwhile.
        self.blocking(move |files| files.keep_newest(count, time.max(Timestamp::now()))).await??;
        set_aside?;
        for label in FAILURES {
            self.blocking(move |files| files.remove_failed(label)).await??;
        }
        Ok(time)
    }

    fn failed(&self, label: &str) -> PathBuf {
        self.dir.join(format!("{}-{label}{}", self.server, self.suffix))
    }

    /// Renames the failed backups from before a restore or reset, so that no later backup replaces or removes them. They can have
    /// writes that this cluster lacks.
    fn set_aside_other_clusters(&self, cluster_id: &str) -> Result<()> {
        for label in FAILURES {
            let path = self.failed(label);
            let archive = match Archive::open(&path) {
                Ok(archive) => archive,
                Err(OpenError::Damage(DamageError::Read(error))) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("cannot read {}", path.display()));
                }
                Err(_) => continue,
            };
            let Some(other) = archive.manifest().filter(|manifest| manifest.cluster_id != cluster_id) else { continue };
            let kept = self.failed(&format!("{label}-{}", other.created_unix_seconds));
            fs::rename(&path, &kept).with_context(|| format!("cannot rename {}", path.display()))?;
            tracing::warn!(path = %kept.display(), "kept a backup from before the last restore or reset; delete it if it is not needed");
        }
        Ok(())
    }

    fn remove_failed(&self, label: &str) -> Result<()> {
        let path = self.failed(label);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", path.display())),
        }
    }

    /// Removes all but the newest backups. Those from the future are the oldest: they were written before the clock was
    /// set back.
    fn keep_newest(&self, count: usize, now: Timestamp) -> Result<()> {
        let mut found = self.list()?;
        found.sort_by_key(|(time, _)| (*time <= now, *time));
        for (_, path) in &found[..found.len().saturating_sub(count)] {
            fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }

    /// Removes unfinished backups that a crash left.
    fn remove_parts(&self) -> Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".part"));
            if name.is_some_and(|name| self.time(name).is_some()) {
                fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
        Ok(())
    }
}

/// Returns the saved ID, or a new one. A failed write is only logged, so that a server can start on a full disk.
fn read_or_create_id(path: &Path) -> u32 {
    if let Some(id) = fs::read_to_string(path).ok().and_then(|text| u32::from_str_radix(text.trim(), 16).ok()) {
        return id;
    }
    let id = rand::random();
    if let Err(error) = write_id(path, id) {
        tracing::warn!(
            "failed to save the backup ID: {error:#}; backups of this run will not be removed after a restart"
        );
    }
    id
}

pub(crate) fn write_id(path: &Path, id: u32) -> Result<()> {
    files::write_private(path, format!("{id:08x}\n").as_bytes())
}

fn check_space(dir: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(dir).with_context(|| format!("cannot read the free space of {}", dir.display()))?;
    let (free, all) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
    if !leaves_space(bytes, free, all) {
        bail!(
            "{} has {free} bytes free, which is too little for a backup of {bytes} bytes beside the store",
            dir.display()
        );
    }
    Ok(())
}

/// The store may need as much again as the backup takes, when it compacts its state.
fn leaves_space(bytes: u64, free: u64, all: u64) -> bool {
    free >= bytes.saturating_mul(2).saturating_add((all / 10).clamp(*RESERVE_BYTES.start(), *RESERVE_BYTES.end()))
}

impl Metrics {
    fn new() -> Result<Self> {
        let metrics = Self {
            succeeded: IntGauge::new(
                "raftsman_backup_last_success_timestamp_seconds",
                "Time of the newest regular backup that a quorum confirmed; 0 if there is none.",
            )?,
            failed: IntCounter::new("raftsman_backup_failures_total", "Regular backups that failed.")?,
        };
        let registry = daemon::metrics::registry();
        registry.register(Box::new(metrics.succeeded.clone()))?;
        registry.register(Box::new(metrics.failed.clone()))?;
        Ok(metrics)
    }
}

#[cfg(test)]
mod tests {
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
            let value =
                EncryptionConfig::parse(keys.as_bytes()).unwrap().seal("", "secrets", key.as_bytes(), &"x".into());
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
        let start =
            async |name| store::start(store::Config::single(folder.path().join(name)), &supervisor).await.unwrap();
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

        let clients =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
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
}
