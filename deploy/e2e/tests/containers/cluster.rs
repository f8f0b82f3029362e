//! Runs a server with a real node in a separate network namespace. Dropping it removes all containers, mounts and files.

use anyhow::{Context, Result, bail, ensure};
use e2e::{Process, binary};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Maximum time for each step. Debug builds on a busy machine are slow.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A command is repeated after this many times its duration, up to a limit. Otherwise the `kubectl` processes of all scenarios
/// take the CPU from the node that they wait for.
const POLL_FACTOR: u32 = 8;
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// With this setting, the free memory and disk space of the machine do not affect the node.
const NO_EVICTION: &str = "evictionHard: {}";
/// The image of all pods: a static busybox.
pub(crate) const IMAGE: &str = "raftsman.local/hello:1";

/// The manifest of a pod with one container `c`. `container` is YAML with further fields of the container, indented by 4
/// spaces after the first line, followed by further fields of the pod's spec, indented by 2 spaces.
pub(crate) fn pod(name: &str, restart_policy: &str, container: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  restartPolicy: {restart_policy}
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: {IMAGE}
    {container}
---
"#
    )
}

/// A running cluster with one real node.
pub(crate) struct Cluster {
    process: Option<Process>,
    /// The last start of the server, in the format of the times in a Lease.
    started_at: String,
    namespace: String,
    folder: TempDir,
}

impl Cluster {
    /// Creates the network namespace, starts the server, waits for the node and imports the image.
    pub(crate) fn start() -> Result<Self> {
        Self::start_with("real", NO_EVICTION)
    }

    /// As [`Self::start`], on a machine of this name and with these fields of the KubeletConfiguration.
    pub(crate) fn start_with(machine: &str, fields: &str) -> Result<Self> {
        let mut cluster = Self::machine(machine)?;
        cluster.configure_node(fields)?;
        cluster.run_server(&[])?;
        cluster.until_ready()?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../hello-image");
        let socket = cluster.socket();
        cluster.shell(&format!("{} | ctr -a {} -n k8s.io images import -", script.display(), socket.display()))?;
        Ok(cluster)
    }

    /// Creates a network namespace and a folder, and starts nothing.
    pub(crate) fn machine(name: &str) -> Result<Self> {
        ensure!(text("id", &["-u"])?.trim() == "0", "network namespaces and mounts need root");
        let folder = tempfile::Builder::new()
            .prefix("raftsman-containers")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let namespace = format!("raftsman-e2e-{name}-{}", std::process::id());
        let cluster = Self { process: None, started_at: String::new(), namespace, folder };
        text("ip", &["netns", "add", &cluster.namespace])?;
        text("nsenter", &[&cluster.enter(), "ip", "link", "set", "lo", "up"])?;
        fs::create_dir(cluster.path("bin"))?;
        fs::create_dir(cluster.path("shared"))?;
        std::os::unix::fs::symlink(binary::kubectl("newest")?, cluster.path("bin/kubectl"))?;
        cluster.configure_node(NO_EVICTION)?;
        Ok(cluster)
    }

    /// Starts a server or an agent. The arguments are separated by spaces.
    pub(crate) fn run(&mut self, arguments: &str) -> Result<()> {
        self.run_without_kubelet_config(&format!(
            "{arguments} --kubelet-config {}",
            self.path("kubelet.yaml").display()
        ))
    }

    pub(crate) fn run_without_kubelet_config(&mut self, arguments: &str) -> Result<()> {
        let mut command = Command::new("nsenter");
        command.arg(self.enter()).arg(binary::raftsman()?).args(arguments.split_whitespace());
        command.arg("--data-dir").arg(self.path("data"));
        self.process = Some(Process::start(command, &self.path("server.log"))?);
        Ok(())
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Sets the fields of the KubeletConfiguration for the next start of the server.
    fn configure_node(&self, fields: &str) -> Result<()> {
        let text = format!("apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n{fields}");
        Ok(fs::write(self.path("kubelet.yaml"), text)?)
    }

    /// The beginning of a `find` command for the node's cgroups, in either version of the hierarchy.
    pub(crate) fn find_cgroups(&self) -> Result<String> {
        let top = fs::read_to_string(self.path("data/node/cgroup"))?;
        ensure!(top.starts_with("kubepods-"), "unexpected cgroup {top:?}");
        Ok(format!("find /sys/fs/cgroup/{top} /sys/fs/cgroup/*/{top} 2>/dev/null"))
    }

    /// Starts the server with the same data and further arguments.
    pub(crate) fn run_server(&mut self, further: &[&str]) -> Result<()> {
        self.run_server_through(&[], further)
    }

    /// As [`Self::run_server`]. `wrapper` is a command that executes its remaining arguments.
    pub(crate) fn run_server_through(&mut self, wrapper: &[&str], further: &[&str]) -> Result<()> {
        let mut command = Command::new("nsenter");
        command
            .arg(self.enter())
            .args(wrapper)
            .arg(binary::raftsman()?)
            .arg("server")
            .arg("--data-dir")
            .arg(self.path("data"));
        command.arg("--kubelet-config").arg(self.path("kubelet.yaml"));
        command.args(["--node-name", "real"]).args(further);
        self.started_at = text("date", &["-u", "+%FT%T.%6NZ"])?.trim().to_owned();
        self.process = Some(Process::start(command, &self.path("server.log"))?);
        Ok(())
    }

    /// Sends SIGTERM to the server and waits for its end.
    pub(crate) fn end_server(&mut self) -> Result<()> {
        let mut process = self.process.take().context("the server is not running")?;
        let status = process.terminate()?;
        ensure!(status.success(), "the server ended with {status}");
        Ok(())
    }

    /// Sends SIGKILL to the server.
    pub(crate) fn kill_server(&mut self) -> Result<()> {
        self.process.take().context("the server is not running")?.kill()
    }

    /// Waits until the running server has reported its node as Ready. At first the API has the status of the previous process.
    pub(crate) fn until_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let state = "kubectl -n kube-node-lease get lease/real node/real -o jsonpath='{.items[0].spec.renewTime} \
            {range .items[1].status.conditions[?(@.type==\"Ready\")]}{.lastHeartbeatTime} {.status}{end}'";
        loop {
            // The time of the condition has only whole seconds. The Lease is first renewed together with the first status.
            if let [renewed, reported, "True"] =
                self.shell(state).unwrap_or_default().split(' ').collect::<Vec<_>>()[..]
                && [renewed, reported].iter().all(|time| *time > self.started_at.as_str())
            {
                return Ok(());
            }
            self.process.as_mut().context("the server is not running")?.check()?;
            ensure!(Instant::now() < deadline, "the node is not Ready\n{}", self.diagnostics());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs a shell command in the network namespace, with `kubectl` in the path. Returns its standard output.
    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        self.shell_with(line, "")
    }

    /// Applies a manifest.
    pub(crate) fn apply(&self, manifest: &str) -> Result<()> {
        self.shell_with("kubectl apply -f -", manifest).map(drop)
    }

    /// Repeats a command until it prints exactly this.
    pub(crate) fn until(&self, line: &str, wanted: &str) -> Result<()> {
        self.until_some(line, |out| (out == wanted).then_some(())).with_context(|| format!("expected {wanted:?}"))
    }

    /// Repeats a command until its output contains this.
    pub(crate) fn until_holds(&self, line: &str, wanted: &str) -> Result<()> {
        self.until_some(line, |out| out.contains(wanted).then_some(())).with_context(|| format!("expected {wanted:?}"))
    }

    /// Repeats a command until `find` returns a value for its output.
    pub(crate) fn until_some<T>(&self, line: &str, find: impl Fn(&str) -> Option<T>) -> Result<T> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let began = Instant::now();
            let got = self.shell(line);
            if let Some(found) = got.as_ref().ok().and_then(|out| find(out)) {
                return Ok(found);
            }
            if Instant::now() > deadline {
                bail!("timed out; the last result of `{line}` is {got:?}");
            }
            std::thread::sleep((began.elapsed() * POLL_FACTOR).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
        }
    }

    /// A path in the temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A folder that pods can mount as `hostPath`.
    pub(crate) fn shared(&self, name: &str) -> Result<PathBuf> {
        let path = self.path("shared").join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// The socket of the node's containerd.
    pub(crate) fn socket(&self) -> PathBuf {
        self.path("data/node/containerd/containerd.sock")
    }

    /// Pods, events and the end of the server's log, for error messages.
    pub(crate) fn diagnostics(&self) -> String {
        let pods = self.shell("kubectl get pods -A -o wide; kubectl get events --sort-by=.lastTimestamp | tail -n 60");
        let log = self.process.as_ref().map(Process::log_tail).unwrap_or_default();
        format!("--- pods and events\n{}\n--- server\n{log}", pods.unwrap_or_default())
    }

    fn enter(&self) -> String {
        format!("--net=/run/netns/{}", self.namespace)
    }

    fn shell_with(&self, line: &str, input: &str) -> Result<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut child = Command::new("nsenter")
            .args([&self.enter(), "sh", "-c", line])
            .env("PATH", format!("{}:{path}", self.path("bin").display()))
            .env("KUBECONFIG", self.path("data/admin.kubeconfig"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        child.stdin.take().context("no input")?.write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!("`{line}`: {}{out}{}", output.status, String::from_utf8_lossy(&output.stderr));
        }
        Ok(out)
    }

    /// Kills the containers, which keep running when the server ends. They are recognized by their root file system in the
    /// temporary directory.
    fn kill_containers(&self) {
        let own = self.folder.path().display().to_string();
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        for process in processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
            let read = |name: &str| lossy(&format!("/proc/{process}/{name}"));
            let mounts = read("mountinfo");
            let is_inside =
                mounts.lines().any(|line| line.split(' ').nth(4) == Some("/") && line.contains(own.as_str()));
            let line = read("cmdline");
            if is_inside || (line.contains("containerd") && line.contains(own.as_str())) {
                // Fails if the process has ended in the meantime.
                let _ = Command::new("kill").args(["-KILL", &process.to_string()]).stderr(Stdio::null()).status();
            }
        }
    }

    /// Also removes containerd's state folder, which is outside of the temporary directory.
    fn unmount(&self) {
        let state = self.path("data/node/containerd/state").canonicalize().ok();
        let is_own = |point: &Path| {
            point.starts_with(self.folder.path()) || state.as_ref().is_some_and(|state| point.starts_with(state))
        };
        let mounts = lossy("/proc/self/mountinfo");
        let points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
        let mut own: Vec<&str> = points.filter(|point| is_own(Path::new(point))).collect();
        own.sort_unstable_by_key(|point| std::cmp::Reverse(point.len()));
        for point in own {
            let _ = Command::new("umount").args(["-l", point]).stderr(Stdio::null()).status();
        }
        if let Some(state) = &state {
            let _ = fs::remove_dir_all(state);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.terminate();
        }
        // A containerd shim can start another process while it is being killed; the second call finds it.
        self.kill_containers();
        self.kill_containers();
        self.unmount();
        let _ = self.find_cgroups().and_then(|find| self.shell(&format!("{find} -type d -delete")));
        let _ = Command::new("ip").args(["netns", "delete", &self.namespace]).status();
    }
}

/// Reads a file of `/proc`. It can contain names of mounts and processes that are not UTF-8.
fn lossy(path: &str) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Runs a program and returns its standard output.
fn text(program: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).output().with_context(|| format!("failed to run {program}"))?;
    ensure!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
