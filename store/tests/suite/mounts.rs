//! File systems in memory, for tests that run in their own mount namespace.

use std::path::Path;
use std::process::Command;

/// Set in the namespace, to the path of a file that is created after the scenario.
const IN_NAMESPACE: &str = "STORE_TEST_IN_NAMESPACE";

/// Starts the calling test, whose full name is `test`, again in a new mount namespace, and runs `scenario` there.
pub(crate) fn in_namespace(test: &str, scenario: impl Future<Output = ()>) {
    if let Some(marker) = std::env::var_os(IN_NAMESPACE) {
        tokio::runtime::Runtime::new().unwrap().block_on(scenario);
        std::fs::write(marker, "").unwrap();
        return;
    }
    let namespace = ["--user", "--map-root-user", "--mount"];
    if !Command::new("unshare").args(namespace).arg("true").status().is_ok_and(|status| status.success()) {
        eprintln!("SKIPPED: no mount namespace can be created");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let marker = directory.path().join("finished");
    let status = Command::new("unshare")
        .args(namespace)
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(IN_NAMESPACE, &marker)
        .status()
        .unwrap();
    assert!(status.success());
    assert!(marker.exists(), "the scenario did not run: is the test named {test}?");
}

pub(crate) fn mount_tmpfs(directory: &Path, bytes: u64) {
    let options = format!("size={bytes},mode=700");
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(directory).status();
    assert!(mounted.unwrap().success());
}
