//! Starts and stops the API server under test on an empty data directory, and reads its CPU and memory use from
//! `/proc`. The server is Raftsman, or kube-apiserver with etcd.

use crate::connection::Connection;
use crate::kubeconfig::Target;
use crate::kv::member::{Kind, Member, start_cluster};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::{Method, StatusCode};
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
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
/// The administrator's kubeconfig, in the temporary directory.
const KUBECONFIG: &str = "data/admin.kubeconfig";
const WINDOW_BYTES: u32 = 1024 * 1024;
/// Flags of kube-apiserver, with the files in `DATA_DIR/pki` of a Raftsman server.
/// No tokens are used, so any key pair serves for them.
const KUBE_APISERVER_FLAGS: [&str; 11] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--endpoint-reconciler-type=none",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--authorization-mode=Node,RBAC",
    "--client-ca-file=ca.crt",
    "--tls-cert-file=default.apiserver.crt",
    "--tls-private-key-file=default.apiserver.key",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-account-key-file=default.apiserver.crt",
    "--service-account-signing-key-file=default.apiserver.key",
];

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

impl ServerArguments {
    /// The flags for another program that runs at the same time. Each `number` has its own port, after those of kube-apiserver.
    pub(crate) fn for_other(&self, program: &Path, number: u16) -> Self {
        Self { server: program.to_owned(), secure_port: self.secure_port + 4 + number, scratch: self.scratch.clone() }
    }

    fn data_directory(&self) -> Result<TempDir> {
        std::fs::create_dir_all(&self.scratch)?;
        Ok(tempfile::Builder::new().prefix("raftsman-load-").tempdir_in(&self.scratch)?)
    }
}

/// A running server. It is killed if this is dropped without [`Self::stop`].
pub(crate) struct Server {
    /// Address and TLS settings.
    pub(crate) target: Target,
    child: Child,
    command: Command,
    data: TempDir,
    /// The store of kube-apiserver. Its CPU time and resident memory count as the server's.
    etcd: Option<(Member, TempDir)>,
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
        let data = arguments.data_directory()?;
        let mut command = Command::new(&arguments.server);
        command.arg("server").arg("--data-dir").arg(data.path().join("data"));
        command.args(["--secure-port", &arguments.secure_port.to_string()]).args(flags);
        let kubeconfig = data.path().join(KUBECONFIG);
        Self::run(command, data, || Target::read(&kubeconfig)).await
    }

    /// Starts kube-apiserver and etcd on the three ports after that of this server. kube-apiserver uses the certificates of
    /// this server, RBAC, and its defaults otherwise.
    pub(crate) async fn start_kube_apiserver(
        &self,
        arguments: &ServerArguments,
        program: &Path,
        etcd: &Path,
    ) -> Result<Self> {
        let port = arguments.secure_port + 1;
        let (folder, mut members) =
            start_cluster(&Kind::Etcd(etcd.to_owned()), 1, port + 1, &arguments.scratch).await?;
        let etcd = members.pop().context("etcd has no member")?;
        let mut command = Command::new(std::path::absolute(program)?);
        command.current_dir(self.data.path().join("data/pki")).args(KUBE_APISERVER_FLAGS);
        command.args([format!("--secure-port={port}"), format!("--etcd-servers=http://{}", etcd.authority)]);
        let mut target = self.target.clone();
        target.authority = format!("127.0.0.1:{port}");
        let server = Self::run(command, arguments.data_directory()?, || Ok(target.clone())).await?;
        Ok(Self { etcd: Some((etcd, folder)), ..server })
    }

    /// Runs a command and waits until its server is ready.
    async fn run(mut command: Command, data: TempDir, target: impl Fn() -> Result<Target>) -> Result<Self> {
        let log = std::fs::File::create(data.path().join("log"))?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {}", command.as_std().get_program().display()))?;
        let deadline = Instant::now() + Duration::from_secs(START_SECONDS_MAX);
        loop {
            if let Some(status) = child.try_wait()? {
                let log = std::fs::read_to_string(data.path().join("log")).unwrap_or_default();
                bail!("the server ended with {status}:\n{log}");
            }
            match async { prepare(target()?).await }.await {
                Ok(target) => return Ok(Self { target, child, command, data, etcd: None }),
                Err(error) if Instant::now() > deadline => return Err(error.context("the server is not ready")),
                Err(_) => tokio::time::sleep(Duration::from_millis(POLL_MILLISECONDS)).await,
            }
        }
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.data.path().join(KUBECONFIG)
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// CPU time (user and system) of all its threads since its start.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        Ok(cpu_seconds(&self.proc("stat")?)? + self.etcd.as_ref().map_or(Ok(0.0), |(etcd, _)| etcd.cpu_seconds())?)
    }

    /// Like [`Self::cpu_seconds`], of the threads with this name.
    pub(crate) fn thread_cpu_seconds(&self, name: &str) -> Result<f64> {
        let pid = self.pid().context("the server has exited")?;
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).context("the server has exited")?;
        // Threads for blocking work can end at any time.
        let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        let named: Vec<String> = stats.filter(|stat| stat.contains(&format!(" ({name}) "))).collect();
        ensure!(!named.is_empty(), "the server has no thread with the name {name}");
        named.iter().map(|stat| cpu_seconds(stat)).sum()
    }

    /// Resident memory.
    pub(crate) fn rss_bytes(&self) -> Result<u64> {
        Ok(rss_bytes(&self.proc("status")?)? + self.etcd.as_ref().map_or(Ok(0), |(etcd, _)| etcd.rss_bytes())?)
    }

    /// Maximum resident memory so far.
    pub(crate) fn peak_rss_bytes(&self) -> Result<u64> {
        kibibytes(&self.proc("status")?, "VmHWM:")
    }

    fn proc(&self, file: &str) -> Result<String> {
        let pid = self.pid().context("the server has exited")?;
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).context("the server has exited")
    }

    /// Ends the server with a signal, and starts it again on the same data. Returns the time of the start, without waiting until
    /// the server is ready.
    pub(crate) async fn restart(&mut self, signal: Signal) -> Result<Instant> {
        self.signal(signal)?;
        timeout(Duration::from_secs(STOP_SECONDS_MAX), self.child.wait())
            .await
            .context("the server did not exit")??;
        let started = Instant::now();
        self.child = self.command.spawn().context("failed to start the server again")?;
        Ok(started)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid =
            self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)).context("the server has exited")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Stops the server with SIGTERM and removes its data. Fails if the server does not exit successfully in time.
    pub(crate) async fn stop(mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            bail!("the server had already exited with {status}");
        }
        self.signal(Signal::TERM)?;
        let status = match timeout(Duration::from_secs(STOP_SECONDS_MAX), self.child.wait()).await {
            Ok(status) => status?,
            Err(_elapsed) => {
                self.child.kill().await?;
                bail!("the server did not exit within {STOP_SECONDS_MAX} s after SIGTERM");
            }
        };
        ensure!(status.success(), "the server exited with {status} after SIGTERM");
        if let Some((mut etcd, _folder)) = self.etcd {
            etcd.stop().await?;
        }
        self.data.close().context("failed to remove the data directory")
    }
}

/// Checks that the server is ready. Creates the namespace and its default service account, which pods need.
async fn prepare(target: Target) -> Result<Target> {
    let mut drivers = JoinSet::new();
    let mut connection = Connection::open(&target, WINDOW_BYTES, &mut drivers).await?;
    connection.count(Method::GET, "/readyz", "*/*", Bytes::new()).await?;
    let accounts = format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts");
    for (path, name) in [("/api/v1/namespaces", NAMESPACE), (accounts.as_str(), "default")] {
        let object = format!(r#"{{"metadata":{{"name":"{name}"}}}}"#);
        let (status, body) = connection.fetch(Method::POST, path, object.into()).await?;
        if !status.is_success() && status != StatusCode::CONFLICT {
            bail!("{path}: {status}: {}", String::from_utf8_lossy(&body));
        }
    }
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
