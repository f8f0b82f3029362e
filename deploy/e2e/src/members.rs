//! Runs a cluster of `raftsman store` members, which serve etcd's API on the loopback address.

use crate::server::free_port;
use crate::{Process, binary};
use anyhow::{Context, Result, bail, ensure};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use store_client::{RemoteOptions, RemoteStore, Store};
use store_types::etcdserverpb as pb;
use tempfile::TempDir;

/// Maximum time to elect a leader, or to catch up with it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The members, by index.
#[derive(Debug)]
pub struct Members {
    members: Vec<Member>,
    folder: TempDir,
    initial_cluster: String,
    groups: Groups,
    release: Release,
}

/// A build of `raftsman`, and flags for its members.
#[derive(Clone, Debug)]
pub struct Release {
    pub program: PathBuf,
    pub flags: Vec<String>,
}

impl Release {
    /// The build under test.
    ///
    /// # Errors
    /// There is none.
    pub fn current() -> Result<Self> {
        Ok(Self { program: binary::raftsman()?, flags: Vec::new() })
    }
}

/// The groups that the processes run in. A packet filter can match the group of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Groups {
    /// All members run in the group of the test.
    Inherited,
    /// Member `index` runs in group `first + index`. Needs root.
    OneEach { first: u32 },
}

impl Groups {
    /// Sets the group for the process of member `index`.
    pub(crate) fn apply(self, command: &mut Command, index: usize) -> Result<()> {
        if let Self::OneEach { first } = self {
            command.gid(first + u32::try_from(index).context("too many members")?);
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Member {
    name: String,
    client_url: String,
    peer_url: String,
    /// True if it was added to the running cluster.
    is_added: bool,
    /// `None` while it is down.
    process: Option<Process>,
}

impl Members {
    /// Starts `count` members with empty directories and waits for a leader.
    ///
    /// # Errors
    /// A member does not start, or none becomes the leader in time.
    pub async fn start(count: usize) -> Result<Self> {
        Self::start_in(count, Groups::Inherited).await
    }

    /// Like [`start`](Self::start), with another release.
    ///
    /// # Errors
    /// There is no leader in time.
    pub async fn start_release(count: usize, release: &Release) -> Result<Self> {
        let mut members = Self::prepare(count, Groups::Inherited)?;
        members.release = release.clone();
        members.start_all().await?;
        Ok(members)
    }

    /// Kills a member, and starts it with its old data and another release.
    ///
    /// # Errors
    /// The process cannot be killed or started.
    pub fn replace_release(&mut self, index: usize, release: &Release) -> Result<()> {
        self.kill(index)?;
        self.release = release.clone();
        self.restart(index)
    }

    /// Waits until a member ends by itself, and returns the end of its log.
    ///
    /// # Errors
    /// It does not end in time.
    pub async fn until_ended(&mut self, index: usize) -> Result<String> {
        let process = self.members[index].process.as_mut().context("the member is down")?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while process.check().is_ok() {
            ensure!(Instant::now() < deadline, "member {index} did not end within {LEADER_TIMEOUT:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(process.log_tail())
    }

    /// Like [`start`](Self::start), with the processes in the given groups.
    ///
    /// # Errors
    /// There is no leader in time, or the groups need root.
    pub async fn start_in(count: usize, groups: Groups) -> Result<Self> {
        let mut members = Self::prepare(count, groups)?;
        members.start_all().await?;
        Ok(members)
    }

    /// Like [`start`](Self::start), with the data and the output of member 0 in the directory `disk`.
    ///
    /// # Errors
    /// `disk` is not writable, or there is no leader in time.
    pub async fn start_with_disk(count: usize, disk: &Path) -> Result<Self> {
        let mut members = Self::prepare(count, Groups::Inherited)?;
        std::fs::create_dir(disk.join("data"))?;
        symlink(disk.join("data"), members.data_dir(0))?;
        symlink(disk.join("log"), members.data_dir(0).with_extension("log"))?;
        members.start_all().await?;
        Ok(members)
    }

    /// Restores a backup to a new data directory and starts it as a cluster of one member.
    ///
    /// # Errors
    /// The backup cannot be restored, or the member does not become the leader in time.
    pub async fn restore(backup: &Path) -> Result<Self> {
        let mut members = Self::prepare(1, Groups::Inherited)?;
        let mut restore = Command::new(binary::raftsman()?);
        restore.arg("restore").arg(backup).arg("--data-dir").arg(members.data_dir(0));
        restore.args(["--name", &members.members[0].name, "--initial-cluster", &members.initial_cluster]);
        let output = restore.output().context("failed to run raftsman")?;
        if !output.status.success() {
            bail!("restore failed: {}", String::from_utf8_lossy(&output.stderr));
        }
        members.start_all().await?;
        Ok(members)
    }

    fn prepare(count: usize, groups: Groups) -> Result<Self> {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::Builder::new()
            .prefix("raftsman-e2e")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
        let members = (0..count).map(|index| Member::new(index, url()?, url()?, false)).collect::<Result<Vec<_>>>()?;
        let pairs: Vec<String> = members.iter().map(|member| format!("{}={}", member.name, member.peer_url)).collect();
        Ok(Self { members, folder, initial_cluster: pairs.join(","), groups, release: Release::current()? })
    }

    /// Adds a member with `raftsman member add` at a running one, and starts it. Returns its index.
    ///
    /// # Errors
    /// The cluster rejects it, or the process cannot be started.
    pub fn add(&mut self, contact: usize) -> Result<usize> {
        let index = self.members.len();
        let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
        let member = Member::new(index, url()?, url()?, true)?;
        self.change(contact, &["add", &member.name, "--peer-urls", &member.peer_url])?;
        self.initial_cluster += &format!(",{}={}", member.name, member.peer_url);
        self.members.push(member);
        self.restart(index)?;
        Ok(index)
    }

    /// Runs `raftsman member` at a running member, and returns its output.
    ///
    /// # Errors
    /// The command fails. The error contains its message.
    pub fn change(&self, contact: usize, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(binary::raftsman()?);
        command.arg("member").args(arguments).args(["-o", "json", "--data-dir"]).arg(self.data_dir(contact));
        let output = command.output().context("failed to run raftsman")?;
        if !output.status.success() {
            bail!("raftsman member {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn start_all(&mut self) -> Result<()> {
        for index in 0..self.members.len() {
            self.restart(index)?;
        }
        self.leader().await?;
        Ok(())
    }

    /// Starts a member that is down, with its old data. Has no effect on a running one.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        if self.members[index].process.is_some() {
            return Ok(());
        }
        let mut command = command(&self.release, &self.members[index], self.folder.path(), &self.initial_cluster);
        self.groups.apply(&mut command, index)?;
        let member = &mut self.members[index];
        member.process = Some(Process::start(command, &self.folder.path().join(format!("{}.log", member.name)))?);
        Ok(())
    }

    /// Pauses a member with SIGSTOP. It keeps its connections but does not respond.
    pub fn pause(&self, index: usize) -> Result<()> {
        self.members[index].process.as_ref().map_or(Ok(()), |process| process.signal("STOP"))
    }

    /// Continues a paused member with SIGCONT.
    pub fn resume(&self, index: usize) -> Result<()> {
        self.members[index].process.as_ref().map_or(Ok(()), |process| process.signal("CONT"))
    }

    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.folder.path().join(&self.members[index].name)
    }

    /// Keeps data directories and logs after the test, for debugging. Returns their folder.
    pub fn keep_files(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }

    /// The ports of the members' peer URLs, by index.
    pub fn peer_ports(&self) -> Vec<u16> {
        self.members.iter().filter_map(|member| member.peer_url.rsplit(':').next()?.parse().ok()).collect()
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Errors
    /// The process cannot be killed.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        // Dropping the process would kill it too, but would ignore errors.
        self.members[index].process.take().map_or(Ok(()), |mut process| process.kill())
    }

    /// The process of a member; `None` while it is down.
    pub fn process_mut(&mut self, index: usize) -> &mut Option<Process> {
        &mut self.members[index].process
    }

    /// Checks that all members that were started are running. The error contains the end of the log.
    pub fn check(&mut self) -> Result<()> {
        self.members.iter_mut().filter_map(|member| member.process.as_mut()).try_for_each(Process::check)
    }

    /// Waits until a member reports itself as the leader.
    ///
    /// # Errors
    /// No member does in time, or one has ended.
    pub async fn leader(&mut self) -> Result<usize> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            self.check()?;
            for index in (0..self.members.len()).filter(|index| self.members[*index].process.is_some()) {
                if let Ok(status) = self.status(index).await
                    && status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(index);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("no leader within {LEADER_TIMEOUT:?}")
    }

    /// Waits until the member has applied all entries that the leader had applied at the time of the call.
    ///
    /// # Errors
    /// It does not catch up in time.
    pub async fn until_caught_up(&mut self, index: usize) -> Result<()> {
        let leader = self.leader().await?;
        let wanted = self.status(leader).await?.raft_applied_index;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(status) = self.status(index).await
                && status.leader != 0
                && status.raft_applied_index >= wanted
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("member {index} did not catch up with index {wanted} within {LEADER_TIMEOUT:?}")
    }

    pub fn client_urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_url.clone()).collect()
    }

    /// A client of all members.
    ///
    /// # Errors
    /// The client cannot be created.
    pub fn client(&self) -> Result<RemoteStore> {
        let endpoints = self.client_urls();
        Ok(RemoteStore::new(&RemoteOptions { endpoints, tls: None })?)
    }

    /// A client of one member.
    ///
    /// # Errors
    /// The client cannot be created.
    pub fn client_of(&self, index: usize) -> Result<RemoteStore> {
        let endpoints = vec![self.members[index].client_url.clone()];
        Ok(RemoteStore::new(&RemoteOptions { endpoints, tls: None })?)
    }

    async fn status(&self, index: usize) -> Result<pb::StatusResponse> {
        let client = self.client_of(index)?;
        let status = tokio::time::timeout(STATUS_TIMEOUT, client.status(pb::StatusRequest::default())).await;
        Ok(status.context("the status request timed out")??)
    }
}

impl Member {
    fn new(index: usize, client_url: String, peer_url: String, is_added: bool) -> Result<Self> {
        Ok(Self { name: format!("m{index}"), client_url, peer_url, is_added, process: None })
    }
}

fn command(release: &Release, member: &Member, folder: &Path, initial_cluster: &str) -> Command {
    let mut command = Command::new(&release.program);
    command.args(["store", "--name", &member.name, "--data-dir"]).arg(folder.join(&member.name));
    command.args(["--listen-client-urls", &member.client_url, "--advertise-client-urls", &member.client_url]);
    command.args(["--listen-peer-urls", &member.peer_url, "--initial-advertise-peer-urls", &member.peer_url]);
    command.args(["--initial-cluster", initial_cluster]);
    command.args(["--initial-cluster-state", if member.is_added { "existing" } else { "new" }]);
    command.args(&release.flags);
    command
}
