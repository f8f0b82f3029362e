//! Runs the programs that configure the kernel: `nft`, `iptables`, `ipvsadm` and `ip`.

use std::io;
use std::os::unix::fs::FileExt;
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;

/// Time after which a program is killed.
const RUN_MAX: Duration = Duration::from_secs(120);
/// Longest part of a program's error message that is reported. `nft` repeats its input.
const MESSAGE_CHARACTERS_MAX: usize = 600;
/// Directories searched after `PATH`, which often lacks them in services.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin";

/// The kernel could not be configured.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to run `{command}`: {error}")]
    Run { command: String, error: io::Error },
    #[error("`{command}` failed: {message}")]
    Exit { command: String, message: String },
    #[error("failed to write {path}: {error}")]
    Write { path: String, error: io::Error },
    #[error("failed to compute the rules: {0}")]
    Compute(#[from] tokio::task::JoinError),
}

/// Runs a command, whose words are separated by spaces, without a shell. Returns its output.
pub(crate) async fn run(command: &str, input: &str) -> Result<String, Error> {
    let output = run_checked(command, input, |output| output.status.success()).await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Like [`run`], but any error message is a failure. The status of `ipvsadm --restore` is only that of its last command.
pub(crate) async fn run_strictly(command: &str, input: &str) -> Result<(), Error> {
    run_checked(command, input, |output| output.status.success() && output.stderr.is_empty()).await.map(drop)
}

async fn run_checked(command: &str, input: &str, is_success: fn(&Output) -> bool) -> Result<Output, Error> {
    let outcome = tokio::time::timeout(RUN_MAX, output(command, input)).await.unwrap_or_else(|late| Err(late.into()));
    let output = outcome.map_err(|error| Error::Run { command: command.to_owned(), error })?;
    if !is_success(&output) {
        let message = String::from_utf8_lossy(&output.stderr).trim().chars().take(MESSAGE_CHARACTERS_MAX).collect();
        return Err(Error::Exit { command: command.to_owned(), message });
    }
    Ok(output)
}

async fn output(command: &str, input: &str) -> io::Result<Output> {
    // A file instead of a pipe: if this process dies, the program must not take half of the input for all of it.
    let file = rustix::fs::memfd_create("input", rustix::fs::MemfdFlags::CLOEXEC).map(std::fs::File::from)?;
    file.write_all_at(input.as_bytes(), 0)?;
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned());
    let mut words = command.split(' ');
    let mut program = Command::new(words.next().unwrap_or_default());
    // These variables are meant only for this process.
    program.env_remove("NOTIFY_SOCKET").env_remove("RAFTSMAN_TOKEN");
    program.args(words).env("PATH", format!("{path}:{SYSTEM_PATH}")).stdin(file).kill_on_drop(true).output().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs itself again with the variable, which cannot be set safely in a running process.
    #[tokio::test]
    async fn programs_do_not_inherit_the_token() {
        if std::env::var_os("RAFTSMAN_TOKEN").is_some() {
            return assert!(!run("env", "").await.unwrap().contains("RAFTSMAN_TOKEN"));
        }
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.arg("programs_do_not_inherit_the_token").env("RAFTSMAN_TOKEN", "secret");
        let output = String::from_utf8(again.output().await.unwrap().stdout).unwrap();
        assert!(output.contains("1 passed"), "{output}");
    }
}
