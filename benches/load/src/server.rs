//! Starts and stops the API server under test on an empty data directory, and reads its CPU and memory use from
//! `/proc`.

use crate::connection::Connection;
use crate::kubeconfig::Target;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Namespace of all objects.
pub(crate) const NAMESPACE: &str = "load";
/// Clock ticks per second in `/proc/PID/stat`, which is 100 on all common Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;
/// Maximum time until the server is ready.
const START_SECONDS_MAX: u64 = 60;
/// Time between two checks if the server is ready.
const POLL_MILLISECONDS: u64 = 50;
/// Time for the server to exit after SIGTERM. Then it is killed and the benchmark fails.
const STOP_SECONDS_MAX: u64 = 60;
const WINDOW_BYTES: u32 = 1024 * 1024;

/// Flags for the server under test.
#[derive(Args)]
pub(crate) struct ServerArguments {
    /// Program of the server
    #[arg(long, default_value = "target/release/raftsman")]
    server: PathBuf,
    /// Port of the server
    #[arg(long, default_value_t = 26443)]
    secure_port: u16,
    /// Directory for the temporary data, on the disk whose fsync is to be measured
    #[arg(long, default_value = "/tmp")]
    scratch: PathBuf,
}

/// A running server. It is killed if this is dropped without [`Self::stop`].
pub(crate) struct Server {
    /// Address and TLS settings.
    pub(crate) target: Target,
    child: Child,
    data: TempDir,
}

impl Server {
    /// Starts a server and waits until it is ready and has the namespace.
    pub(crate) async fn start(arguments: &ServerArguments) -> Result<Self> {
        Self::start_with(arguments, &[]).await
    }

    /// Like [`Self::start`], with further flags of `raftsman server`.
    pub(crate) async fn start_with(arguments: &ServerArguments, flags: &[String]) -> Result<Self> {
        Self::start_with_node(arguments, &[flags, &["--no-node".to_owned()]].concat()).await
    }

    /// Like [`Self::start_with`], with a real node unless the flags turn it off.
    pub(crate) async fn start_with_node(arguments: &ServerArguments, flags: &[String]) -> Result<Self> {
        std::fs::create_dir_all(&arguments.scratch)?;
        let data = tempfile::Builder::new().prefix("raftsman-load-").tempdir_in(&arguments.scratch)?;
        let log = std::fs::File::create(data.path().join("log"))?;
        let mut child = Command::new(&arguments.server)
            .arg("server")
            .arg("--data-dir")
            .arg(data.path().join("data"))
            .args(["--secure-port", &arguments.secure_port.to_string()])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {}", arguments.server.display()))?;
        let deadline = Instant::now() + Duration::from_secs(START_SECONDS_MAX);
        loop {
            if let Some(status) = child.try_wait()? {
                let log = std::fs::read_to_string(data.path().join("log")).unwrap_or_default();
                bail!("the server ended with {status}:\n{log}");
            }
            match is_ready(&data.path().join("data/admin.kubeconfig")).await {
                Ok(target) => return Ok(Self { target, child, data }),
                Err(error) if Instant::now() > deadline => return Err(error.context("the server is not ready")),
                Err(_) => tokio::time::sleep(Duration::from_millis(POLL_MILLISECONDS)).await,
            }
        }
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// CPU time (user and system) of all its threads since its start.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(&self.proc("stat")?)
    }

    /// Resident memory.
    pub(crate) fn rss_bytes(&self) -> Result<u64> {
        rss_bytes(&self.proc("status")?)
    }

    /// Maximum resident memory so far.
    pub(crate) fn peak_rss_bytes(&self) -> Result<u64> {
        kibibytes(&self.proc("status")?, "VmHWM:")
    }

    fn proc(&self, file: &str) -> Result<String> {
        let pid = self.pid().context("the server has exited")?;
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).context("the server has exited")
    }

    /// Stops the server with SIGTERM and removes its data. Fails if the server does not exit successfully in time.
    pub(crate) async fn stop(mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            bail!("the server had already exited with {status}");
        }
        let pid =
            self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)).context("the server has exited")?;
        kill_process(pid, Signal::TERM)?;
        let status = match timeout(Duration::from_secs(STOP_SECONDS_MAX), self.child.wait()).await {
            Ok(status) => status?,
            Err(_elapsed) => {
                self.child.kill().await?;
                bail!("the server did not exit within {STOP_SECONDS_MAX} s after SIGTERM");
            }
        };
        ensure!(status.success(), "the server exited with {status} after SIGTERM");
        self.data.close().context("failed to remove the data directory")
    }
}

/// Checks that the server is ready, and creates the namespace. Waits for its default service account, which pods need.
async fn is_ready(kubeconfig: &std::path::Path) -> Result<Target> {
    let target = Target::read(kubeconfig)?;
    let mut drivers = JoinSet::new();
    let mut connection = Connection::open(&target, WINDOW_BYTES, &mut drivers).await?;
    connection.count(Method::GET, "/readyz", "*/*", Bytes::new()).await?;
    let namespace = format!(r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"name":"{NAMESPACE}"}}}}"#);
    let (status, body) = connection.fetch(Method::POST, "/api/v1/namespaces", namespace.into()).await?;
    if !status.is_success() && status != StatusCode::CONFLICT {
        bail!("namespace: {status}: {}", String::from_utf8_lossy(&body));
    }
    let account = format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default");
    connection.count(Method::GET, &account, "application/json", Bytes::new()).await?;
    Ok(target)
}

/// Parses the CPU times in `/proc/PID/stat`: fields 14 and 15. Fields are counted after the command, which may contain
/// spaces and parentheses.
pub(crate) fn cpu_seconds(stat: &str) -> Result<f64> {
    let (_, rest) = stat.rsplit_once(") ").context("/proc/PID/stat has no command")?;
    let ticks = |at: usize| rest.split(' ').nth(at).and_then(|field| field.parse::<f64>().ok());
    match (ticks(11), ticks(12)) {
        (Some(user), Some(system)) => Ok((user + system) / TICKS_PER_SECOND),
        _ => bail!("/proc/PID/stat has no times"),
    }
}

/// Parses the resident memory in `/proc/PID/status`.
pub(crate) fn rss_bytes(status: &str) -> Result<u64> {
    kibibytes(status, "VmRSS:")
}

/// Parses a line of `/proc/PID/status` in kibibytes and returns bytes.
pub(crate) fn kibibytes(status: &str, name: &str) -> Result<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let line = line.with_context(|| format!("/proc/PID/status has no {name}"))?;
    let kibibytes: u64 =
        line.trim().trim_end_matches(" kB").parse().with_context(|| format!("{name} is not a number of kB"))?;
    Ok(kibibytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_found_after_a_command_with_spaces_and_parentheses() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20 0 9 0 100";
        assert!((cpu_seconds(stat).unwrap() - 3.0).abs() < 1e-9);
    }

    #[test]
    fn resident_memory_is_read_in_bytes() {
        assert_eq!(rss_bytes("VmPeak:\t  10 kB\nVmRSS:\t    12 kB\nThreads:\t3\n").unwrap(), 12 * 1024);
        assert!(rss_bytes("VmPeak:\t 10 kB\n").is_err());
    }
}
