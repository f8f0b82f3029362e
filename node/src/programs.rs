//! Runs programs of the machine, such as `mount` and `busctl`.

use std::ffi::OsStr;
use std::io;
use std::time::Duration;
use tokio::process::Command;

/// A program that takes longer is killed.
const RUN_MAX: Duration = Duration::from_secs(60);

/// Returns the standard output of a program. If it fails, the error contains its standard error.
pub(crate) async fn run(program: &str, arguments: &[impl AsRef<OsStr>]) -> io::Result<String> {
    let failed = |cause: &str| io::Error::other(format!("{program} failed: {cause}"));
    let output = Command::new(program).args(arguments).kill_on_drop(true).output();
    let output = tokio::time::timeout(RUN_MAX, output).await.map_err(|_| failed("timed out"))?;
    let output = output.map_err(|error| failed(&error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
