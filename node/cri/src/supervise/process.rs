//! Starts and stops the containerd process and limits its log file.

use super::memory;
use rustix::process::{Pid, Signal, kill_process};
use std::convert::Infallible;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

/// Time for containerd to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(10);
/// Time between two checks if a process that is not a child has ended.
const STOP_PERIOD: Duration = Duration::from_millis(100);
/// A log longer than this is emptied, and this much of its end is kept in `containerd.log.1`. A failed probe can add 240 KB.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Time between two checks of the log's length.
const LOG_PERIOD: Duration = Duration::from_secs(5);

pub(super) fn log_file(directory: &Path) -> PathBuf {
    directory.join("containerd.log")
}

/// Runs containerd until it ends or the token is cancelled. In the latter case it is stopped.
///
/// If it exceeds its [`memory`] limit, it is killed, and the error has the kind `OutOfMemory`.
pub(super) async fn run(
    program: &Path,
    directory: &Path,
    ready: impl Future<Output = ()>,
    growth_bytes_max: u64,
    token: &CancellationToken,
) -> io::Result<ExitStatus> {
    let log = open_log(directory)?;
    let mut child = Command::from(crate::child::command(program))
        .arg("--config")
        .arg(directory.join("config.toml"))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // An own process group, so that an interrupt in the terminal does not reach containerd before the agent stops
        // it.
        .process_group(0)
        // Otherwise the database would stay locked for the next containerd. Containers are not affected.
        .kill_on_drop(true)
        .spawn()?;
    let pid = child.id().expect("nothing has waited for the child");
    fs::write(pid_file(directory), pid.to_string())?;
    tokio::select! {
        status = child.wait() => status,
        () = token.cancelled() => stop(&mut child).await,
        bytes = memory::until_exceeded(pid, ready, growth_bytes_max) => {
            child.kill().await?;
            Err(io::Error::new(io::ErrorKind::OutOfMemory, format!("it grew by more than {} MiB", bytes >> 20)))
        }
        never = keep_log_short(log_file(directory)) => match never {},
    }
}

async fn keep_log_short(log: PathBuf) -> Infallible {
    loop {
        tokio::time::sleep(LOG_PERIOD).await;
        let path = log.clone();
        let cut = tokio::task::spawn_blocking(move || cut_log(&path, LOG_BYTES_MAX)).await;
        if let Err(error) = cut.map_err(io::Error::other).flatten() {
            tracing::warn!(log = %log.display(), %error, "failed to rotate containerd's log");
        }
    }
}

/// Copies the end of a log that is too long and empties it. It cannot be renamed, because containerd keeps it open.
fn cut_log(path: &Path, bytes_max: u64) -> io::Result<()> {
    let found = fs::metadata(path)?;
    if found.len() <= bytes_max {
        return Ok(());
    }
    let mut log = File::options().read(true).write(true).open(path)?;
    log.seek(SeekFrom::Start(found.len() - bytes_max))?;
    let copied = File::create(path.with_extension("log.1")).and_then(|mut copy| {
        copy.set_permissions(found.permissions())?;
        io::copy(&mut (&log).take(bytes_max), &mut copy)
    });
    // Also after a failed copy: the log itself may have filled the disk.
    log.set_len(0)?;
    copied.map(drop)
}

/// Stops the containerd that a killed agent left running in this directory. It would keep the database locked.
pub(super) async fn end_predecessor(directory: &Path) {
    let Some(pid) = fs::read_to_string(pid_file(directory)).ok().and_then(|text| text.parse().ok()) else { return };
    let Some(process) = Pid::from_raw(pid) else { return };
    let config = directory.join("config.toml");
    let is_ours = || {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == config.as_os_str().as_encoded_bytes())
    };
    if !is_ours() {
        return;
    }
    tracing::info!(pid, "stopping the containerd of a killed agent");
    for signal in [Signal::TERM, Signal::KILL] {
        // Fails if the process has ended in the meantime.
        let _ = kill_process(process, signal);
        let ended = async {
            while is_ours() {
                tokio::time::sleep(STOP_PERIOD).await;
            }
        };
        if tokio::time::timeout(STOP_MAX, ended).await.is_ok() {
            return;
        }
    }
}

async fn stop(child: &mut Child) -> io::Result<ExitStatus> {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        kill_process(pid, Signal::TERM)?;
    }
    match tokio::time::timeout(STOP_MAX, child.wait()).await {
        Ok(status) => status,
        Err(_) => {
            child.kill().await?;
            child.wait().await
        }
    }
}

fn pid_file(directory: &Path) -> PathBuf {
    directory.join("containerd.pid")
}

fn open_log(directory: &Path) -> io::Result<File> {
    let path = log_file(directory);
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_long_log_is_rotated_while_it_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let mut log = open_log(folder.path()).unwrap();
        let path = log_file(folder.path());
        log.write_all(b"0123456789").unwrap();
        cut_log(&path, 10).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 10, "a log of the maximum size is kept");
        cut_log(&path, 9).unwrap();
        log.write_all(b"next").unwrap();
        let read = |path: &Path| fs::read_to_string(path).unwrap();
        assert_eq!((read(&path), read(&path.with_extension("log.1"))), ("next".to_owned(), "123456789".to_owned()));
    }

    #[test]
    fn a_long_log_is_emptied_on_a_full_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = log_file(folder.path());
        fs::write(&path, "0123456789").unwrap();
        // As on a full disk, the copy cannot be written.
        fs::create_dir(path.with_extension("log.1")).unwrap();
        assert!(cut_log(&path, 9).is_err());
        assert_eq!(fs::metadata(&path).unwrap().len(), 0);
    }

    #[tokio::test]
    async fn a_runtime_above_its_memory_limit_is_killed() {
        let folder = tempfile::tempdir().unwrap();
        // A shell writes the script, to avoid ETXTBSY.
        let script = r"printf '#!/bin/sh\nfor i in $(seq 100); do kept=$kept$(seq 200000); sleep 0.1; done' >runtime; chmod +x runtime";
        assert!(Command::new("sh").args(["-c", script]).current_dir(folder.path()).status().await.unwrap().success());
        let (program, token) = (folder.path().join("runtime"), CancellationToken::new());
        for (start, limit) in [(Duration::ZERO, "2 MiB"), (Duration::MAX, "8 MiB")] {
            let error = run(&program, folder.path(), tokio::time::sleep(start), 2 << 20, &token).await.unwrap_err();
            assert!(error.kind() == io::ErrorKind::OutOfMemory && error.to_string().ends_with(limit), "{error}");
            let pid = fs::read_to_string(pid_file(folder.path())).unwrap();
            assert!(!Path::new("/proc").join(pid).exists());
        }
    }
}
