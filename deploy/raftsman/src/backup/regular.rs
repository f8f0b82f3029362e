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

/// The backups of all servers in a folder; none if it cannot be read.
pub(crate) fn files_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = folder.read_dir().into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(EXTENSION)).map(|entry| entry.path())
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
mod tests;
