//! Starts, stops and kills the members of the store under test, and reads their CPU and memory use from `/proc`.

use crate::server::{cpu_seconds, kibibytes, rss_bytes};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::fmt;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::sleep;

/// Maximum time to elect a leader, or for a member to catch up after its start.
pub(crate) const READY_SECONDS_MAX: u64 = 120;
pub(crate) const POLL_MILLISECONDS: u64 = 20;
/// Maximum time to read the metrics of a member.
const METRICS_SECONDS_MAX: u64 = 2;
/// Maximum time for a member to end after SIGTERM.
const STOP_SECONDS_MAX: u64 = 15;
/// The largest quota that etcd recommends.
const QUOTA_BYTES: u64 = 8 << 30;

/// Flags of all generators that start a store.
#[derive(Args)]
pub(crate) struct Stores {
    /// Program of the store
    #[arg(long, default_value = "target/release/raftsman")]
    pub(crate) server: PathBuf,
    /// Program of etcd; without it there is no comparison
    #[arg(long, default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// First of the ports that are used, two for each member
    #[arg(long, default_value_t = 27379)]
    pub(crate) port: u16,
    /// Directory for the temporary data, on the disk whose fsync is to be measured
    #[arg(long, default_value = "/tmp")]
    scratch: PathBuf,
}

/// Kind and program of a store.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    /// This project's store: `raftsman store`.
    Raftsman(PathBuf),
    /// etcd, which has the same flags.
    Etcd(PathBuf),
}

pub(crate) struct Member {
    /// Host and port for clients.
    pub(crate) authority: String,
    pub(crate) name: String,
    pub(crate) peer_url: String,
    pub(crate) data: PathBuf,
    kind: Kind,
    initial_cluster: String,
    /// `new` or `existing`.
    initial_cluster_state: &'static str,
    /// It is killed when this is dropped.
    process: Option<Child>,
}

/// State of the leadership, as a member reports it.
struct Role {
    leads: bool,
    has_leader: bool,
}

impl Stores {
    /// The stores that are installed.
    pub(crate) fn kinds(&self) -> Vec<Kind> {
        let mut kinds = vec![Kind::Raftsman(self.server.clone())];
        match self.etcd.exists() {
            true => kinds.push(Kind::Etcd(self.etcd.clone())),
            false => println!("{} does not exist: measuring without comparison", self.etcd.display()),
        }
        kinds
    }

    /// See [`start_cluster`].
    pub(crate) async fn start(&self, kind: &Kind, count: u16) -> Result<(TempDir, Vec<Member>)> {
        start_cluster(kind, count, self.port, &self.scratch).await
    }
}

/// Starts a new cluster and waits for its leader. Data and logs are in the returned directory.
pub(crate) async fn start_cluster(
    kind: &Kind,
    count: u16,
    port: u16,
    scratch: &Path,
) -> Result<(TempDir, Vec<Member>)> {
    std::fs::create_dir_all(scratch)?;
    let folder = tempfile::Builder::new().prefix("raftsman-load-").tempdir_in(scratch)?;
    let peer_url = |index: u16| format!("http://127.0.0.1:{}", port + 2 * index + 1);
    let pairs: Vec<String> = (0..count).map(|index| format!("m{index}={}", peer_url(index))).collect();
    let member = |index: u16| Member {
        authority: format!("127.0.0.1:{}", port + 2 * index),
        name: format!("m{index}"),
        peer_url: peer_url(index),
        data: folder.path().join(format!("m{index}")),
        kind: kind.clone(),
        initial_cluster: pairs.join(","),
        initial_cluster_state: "new",
        process: None,
    };
    let mut members: Vec<Member> = (0..count).map(member).collect();
    members.iter_mut().try_for_each(Member::start)?;
    until_one_leads(&mut members).await?;
    Ok((folder, members))
}

/// Waits until one member leads and all of them know it, and returns its index.
pub(crate) async fn until_one_leads(members: &mut [Member]) -> Result<usize> {
    let deadline = Instant::now() + Duration::from_secs(READY_SECONDS_MAX);
    loop {
        let mut leaders = Vec::new();
        let mut followers = 0;
        for (index, member) in members.iter_mut().enumerate() {
            member.check_running()?;
            match member.role().await {
                Ok(role) if role.leads => leaders.push(index),
                Ok(role) if role.has_leader => followers += 1,
                Ok(_) | Err(_) => {}
            }
        }
        if let [leader] = leaders[..]
            && followers + 1 == members.len()
        {
            return Ok(leader);
        }
        ensure!(Instant::now() < deadline, "no leader within {READY_SECONDS_MAX} s");
        sleep(Duration::from_millis(POLL_MILLISECONDS)).await;
    }
}

impl Member {
    pub(crate) fn start(&mut self) -> Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(self.log())?;
        let (program, subcommand) = match &self.kind {
            Kind::Raftsman(program) => (program, Some("store")),
            Kind::Etcd(program) => (program, None),
        };
        let client_url = format!("http://{}", self.authority);
        let process = Command::new(program)
            .args(subcommand)
            .args(["--name", &self.name, "--data-dir"])
            .arg(&self.data)
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &self.peer_url, "--initial-advertise-peer-urls", &self.peer_url])
            .args(["--initial-cluster", &self.initial_cluster, "--initial-cluster-state", self.initial_cluster_state])
            .args(["--quota-backend-bytes", &QUOTA_BYTES.to_string()])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {}", self.kind))?;
        self.process = Some(process);
        Ok(())
    }

    /// Starts it as a member that was added to the running cluster.
    pub(crate) fn join(&mut self) -> Result<()> {
        self.initial_cluster_state = "existing";
        self.start()
    }

    /// Fails with its log if it has ended.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        if let Some(status) = self.process.as_mut().context("the member is not running")?.try_wait()? {
            bail!("{} ended with {status}:\n{}", self.kind, std::fs::read_to_string(self.log()).unwrap_or_default());
        }
        Ok(())
    }

    /// Stops it with SIGTERM and waits until it is gone.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        kill_process(self.pid()?, Signal::TERM)?;
        let mut process = self.process.take().context("the member is not running")?;
        let ended = tokio::time::timeout(Duration::from_secs(STOP_SECONDS_MAX), process.wait()).await;
        ended.with_context(|| format!("{} did not exit within {STOP_SECONDS_MAX} s after SIGTERM", self.kind))??;
        Ok(())
    }

    /// Kills it with SIGKILL and waits until it is gone.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        let mut process = self.process.take().context("the member is not running")?;
        process.kill().await.context("failed to kill the member")
    }

    /// CPU time (user and system) of all its threads since its start.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(&self.proc("stat")?)
    }

    pub(crate) fn rss_bytes(&self) -> Result<u64> {
        rss_bytes(&self.proc("status")?)
    }

    /// The most resident memory since its start.
    pub(crate) fn peak_rss_bytes(&self) -> Result<u64> {
        kibibytes(&self.proc("status")?, "VmHWM:")
    }

    /// Size of its database as it counts for the quota.
    pub(crate) async fn database_bytes(&self) -> Result<u64> {
        value(&self.metrics().await?, "etcd_mvcc_db_total_size_in_bytes")
    }

    fn proc(&self, file: &str) -> Result<String> {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.pid()?.as_raw_nonzero()))
            .context("the member has ended")
    }

    fn pid(&self) -> Result<Pid> {
        let pid = self.process.as_ref().and_then(Child::id);
        pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("the member is not running")
    }

    fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    async fn role(&self) -> Result<Role> {
        let metrics = self.metrics().await?;
        let is_set = |name| value(&metrics, name).map(|value| value > 0);
        Ok(Role { leads: is_set("etcd_server_is_leader")?, has_leader: is_set("etcd_server_has_leader")? })
    }

    /// The number of leaders that this member has followed since its start.
    pub(crate) async fn leader_changes(&self) -> Result<u64> {
        value(&self.metrics().await?, "etcd_server_leader_changes_seen_total")
    }

    async fn metrics(&self) -> Result<String> {
        let read = async {
            let mut connection = TcpStream::connect(&self.authority).await?;
            let request = format!("GET /metrics HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", self.authority);
            connection.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            connection.read_to_string(&mut response).await?;
            anyhow::Ok(response)
        };
        tokio::time::timeout(Duration::from_secs(METRICS_SECONDS_MAX), read).await?
    }
}

impl Drop for Member {
    /// Waits for the end of the process. A killed process keeps its ports until the kernel has released its memory.
    fn drop(&mut self) {
        if let Ok(pid) = self.pid()
            && kill_process(pid, Signal::KILL).is_ok()
        {
            // Tokio reaps the process.
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raftsman(_) => "raftsman",
            Self::Etcd(_) => "etcd",
        })
    }
}

/// Finds the value of a metric without labels.
fn value(metrics: &str, name: &str) -> Result<u64> {
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value: f64 = line.with_context(|| format!("there is no metric {name}"))?.trim().parse()?;
    Ok(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let metrics = "# HELP a b\r\na_b 2\r\na 1\r\n";
        assert_eq!(value(metrics, "a").unwrap(), 1);
        assert!(value(metrics, "b").is_err());
    }

    #[tokio::test]
    async fn the_process_of_a_dropped_member_is_gone() {
        let member = Member {
            authority: String::new(),
            name: String::new(),
            peer_url: String::new(),
            data: PathBuf::new(),
            kind: Kind::Etcd(PathBuf::new()),
            initial_cluster: String::new(),
            initial_cluster_state: "new",
            process: Some(Command::new("cat").stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap()),
        };
        let pid = member.pid().unwrap();
        drop(member);
        assert!(rustix::process::test_kill_process(pid).is_err());
    }
}
