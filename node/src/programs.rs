//! Runs programs of the machine, such as `mount` and `busctl`.

use node_cri::supervise::find_program;
use std::ffi::OsStr;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A program that takes longer is killed.
const RUN_MAX: Duration = Duration::from_secs(60);
/// Characters of a program's messages in an error.
const MESSAGE_CHARACTERS_MAX: usize = 500;

/// Returns the standard output of a program. If it fails, the error contains its standard error.
pub async fn run(program: &str, arguments: &[impl AsRef<OsStr>]) -> io::Result<String> {
    run_with_input(program, arguments, "").await
}

/// Runs a program with this input and returns its output.
///
/// # Errors
/// The program is not installed (`NotFound`), fails or takes too long.
pub async fn run_with_input(program: &str, arguments: &[impl AsRef<OsStr>], input: &str) -> io::Result<String> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{program} is not installed"));
    let mut command = Command::new(find_program(program).ok_or_else(missing)?);
    // `busctl` would report its exit status to systemd as if it were that of this service.
    command.env_remove("NOTIFY_SOCKET");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    // If the program stops reading, its exit status and messages contain the reason.
    let written = async move { stdin.write_all(input.as_bytes()).await };
    let output = tokio::time::timeout(RUN_MAX, async { tokio::join!(written, child.wait_with_output()).1 }).await;
    let output = output.map_err(|_| io::Error::other(format!("{program} failed: timed out")))??;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program} failed: {:.MESSAGE_CHARACTERS_MAX$}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
