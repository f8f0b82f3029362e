//! Rotates the logs of running containers, so that they do not fill the disk (kubelet: `ContainerLogManager`).
//!
//! A log that is too long is renamed, with the time in its new name, and the runtime continues in a new file. Older files
//! are compressed, and only the newest are kept. `kubectl logs` shows the current file only.
//!
//! One task renames and compresses all logs. When a check has taken longer than its period, it compresses no further files.

use super::folders::{LogFolders, pod_uid};
use crate::files::{self, tree};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use node_cri::{ContainerState, ErrorKind, Runtime};
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::JoinMap;

/// Time between two checks (kubelet: `containerLogMonitorInterval`).
const PERIOD: Duration = Duration::from_secs(10);
/// Time between two searches for deleted logs, which need the status of all containers.
const REOPEN_PERIOD: Duration = Duration::from_secs(60);
/// A log longer than this is rotated (kubelet: `containerLogMaxSize`).
const LOG_BYTES_MAX: u64 = 10 << 20;
/// Log files per container, including the current one (kubelet: `containerLogMaxFiles`).
const FILES_MAX: usize = 5;
/// Longer files are not compressed: that would take more than a period, and the other logs would grow meanwhile.
const COMPRESSED_BYTES_MAX: u64 = 256 << 20;
const COMPRESSED: &str = "gz";
/// Extension of a file that is being compressed. An interrupted agent leaves such a file behind.
const UNFINISHED: &str = "tmp";
/// The mode that containerd gives to logs. Other users must not read them.
const COMPRESSED_MODE: u32 = 0o640;

/// Checks the logs of this node periodically and rotates those that are too long.
pub async fn run(folders: LogFolders, runtime: Arc<dyn Runtime>) {
    let (mut rotation, mut searched) = (Rotation::new(runtime), Instant::now());
    loop {
        tokio::time::sleep(PERIOD).await;
        while rotation.reopening.try_join_next().is_some() {}
        if searched.elapsed() >= REOPEN_PERIOD {
            rotation.reopen_deleted().await;
            searched = Instant::now();
        }
        let folders = folders.clone();
        let long = tokio::task::spawn_blocking(move || too_long(&folders, LOG_BYTES_MAX)).await;
        rotation.rotate_all(long.unwrap_or_default()).await;
    }
}

struct Rotation {
    runtime: Arc<dyn Runtime>,
    /// The long logs of the last check whose containers did not run. They are skipped until they grow.
    ended: HashSet<Log>,
    /// Calls of the runtime by container ID. They have tasks of their own, because containerd blocks such a call while a client of
    /// `attach` does not read.
    reopening: JoinMap<String, ()>,
}

impl Rotation {
    fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self { runtime, ended: HashSet::new(), reopening: JoinMap::new() }
    }

    /// Rotates the logs of running containers. `long` must be grouped by pod.
    async fn rotate_all(&mut self, long: Vec<Log>) {
        let (still_ended, long): (Vec<_>, Vec<_>) = long.into_iter().partition(|log| self.ended.contains(log));
        self.ended = still_ended.into_iter().collect();
        let compress_until = Instant::now() + PERIOD;
        for logs in long.chunk_by(|one, next| one.pod_uid == next.pod_uid) {
            // Listed once per pod, because a list makes one call to the runtime for each container.
            let containers = match self.runtime.list_containers(Some(&logs[0].pod_uid)).await {
                Ok(containers) => containers,
                Err(error) => {
                    tracing::warn!(uid = logs[0].pod_uid, %error, "failed to list the containers of a pod to rotate their logs");
                    continue;
                }
            };
            let running = containers.iter().filter(|one| one.state == ContainerState::Running);
            let running: HashMap<_, _> = running.map(|one| (Path::new(&one.log_path), &one.id)).collect();
            for log in logs {
                let Some(id) = running.get(log.path.as_path()) else {
                    self.ended.insert(log.clone());
                    continue;
                };
                if let Err(error) = self.rotate(id, &log.path, compress_until).await {
                    tracing::warn!(log = %log.path.display(), %error, "failed to rotate the log of a container");
                }
            }
        }
    }

    /// Renames the log of a running container, and begins to reopen it.
    async fn rotate(&mut self, container_id: &str, log: &Path, compress_until: Instant) -> io::Result<()> {
        if !self.reopening.contains_key(container_id) {
            let path = log.to_owned();
            let renamed = tokio::task::spawn_blocking(move || rename_log(&path, Timestamp::now(), compress_until));
            self.begin_reopening(container_id, log, Some(renamed.await??));
        }
        Ok(())
    }

    /// Makes the runtime create the missing logs of running containers. It would keep writing to the deleted files, without rotation.
    async fn reopen_deleted(&mut self) {
        // The watch of the runtime reports a failing list.
        for container in self.runtime.list_containers(None).await.unwrap_or_default() {
            let log = container.log_path.as_str();
            if container.state != ContainerState::Running
                || log.is_empty()
                || self.reopening.contains_key(&container.id)
            {
                continue;
            }
            if tokio::fs::symlink_metadata(log).await.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                self.begin_reopening(&container.id, Path::new(log), None);
            }
        }
    }

    /// Asks the runtime for a new file at `log`. `renamed` is the file to which it writes so far, unless that was deleted.
    fn begin_reopening(&mut self, container_id: &str, log: &Path, renamed: Option<PathBuf>) {
        let (runtime, id, log) = (Arc::clone(&self.runtime), container_id.to_owned(), log.to_owned());
        self.reopening.spawn(id.clone(), async move {
            let Err(error) = runtime.reopen_container_log(&id).await else { return };
            tracing::warn!(log = %log.display(), %error, "failed to reopen the log of a container");
            // containerd creates the new file before it blocks, and switches to it later although the call has timed out.
            let will_switch =
                error.kind == ErrorKind::DeadlineExceeded && tokio::fs::symlink_metadata(&log).await.is_ok();
            if let Some(renamed) = renamed.filter(|_| !will_switch)
                && let Err(error) = tokio::fs::rename(renamed, &log).await
            {
                tracing::warn!(log = %log.display(), %error, "failed to restore the name of a log");
            }
        });
    }
}

/// A log, and the pod that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Log {
    pod_uid: String,
    path: PathBuf,
    bytes: u64,
}

/// Finds the logs (`NAMESPACE_NAME_UID/CONTAINER/ATTEMPT.log`) that are longer than `bytes_max`.
fn too_long(folders: &LogFolders, bytes_max: u64) -> Vec<Log> {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found = Vec::new();
    for name in folders.list() {
        for path in entries(&folders.path(&name)).flat_map(|container| entries(&container)) {
            let is_log = path.extension().is_some_and(|extension| extension == "log");
            if is_log
                && let Ok(meta) = path.symlink_metadata()
                && meta.is_file()
                && meta.len() > bytes_max
            {
                found.push(Log { pod_uid: pod_uid(&name).to_owned(), path, bytes: meta.len() });
            }
        }
    }
    found
}

/// Removes the oldest rotated files, compresses the others until `compress_until`, and renames the current log. Returns its new path.
fn rename_log(log: &Path, now: Timestamp, compress_until: Instant) -> io::Result<PathBuf> {
    let mut old = rotated_files(log)?;
    let is = |path: &Path, extension: &str| path.extension().is_some_and(|own| own == extension);
    // A pod that mounts this folder can create links and FIFOs in it.
    let is_log = |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| found.is_file());
    for path in old.extract_if(.., |path| is(path, UNFINISHED) || !is_log(path)) {
        tree::remove(&path)?;
    }
    // Two more files will exist: the log that is renamed now, and the new current log.
    let excess = (old.len() + 2).saturating_sub(FILES_MAX);
    for path in old.drain(..excess) {
        fs::remove_file(path)?;
    }
    let is_short = |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| found.len() <= COMPRESSED_BYTES_MAX);
    for path in old.iter().filter(|path| !is(path, COMPRESSED) && is_short(path) && Instant::now() < compress_until) {
        // The log must be renamed on a full disk, too: only rotated files are ever removed.
        if let Err(error) = compress(path) {
            tracing::warn!(log = %path.display(), %error, "failed to compress a rotated log");
            tree::remove(&with_suffix(path, UNFINISHED)).ok();
        }
    }
    let to = with_suffix(log, &now.strftime("%Y%m%d-%H%M%S").to_string());
    fs::rename(log, &to)?;
    Ok(to)
}

/// Removes a log with its rotated files. A missing log is not an error.
pub fn remove(log: &Path) -> io::Result<()> {
    let rotated = match rotated_files(log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        found => found?,
    };
    rotated.iter().chain([&log.to_owned()]).try_for_each(|path| tree::remove(path))
}

/// Lists the rotated files of a log, oldest first. Their names contain the time.
fn rotated_files(log: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = with_suffix(log, "").to_string_lossy().into_owned();
    let mut found = Vec::new();
    for entry in fs::read_dir(log.parent().unwrap_or(Path::new("/")))? {
        let path = entry?.path();
        if path.to_string_lossy().starts_with(&prefix) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn compress(path: &Path) -> io::Result<()> {
    let unfinished = with_suffix(path, UNFINISHED);
    let folder = path.parent().unwrap_or(Path::new("/"));
    let mut log = files::open(folder, Path::new(path.file_name().unwrap_or_default()))?;
    let compressed = File::options().write(true).create_new(true).mode(COMPRESSED_MODE).open(&unfinished)?;
    let mut encoder = GzEncoder::new(compressed, Compression::default());
    io::copy(&mut log, &mut encoder)?;
    encoder.finish()?;
    fs::rename(&unfinished, with_suffix(path, COMPRESSED))?;
    fs::remove_file(path)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(".");
    text.push(suffix);
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::file_names;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use flate2::read::GzDecoder;
    use node_cri::{ContainerConfig, SandboxConfig};
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    fn in_an_hour() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    #[test]
    fn rotated_logs_are_compressed_and_the_oldest_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("0.log");
        fs::write(folder.path().join("0.log.20260101-000000.gz.tmp"), "half").unwrap();
        fs::write(folder.path().join("10.log"), "another").unwrap();
        for turn in 1..=6 {
            fs::write(&log, format!("turn {turn}")).unwrap();
            rename_log(&log, Timestamp::from_second(turn).unwrap(), in_an_hour()).unwrap();
        }
        let at = |second: i64, rest: &str| format!("0.log.19700101-00000{second}{rest}");
        assert_eq!(
            file_names(folder.path()),
            [at(3, ".gz"), at(4, ".gz"), at(5, ".gz"), at(6, ""), "10.log".to_owned()],
            "five files with the current log"
        );
        let mut text = String::new();
        let compressed = File::open(folder.path().join(at(4, ".gz"))).unwrap();
        assert_eq!(compressed.metadata().unwrap().mode() & 0o007, 0, "other users have access");
        GzDecoder::new(compressed).read_to_string(&mut text).unwrap();
        assert_eq!(text, "turn 4");
        assert_eq!(fs::read_to_string(folder.path().join(at(6, ""))).unwrap(), "turn 6");
    }

    #[test]
    fn rotation_removes_links_and_fifos_without_following_them() {
        let folder = tempfile::tempdir().unwrap();
        let (log, secret) = (folder.path().join("0.log"), folder.path().join("secret"));
        fs::write(&secret, "secret").unwrap();
        std::os::unix::fs::symlink(&secret, with_suffix(&log, "20260101-000000")).unwrap();
        let mode = rustix::fs::Mode::from_raw_mode(0o600);
        rustix::fs::mkfifoat(rustix::fs::CWD, with_suffix(&log, "20260101-000001"), mode).unwrap();
        std::os::unix::fs::symlink(&secret, with_suffix(&log, "20260101-000002.tmp")).unwrap();
        fs::write(&log, "new").unwrap();
        rename_log(&log, Timestamp::UNIX_EPOCH, in_an_hour()).unwrap();
        assert_eq!(file_names(folder.path()), ["0.log.19700101-000000", "secret"]);
        assert_eq!(fs::read_to_string(&secret).unwrap(), "secret");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_log_of_a_running_container_is_reopened() {
        let root = tempfile::tempdir().unwrap();
        let (mut runtime, _) = running_with_log(root.path()).await;
        for (name, is_reopened) in [("0.log", false), ("deleted.log", true)] {
            runtime.log_path = root.path().join(name).display().to_string();
            let checks = run(LogFolders::new(root.path(), None), Arc::new(runtime.clone()));
            tokio::time::timeout(Duration::from_secs(90), checks).await.unwrap_err();
            assert_eq!(runtime.was_called("reopen_container_log"), is_reopened, "{name}");
        }
    }

    #[test]
    fn a_file_is_not_compressed_if_it_is_very_long_or_the_check_is_late() {
        for (bytes, compress_until) in [(1, Instant::now()), (COMPRESSED_BYTES_MAX + 1, in_an_hour())] {
            let folder = tempfile::tempdir().unwrap();
            let log = folder.path().join("0.log");
            File::create(with_suffix(&log, "1")).unwrap().set_len(bytes).unwrap();
            fs::write(&log, "new").unwrap();
            rename_log(&log, Timestamp::UNIX_EPOCH, compress_until).unwrap();
            assert_eq!(file_names(folder.path()), ["0.log.1", "0.log.19700101-000000"], "{bytes} bytes");
        }
    }

    #[test]
    fn a_log_is_renamed_although_an_older_file_cannot_be_compressed() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("0.log");
        // The name has the maximum length, so there can be no file with a further extension.
        let older = with_suffix(&log, &"1".repeat(255 - "0.log.".len()));
        fs::write(&older, "old").unwrap();
        fs::write(&log, "new").unwrap();
        let renamed = rename_log(&log, Timestamp::UNIX_EPOCH, in_an_hour()).unwrap();
        assert_eq!([older, renamed].map(|path| fs::read_to_string(path).unwrap()), ["old", "new"]);
    }

    #[tokio::test]
    async fn the_log_of_an_ended_container_is_checked_again_only_if_it_has_grown() {
        let runtime = FaultyRuntime::new();
        let mut rotation = Rotation::new(Arc::new(runtime.clone()));
        for (bytes, is_checked) in [(11, true), (11, false), (11, false), (12, true)] {
            runtime.forget_calls();
            rotation.rotate_all(vec![Log { pod_uid: "u".into(), path: "0.log".into(), bytes }]).await;
            assert_eq!(runtime.was_called("list_containers"), is_checked, "{bytes}");
        }
    }

    /// A runtime with one running container, and its log in `folder`.
    async fn running_with_log(folder: &Path) -> (FaultyRuntime, Log) {
        let (mut runtime, pod) = (FaultyRuntime::new(), SandboxConfig::default());
        let sandbox = runtime.run_pod_sandbox(&pod).await.unwrap();
        let container = runtime.create_container(&sandbox, &ContainerConfig::default(), &pod).await.unwrap();
        runtime.start_container(&container).await.unwrap();
        let path = folder.join("0.log");
        fs::write(&path, "long").unwrap();
        runtime.log_path = path.display().to_string();
        (runtime, Log { pod_uid: pod.uid, path, bytes: 4 })
    }

    #[tokio::test]
    async fn the_log_of_a_running_container_is_renamed_and_reopened() {
        let root = tempfile::tempdir().unwrap();
        let (runtime, log) = running_with_log(root.path()).await;
        let mut rotation = Rotation::new(Arc::new(runtime.clone()));
        rotation.rotate_all(vec![log.clone()]).await;
        rotation.reopening.join_next().await;
        assert!(rotation.ended.is_empty() && runtime.was_called("reopen_container_log") && !log.path.exists());
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_whose_log_cannot_be_reopened_does_not_block_the_check() {
        let root = tempfile::tempdir().unwrap();
        let (runtime, log) = running_with_log(root.path()).await;
        runtime.inject("reopen_container_log", Fault::Hangs);
        let mut rotation = Rotation::new(Arc::new(runtime));
        for _ in 0..2 {
            fs::write(&log.path, "long").unwrap();
            tokio::time::timeout(PERIOD, rotation.rotate_all(vec![log.clone()])).await.expect("the check has ended");
        }
        assert!(log.path.exists(), "the log was renamed again while the first call was running");
    }

    #[tokio::test]
    async fn a_failed_rotation_is_undone_unless_the_runtime_will_switch_to_a_new_file() {
        for (fault, is_created, content) in
            [(Fault::Fails, true, "long"), (Fault::TimesOut, false, "long"), (Fault::TimesOut, true, "new")]
        {
            let root = tempfile::tempdir().unwrap();
            let (runtime, log) = running_with_log(root.path()).await;
            runtime.inject("reopen_container_log", fault);
            let mut rotation = Rotation::new(Arc::new(runtime));
            rotation.rotate_all(vec![log.clone()]).await;
            if is_created {
                fs::write(&log.path, "new").unwrap();
            }
            rotation.reopening.join_next().await;
            assert_eq!(fs::read_to_string(&log.path).unwrap(), content, "{fault:?}");
        }
    }

    #[test]
    fn logs_that_are_too_long_are_found_with_their_pods() {
        let root = tempfile::tempdir().unwrap();
        let folders = LogFolders::new(root.path(), Some(root.path().join("log/pods")));
        let container = folders.create("ns_pod_u-1").unwrap().join("c");
        fs::create_dir_all(&container).unwrap();
        for (name, length) in [("0.log", 11), ("1.log", 10), ("0.log.20260101-000000", 99)] {
            fs::write(container.join(name), "x".repeat(length)).unwrap();
        }
        let wanted = Log { pod_uid: "u-1".to_owned(), path: container.join("0.log"), bytes: 11 };
        assert_eq!(too_long(&folders, 10), [wanted]);
    }
}
