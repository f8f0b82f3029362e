//! Runs several `raftsman server` processes as one cluster with a replicated store and a common CA.

use crate::members::Groups;
use crate::server::{client_of, free_port, until};
use crate::{Process, binary};
use anyhow::{Context, Result, ensure};
use kube::Client;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Maximum time until a server that cannot join the cluster ends.
const END_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The servers, by index.
#[derive(Debug)]
pub struct Servers {
    servers: Vec<One>,
    folder: TempDir,
    initial_cluster: String,
    groups: Groups,
}

#[derive(Debug)]
struct One {
    name: String,
    secure_port: u16,
    peer_url: String,
    /// Further flags.
    flags: Vec<String>,
    /// The token with which it joins.
    token: Option<String>,
    hollow_nodes: usize,
    /// `None` while it is down.
    process: Option<Process>,
}

/// The token and the flags in the output of `raftsman member add`.
///
/// # Errors
/// It has no command for a new server.
pub fn join_command(printed: &str) -> Result<(&str, &str)> {
    let command = printed.lines().find_map(|line| line.trim().strip_prefix("RAFTSMAN_TOKEN="));
    command.and_then(|rest| rest.split_once(" raftsman server ")).with_context(|| format!("no command in {printed:?}"))
}

impl Servers {
    /// Creates keys and data directories, but starts no server. The items of `hollow_nodes` are the numbers of simulated
    /// nodes of each server.
    ///
    /// # Errors
    /// The keys cannot be created.
    pub fn prepare(hollow_nodes: &[usize]) -> Result<Self> {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::Builder::new()
            .prefix("raftsman-e2e")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let mut servers = Vec::new();
        for (index, hollow_nodes) in hollow_nodes.iter().copied().enumerate() {
            let (name, peer_url) = (format!("s{index}"), format!("https://127.0.0.1:{}", free_port()?));
            let (secure_port, flags) = (free_port()?, vec!["--join-port".to_owned(), free_port()?.to_string()]);
            servers.push(One { name, secure_port, peer_url, flags, token: None, hollow_nodes, process: None });
        }
        let keys = folder.path().join("keys");
        let mut pki = Command::new(binary::raftsman()?);
        pki.arg("pki").arg("--dir").arg(&keys);
        for server in &servers {
            pki.arg("--server").arg(format!("{}=127.0.0.1", server.name));
        }
        let output = pki.output().context("failed to run raftsman pki")?;
        ensure!(output.status.success(), "raftsman pki: {}", String::from_utf8_lossy(&output.stderr));
        for server in &servers {
            copy_files(&keys, &server.data(folder.path()).join("pki"))?;
        }
        let pairs: Vec<String> = servers.iter().map(|server| format!("{}={}", server.name, server.peer_url)).collect();
        Ok(Self { servers, folder, initial_cluster: pairs.join(","), groups: Groups::Inherited })
    }

    /// One server without settings for others, which can join later.
    ///
    /// # Errors
    /// There is no free port.
    pub fn single() -> Result<Self> {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::Builder::new()
            .prefix("raftsman-e2e")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let mut servers =
            Self { servers: Vec::new(), folder, initial_cluster: String::new(), groups: Groups::Inherited };
        servers.push("", None)?;
        Ok(servers)
    }

    /// Sets the groups of the processes that are started later.
    #[must_use]
    pub fn in_groups(self, groups: Groups) -> Self {
        Self { groups, ..self }
    }

    /// Adds flags to the further starts of a server.
    pub fn add_flags(&mut self, index: usize, flags: &[&str]) {
        self.servers[index].flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    fn push(&mut self, join: &str, token: Option<String>) -> Result<usize> {
        let index = self.servers.len();
        let ports = format!("--peer-port {} --join-port {} {join}", free_port()?, free_port()?);
        let flags = ports.split_whitespace().map(str::to_owned).collect();
        let (name, secure_port) = (format!("s{index}"), free_port()?);
        self.servers.push(One {
            name,
            secure_port,
            peer_url: String::new(),
            flags,
            token,
            hollow_nodes: 0,
            process: None,
        });
        Ok(index)
    }

    /// Lets a new server join at a running one, with the command that `raftsman member add` prints. Returns its index.
    ///
    /// # Errors
    /// The running server creates no token, or the process cannot be started.
    pub fn join(&mut self, contact: usize) -> Result<usize> {
        self.join_with(contact, &["member", "add"])
    }

    /// Like [`join`](Self::join), with another command that prints how to join.
    ///
    /// # Errors
    /// The command fails, or the process cannot be started.
    pub fn join_with(&mut self, contact: usize, arguments: &[&str]) -> Result<usize> {
        let printed = self.run(contact, arguments)?;
        let (token, flags) = join_command(&printed)?;
        let index = self.push(flags, Some(token.to_owned()))?;
        self.start(index)?;
        Ok(index)
    }

    /// Runs a command for the data directory of a server, and returns its output.
    ///
    /// # Errors
    /// The command fails. The error contains its message.
    pub fn run(&self, index: usize, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(binary::raftsman()?);
        let output = command.args(arguments).arg("--data-dir").arg(self.data_dir(index)).output()?;
        ensure!(output.status.success(), "raftsman {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts a server that is down, with its old data.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&mut self, index: usize) -> Result<()> {
        let server = &mut self.servers[index];
        let mut command = Command::new(binary::raftsman()?);
        command.args(["server", "--no-node", "--name", &server.name, "--data-dir"]);
        command.arg(server.data(self.folder.path()));
        command.args(["--secure-port", &server.secure_port.to_string()]);
        if !server.peer_url.is_empty() {
            command.args(["--listen-peer-urls", &server.peer_url, "--initial-cluster", &self.initial_cluster]);
        }
        command.args(&server.flags).envs(server.token.iter().map(|token| ("RAFTSMAN_TOKEN", token)));
        command.args(["--hollow-nodes", &server.hollow_nodes.to_string()]);
        self.groups.apply(&mut command, index)?;
        let log = self.folder.path().join(format!("{}.log", server.name));
        server.process = Some(Process::start(command, &log)?);
        Ok(())
    }

    /// Kills a server with SIGKILL.
    ///
    /// # Errors
    /// The process cannot be killed.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        // Dropping the process would kill it too, but would ignore errors.
        self.servers[index].process.take().map_or(Ok(()), |mut process| process.kill())
    }

    /// Deletes the store of a server that is down, but not its keys, as if its disk had been replaced. The kubeconfig is deleted,
    /// too, so that only the other servers can detect the loss.
    ///
    /// # Errors
    /// The files cannot be deleted.
    pub fn wipe_store(&self, index: usize) -> Result<()> {
        std::fs::remove_file(self.kubeconfig(index)).context("failed to delete the kubeconfig")?;
        let store = self.servers[index].data(self.folder.path()).join("store");
        std::fs::remove_dir_all(&store).with_context(|| format!("failed to delete {store:?}"))
    }

    /// Replaces the data directories of all servers, which must be down, by a backup.
    ///
    /// # Errors
    /// A directory cannot be deleted, or the restore fails.
    pub fn restore(&self, backup: &str) -> Result<()> {
        let mut restore_id: Option<String> = None;
        for (index, server) in self.servers.iter().enumerate() {
            std::fs::remove_dir_all(self.data_dir(index))?;
            let mut arguments =
                vec!["restore", backup, "--name", &server.name, "--initial-cluster", &self.initial_cluster];
            arguments.extend(restore_id.iter().flat_map(|id| ["--restore-id", id]));
            let printed = self.run(index, &arguments)?;
            let id = printed.split_whitespace().skip_while(|word| *word != "--restore-id").nth(1);
            restore_id = restore_id.or(id.map(str::to_owned));
        }
        Ok(())
    }

    /// The process of a server; `None` while it is down.
    pub fn process_mut(&mut self, index: usize) -> &mut Option<Process> {
        &mut self.servers[index].process
    }

    /// The ports of the peer URLs of prepared servers, by index.
    pub fn peer_ports(&self) -> Vec<u16> {
        self.servers.iter().filter_map(|server| server.peer_url.rsplit(':').next()?.parse().ok()).collect()
    }

    /// Keeps data directories and logs after the test, for debugging. Returns their folder.
    pub fn keep_files(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }

    /// Waits until a server ends without a signal, and returns the end of its log.
    ///
    /// # Errors
    /// It does not end in time.
    pub async fn until_ended(&mut self, index: usize) -> Result<String> {
        let process = self.servers[index].process.as_mut().context("the server is down")?;
        let deadline = Instant::now() + END_TIMEOUT;
        loop {
            // The error has the exit status and the end of the log.
            if let Err(end) = process.check() {
                return Ok(end.to_string());
            }
            ensure!(Instant::now() < deadline, "server {index} did not end within {END_TIMEOUT:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `/readyz` of a server succeeds.
    ///
    /// # Errors
    /// It does not become ready in time, or the process ends.
    pub async fn until_ready(&mut self, index: usize) -> Result<()> {
        let kubeconfig = self.kubeconfig(index);
        let process = self.servers[index].process.as_mut().context("the server is down")?;
        until(process, async || {
            let request = http::Request::get("/readyz").body(Vec::new())?;
            client_of(&kubeconfig).await?.request_text(request).await.context("/readyz").map(drop)
        })
        .await
    }

    /// A client of one server, with the administrator's certificate.
    ///
    /// # Errors
    /// The server has not written its kubeconfig yet.
    pub async fn client(&self, index: usize) -> Result<Client> {
        client_of(&self.kubeconfig(index)).await
    }

    /// The data directory of a server.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.servers[index].data(self.folder.path())
    }

    /// The index of the server with this name.
    ///
    /// # Errors
    /// There is no such server.
    pub fn index_of(&self, name: &str) -> Result<usize> {
        self.servers.iter().position(|server| server.name == name).with_context(|| format!("no server {name:?}"))
    }

    /// The kubeconfig of the administrator, for one server.
    pub fn kubeconfig(&self, index: usize) -> PathBuf {
        self.data_dir(index).join("admin.kubeconfig")
    }
}

impl One {
    fn data(&self, folder: &Path) -> PathBuf {
        folder.join(&self.name)
    }
}

/// Copies the files of a directory and their modes.
fn copy_files(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        std::fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
