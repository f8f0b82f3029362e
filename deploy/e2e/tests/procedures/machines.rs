//! A shell for the commands of an operator, with separate network and mount namespaces.
//!
//! The machines `a`, `b` and `c` have the addresses 192.0.2.1 to 192.0.2.3, and DNS names such as `a.example`. So their servers
//! can use the default ports. The name of a machine is also the path of its data directory.

use anyhow::{Context, Result, ensure};
use e2e::{Process, binary};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Maximum time for one step. Long enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SETUP: &str = "
    ip link set lo up
    for host in 1 2 3; do ip address add 192.0.2.$host/32 dev lo; done
    printf '%s\\n' '127.0.0.1 localhost' '192.0.2.1 a.example' '192.0.2.2 b.example' '192.0.2.3 c.example' >hosts
    mount --bind hosts /etc/hosts
    touch prepared
    exec sleep infinity";

pub(crate) struct Machines {
    /// The servers that are expected to run, by name.
    servers: BTreeMap<String, Process>,
    /// Keeps the namespaces.
    holder: Process,
    folder: TempDir,
}

impl Machines {
    pub(crate) fn create() -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("raftsman-e2e").tempdir()?;
        let programs = folder.path().join("bin");
        fs::create_dir(&programs)?;
        symlink(binary::raftsman()?.canonicalize()?, programs.join("raftsman"))?;
        symlink(binary::kubectl("newest")?.canonicalize()?, programs.join("kubectl"))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-ec", SETUP]).current_dir(folder.path());
        let holder = Process::start(command, &folder.path().join("setup.log"))?;
        let mut machines = Self { servers: BTreeMap::new(), holder, folder };
        // Before this, a command could enter the namespaces of the real machine.
        machines.until(|machines| fs::metadata(machines.path("prepared")).context("no namespaces"))?;
        Ok(machines)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs lines of shell, and returns their output.
    pub(crate) fn run(&self, lines: &str) -> Result<String> {
        let output = self.shell(lines).output().context("failed to run nsenter")?;
        ensure!(output.status.success(), "{lines}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Repeats [`Self::run`] until it succeeds.
    pub(crate) fn retry(&mut self, lines: &str) -> Result<String> {
        self.until(|machines| machines.run(lines))
    }

    /// Starts the server of a machine with an empty log, `NAME.log`. The command can begin with environment variables.
    pub(crate) fn start(&mut self, name: &str, command: &str) -> Result<()> {
        ensure!(!self.servers.contains_key(name), "{name} is running");
        let log = self.path(&format!("{name}.log"));
        fs::write(&log, "")?;
        let process = Process::start(self.shell(&format!("exec env {command}")), &log)?;
        self.servers.insert(name.to_owned(), process);
        Ok(())
    }

    pub(crate) fn kill(&mut self, names: &[&str]) -> Result<()> {
        for name in names {
            self.servers.remove(*name).with_context(|| format!("{name} is not running"))?.kill()?;
        }
        Ok(())
    }

    /// Waits until one of these servers exits, and checks its error.
    pub(crate) fn until_one_fails(&mut self, names: &[&str], message: &str) -> Result<()> {
        // The others are killed at the return.
        let mut servers: Vec<Process> = names.iter().filter_map(|name| self.servers.remove(*name)).collect();
        let ended = self.until(|_| {
            let ended = servers.iter_mut().find_map(|server| server.check().err());
            ended.with_context(|| format!("none of {names:?} has exited"))
        })?;
        let log = ended.to_string();
        ensure!(log.lines().any(|line| line.starts_with("error: ") && line.contains(message)), "{log}");
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. Fails if a server ends, or after [`STEP_TIMEOUT`].
    pub(crate) fn until<T>(&mut self, mut attempt: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let error = match attempt(self) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            self.holder.check().context("failed to create the namespaces")?;
            for (name, server) in &mut self.servers {
                server.check().with_context(|| format!("server {name}, while waiting for: {error:#}"))?;
            }
            ensure!(Instant::now() < deadline, "timed out: {error:#}\n{}", self.logs());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn logs(&self) -> String {
        let logs = self.servers.iter().map(|(name, server)| format!("--- server {name}\n{}", server.log_tail()));
        logs.collect::<Vec<_>>().join("\n")
    }

    fn shell(&self, lines: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.holder.id())).args(["--mount", "--net", "--wd", "sh", "-ec", lines]);
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", self.path("bin").display())).env("KUBECACHEDIR", self.path("cache"));
        command.env_remove("RAFTSMAN_LOG").env_remove("HTTPS_PROXY").env_remove("https_proxy");
        command
    }
}
