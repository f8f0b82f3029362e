//! Runs `deploy/up` and `deploy/down` in a separate network namespace.
//!
//! This needs root and the packages that `deploy/test` installs. `RAFTSMAN_E2E_NO_CONTAINERS=1` skips the tests.

use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A data directory and a network namespace for the scripts. Dropping it stops the server and deletes them.
struct Machine {
    folder: TempDir,
    namespace: String,
}

impl Machine {
    fn new() -> Result<Self> {
        let folder = tempfile::Builder::new()
            .prefix("raftsman-up")
            .tempdir()
            .context("failed to create a temporary directory")?;
        std::os::unix::fs::symlink(binary::kubectl("newest")?, folder.path().join("kubectl"))?;
        Ok(Self { folder, namespace: format!("raftsman-up-{}", std::process::id()) })
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Runs `deploy/up` or `deploy/down` and returns its output.
    fn deploy(&self, script: &str, arguments: &[&str]) -> Result<String> {
        self.deploy_build(&binary::raftsman()?, script, arguments)
    }

    /// Does the same with another `raftsman` binary.
    fn deploy_build(&self, binary: &Path, script: &str, arguments: &[&str]) -> Result<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(script))
            .args(arguments)
            .arg("--data-dir")
            .arg(self.data())
            .env("RAFTSMAN_BINARY", binary)
            .env("RAFTSMAN_UP_NAMESPACE", &self.namespace)
            .env("PATH", format!("{}:{path}", self.folder.path().display()))
            .output()?;
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "{script}: {}\n{text}\n--- server\n{}", output.status, self.log_tail());
        Ok(text)
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.data().join("server.log")).unwrap_or_default();
        log[log.floor_char_boundary(log.len().saturating_sub(4000))..].to_owned()
    }

    /// Remaining mounts in the data directory, and processes that have it in their command line or their root in it.
    fn left(&self) -> Vec<String> {
        let own = self.data().display().to_string();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mut left: Vec<String> = mounts
            .lines()
            .filter(|line| line.contains(&format!(" {own}/")))
            .map(|line| format!("mount {line}"))
            .collect();
        for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let read = |name: &str| fs::read(process.path().join(name)).unwrap_or_default();
            let (line, mounts) = (read("cmdline"), read("mountinfo"));
            let (line, mounts) = (String::from_utf8_lossy(&line), String::from_utf8_lossy(&mounts));
            let is_inside =
                mounts.lines().any(|line| line.split(' ').nth(4) == Some("/") && line.contains(own.as_str()));
            if is_inside || line.contains(own.as_str()) {
                left.push(format!("process {} {}", process.path().display(), line.replace('\0', " ")));
            }
        }
        left
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Cleans up after a failed test. After a successful one this has no effect.
        let _ = self.deploy("down", &["--wipe"]);
    }
}

#[test]
fn down_stops_everything_and_up_works_again_afterwards() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let machine = Machine::new()?;
    let page = "<h1>Hello from Raftsman</h1>";
    let up = machine.deploy("up", &["--sandbox"])?;
    ensure!(up.contains(page), "{up}");
    let again = machine.deploy("up", &["--sandbox"])?;
    ensure!(again.contains("==> already running (pid ") && again.contains(page), "{again}");
    let newer = machine.folder.path().join("raftsman");
    fs::copy(binary::raftsman()?, &newer)?;
    let replaced = machine.deploy_build(&newer, "up", &["--sandbox"])?;
    let pod = |text: &str| text.lines().find(|line| line.contains(page)).map(str::to_owned);
    ensure!(replaced.contains("an older build is running") && pod(&replaced) == pod(&up), "{replaced}");
    // Keeps the network namespace alive after `down` has deleted its name.
    let namespace = fs::File::open(Path::new("/run/netns").join(&machine.namespace))?;
    let network = || -> Result<String> {
        let list = ["--net=/proc/self/fd/0", "sh", "-c", "nft list tables; ip link"];
        Ok(String::from_utf8(Command::new("nsenter").args(list).stdin(namespace.try_clone()?).output()?.stdout)?)
    };
    ensure!(network()?.contains("raftsman-services"), "before down: {}", network()?);
    let down = machine.deploy("down", &[])?;
    ensure!(!network()?.contains("raftsman-"), "{down}\n{}\n--- server\n{}", network()?, machine.log_tail());
    ensure!(down.contains("stopped 2 pods"), "{down}");
    ensure!(machine.left().is_empty(), "{:#?}", machine.left());
    ensure!(!Path::new("/run/netns").join(&machine.namespace).exists(), "the network namespace was not deleted");
    machine.deploy("down", &[])?;
    let back = machine.deploy("up", &["--sandbox"])?;
    ensure!(back.contains(page), "{back}");
    let mut kubectl = Command::new("nsenter");
    kubectl.arg(format!("--net=/run/netns/{}", machine.namespace)).arg(binary::kubectl("newest")?);
    kubectl.args(["set", "image", "deployment/hello", "web=of-user"]);
    ensure!(kubectl.env("KUBECONFIG", machine.data().join("admin.kubeconfig")).output()?.status.success(), "kubectl");
    let of_user = machine.deploy("up", &["--sandbox"])?;
    ensure!(of_user.contains("it is left unchanged"), "{of_user}");
    machine.deploy("down", &["--wipe"])?;
    ensure!(machine.left().is_empty() && !machine.data().exists(), "{:#?}", machine.left());
    Ok(())
}

/// Runs `up` and `down` with a broken `nft`. The script needs a separate mount namespace; `$1` is the folder `deploy`.
const WITHOUT_NFTABLES: &str = r#"set -e
mount --bind /bin/false "$(command -v nft)"
trap '"$1/down" --wipe' EXIT
"$1/up" --sandbox
"#;

#[test]
fn up_runs_the_demo_on_a_machine_without_a_firewall() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let machine = Machine::new()?;
    let path = std::env::var("PATH").unwrap_or_default();
    let output = Command::new("unshare")
        .args(["--mount", "bash", "-c", WITHOUT_NFTABLES, "bash"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .env("RAFTSMAN_BINARY", binary::raftsman()?)
        .env("RAFTSMAN_DATA_DIR", machine.data())
        .env("RAFTSMAN_UP_NAMESPACE", format!("{}-nft", machine.namespace))
        .env("PATH", format!("{}:{path}", machine.folder.path().display()))
        .output()?;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() && text.contains("<h1>Hello from Raftsman</h1>"), "{text}");
    ensure!(text.contains("==> NetworkPolicies will have no effect"), "{text}");
    Ok(())
}

/// Runs `up` and `down` as an unprivileged user with the right to use sudo. The script needs root and a separate mount
/// namespace; `$1` is a folder with a copy of `deploy`.
const WITH_SUDO: &str = r#"set -e
home=$1/home
mkdir "$1/sudoers" "$home"
chmod 755 "$1" && chown nobody "$home"
echo 'nobody ALL=(ALL) NOPASSWD: ALL' >"$1/sudoers/nobody"
mount --bind "$1/sudoers" /etc/sudoers.d
cd /
as_user() { setpriv --reuid=nobody --regid=nogroup --clear-groups env HOME="$home" "$@"; }
as_user "$1/deploy/up" --sandbox
as_user cat "$home/.local/share/raftsman/admin.kubeconfig" | grep server:
as_user "$1/deploy/down" --wipe
find "$home" -mindepth 1 -user root | sed 's/^/left: /'
"#;

#[test]
fn a_user_with_sudo_can_run_containers_and_owns_the_kubeconfig() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let machine = Machine::new()?;
    let folder = machine.folder.path();
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    fs::create_dir(folder.join("deploy"))?;
    for name in ["up", "down", "lib.sh"] {
        fs::copy(deploy.join(name), folder.join("deploy").join(name))?;
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let output = Command::new("unshare")
        .args(["--mount", "bash", "-c", WITH_SUDO, "bash"])
        .arg(folder)
        .env("RAFTSMAN_BINARY", binary::raftsman()?)
        .env("RAFTSMAN_UP_NAMESPACE", format!("{}-sudo", machine.namespace))
        .env("PATH", format!("{}:{path}", folder.display()))
        .output()?;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() && text.contains("<h1>Hello from Raftsman</h1>"), "{text}");
    ensure!(text.contains("server: https://127.0.0.1:6443") && text.contains("stopped 2 pods"), "{text}");
    ensure!(!text.contains("left: "), "files of root are left: {text}");
    Ok(())
}
