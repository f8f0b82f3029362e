//! Tests the script `deploy/conformance` with example logs of ginkgo, and with fake versions of Kubernetes' test programs.

use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;

/// The separator between the results in the output of ginkgo.
const RULE: &str = "\n------------------------------\n";

/// A fake ginkgo. It prints one passed test if the node is ready, the API server has an endpoint and the image is imported
/// and served.
const GINKGO: &str = r#"#!/bin/bash
set -e
for argument; do
    case $argument in
        --label-filter=*) labels=${argument#*=} ;;
        --focus=*) focus=${argument#*=} ;;
        --kubeconfig=*) export KUBECONFIG=${argument#*=} ;;
        --kubectl-path=*) kubectl=${argument#*=} ;;
    esac
done
[ "$("$kubectl" get nodes --no-headers | grep -cw Ready)" = 2 ]
"$kubectl" get endpoints kubernetes -o jsonpath='{.subsets[0].addresses[0].ip}' | grep -qx 192.0.2.1
ctr -a "$(dirname "$KUBECONFIG")/node/containerd/containerd.sock" -n k8s.io images ls -q | grep -qx raftsman.local/hello:1
busybox wget -qO- http://192.0.2.1:5000/v2/hello/manifests/1 | grep -q schemaVersion
printf '%s\n' 'Running Suite' ------------------------------ '• [0.301 seconds]' "$labels $focus [sig-apps, Conformance]" file:1
"#;

/// A temporary directory with the fake programs and the output of the script.
struct Folder(TempDir);

impl Folder {
    fn new() -> Result<Self> {
        Ok(Self(
            tempfile::Builder::new()
                .prefix("raftsman-conformance")
                .tempdir()
                .context("failed to create a temporary directory")?,
        ))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn program(&self, name: &str, text: &str) -> Result<()> {
        fs::write(self.path(name), text)?;
        Ok(fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o755))?)
    }

    /// Creates a fake `e2e.test` that lists tests with these names.
    fn suite(&self, tests: &[&str]) -> Result<()> {
        let tests: String = tests.iter().map(|test| format!("- testname: X\n  codename: '{test}'\n")).collect();
        let list = format!("cat <<'END'\n{tests}END\n");
        self.program("e2e.test", &format!("#!/bin/sh\nif [ $1 = --version ]; then echo v1.37.0; exit; fi\n{list}"))
    }

    fn conformance(&self) -> Command {
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance"));
        command.arg("--table").arg(self.path("table")).arg("--output").arg(self.path("output"));
        command.arg(self.path("e2e.test"));
        command
    }

    /// Runs `deploy/conformance --record-only` on a log with these results. Returns its exit status and the rows of the
    /// table.
    fn record(&self, results: &[&str], options: &[&str]) -> Result<(Option<i32>, Vec<String>)> {
        fs::create_dir_all(self.path("output"))?;
        fs::write(self.path("output/parallel.log"), format!("Running Suite{RULE}{}", results.join(RULE)))?;
        fs::write(self.path("output/serial.log"), "Running Suite")?;
        let output = self.conformance().arg("--record-only").args(options).output()?;
        let rows = self.rows().with_context(|| text(&output))?;
        Ok((output.status.code(), rows))
    }

    /// The rows of the table without dates and versions.
    fn rows(&self) -> Result<Vec<String>> {
        let table = fs::read_to_string(self.path("table"))?;
        let rows = table.lines().filter(|line| !line.starts_with('#')).map(|line| {
            let columns: Vec<&str> = line.splitn(4, ' ').collect();
            format!("{} {}", columns[0], columns.last().unwrap_or(&""))
        });
        Ok(rows.collect())
    }
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn a_test_that_fails_after_it_has_passed_is_recorded_as_broken() -> Result<()> {
    let folder = Folder::new()?;
    folder.suite(&["Deployment a", "Deployment b", "Deployment\n    c"])?;
    let passed = |test: &str| format!("• [0.3 seconds]\nDeployment {test} [sig-apps, Conformance]\nfile:1\n");
    let failed = "• [FAILED] [5.2 seconds]\nDeployment [It] b [sig-apps, Conformance]\nfile:1\n\n  Timeline >>\n  STEP: x\n  \
        << Timeline\n\n  [FAILED] pod \"web-6f9c8d7b5d-x2x9q\" is not ready after 5.2s\n  In [It] at: file:9\n";
    let reason = "Deployment b => pod \"web-*-*\" is not ready after *";
    let some = ["--focus", "a|b"];
    let rows = |rows: &[&str]| rows.iter().map(|row| (*row).to_owned()).collect::<Vec<_>>();

    let first = folder.record(&[&passed("a"), failed], &some)?;
    assert_eq!(first, (Some(0), rows(&["pass Deployment a", &format!("fail {reason}")])), "no test has passed before");
    let fixed = folder.record(&[&passed("b")], &some)?;
    assert_eq!(
        fixed,
        (Some(0), rows(&["pass Deployment a", "pass Deployment b"])),
        "tests that did not run keep their rows"
    );
    for _ in 0..2 {
        let broken = folder.record(&[failed], &some)?;
        assert_eq!(
            broken,
            (Some(1), rows(&["pass Deployment a", &format!("BROKEN {reason}")])),
            "the test stays broken"
        );
    }
    // If the test program crashes, the log has no results for the tests that were running.
    let crashed = folder.record(&[&passed("b"), &passed("c")], &[])?;
    let missing = "BROKEN Deployment a => the test did not end";
    assert_eq!(crashed, (Some(1), rows(&[missing, "pass Deployment b", "pass Deployment c"])), "all tests must end");
    folder.record(&[&passed("a")], &some)?;
    let table = fs::read_to_string(folder.path("table"))?;
    assert!(table.contains("\n#   failed: Deployment a => the test did not end\npass "), "a rerun hides it: {table}");
    folder.suite(&["Deployment b"])?;
    let fewer = folder.record(&[&passed("b")], &[])?;
    assert_eq!(fewer, (Some(0), rows(&["pass Deployment b"])), "the rows of tests that no longer exist are deleted");
    Ok(())
}

#[test]
fn results_of_tests_that_ran_one_by_one_are_recorded() -> Result<()> {
    let folder = Folder::new()?;
    folder.suite(&["Taints a", "Taints b"])?;
    let passed = "Taints a [sig-node, Serial]\nfile:1\n  STEP: x\n• [0.3 seconds]";
    let failed = "Taints b [sig-node, Serial]\nfile:1\n  STEP: x\n• [FAILED] [5.2 seconds]\nTaints [It] b [sig-node, Serial]\n\
        file:1\n\n  [FAILED] no pod was evicted\n  In [It] at: file:9";
    let rows = ["pass Taints a", "fail Taints b => no pod was evicted"].map(str::to_owned);
    assert_eq!(folder.record(&[passed, "S\nS", failed], &[])?, (Some(0), rows.to_vec()));
    Ok(())
}

#[test]
fn the_tests_run_against_a_cluster_that_is_removed_afterwards() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let folder = Folder::new()?;
    folder.program("ginkgo", GINKGO)?;
    let tests = ["Conformance && !Serial EmptyDir", "Conformance && Serial EmptyDir"];
    folder.suite(&tests)?;
    fs::create_dir(folder.path("images"))?;
    let image = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../hello-image")).output()?;
    fs::write(folder.path("images/hello.tar"), image.stdout)?;
    std::os::unix::fs::symlink(binary::kubectl("newest")?, folder.path("kubectl"))?;
    let namespace = format!("raftsman-conformance-{}", std::process::id());
    let output = folder
        .conformance()
        .args(["--focus", "EmptyDir"])
        .env("RAFTSMAN_BINARY", binary::raftsman()?)
        .env("RAFTSMAN_UP_NAMESPACE", &namespace)
        .env("PATH", format!("{}:{}", folder.0.path().display(), std::env::var("PATH")?))
        .output()?;
    ensure!(output.status.success(), "{}\n{}", text(&output), logs(&folder.path("output")));
    assert_eq!(folder.rows()?, tests.map(|test| format!("pass {test}")));
    ensure!(!folder.path("output/data").exists(), "the data of the cluster was not deleted");
    ensure!(!Path::new("/run/netns").join(namespace).exists(), "the network namespace was not deleted");
    Ok(())
}

fn logs(folder: &Path) -> String {
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap_or_default();
    format!("--- parallel\n{}\n--- serial\n{}", read("parallel.log"), read("serial.log"))
}
