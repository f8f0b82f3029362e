//! Runs programs of the machine, such as `mount` and `busctl`.

use crate::files::by_descriptor;
use node_cri::supervise::find_program;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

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
    let mut command = Command::from(command(program)?);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let (mut child, group) = ProcessGroup::spawn(&mut command)?;
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    // If the program stops reading, its exit status and messages contain the reason.
    let written = async move { stdin.write_all(input.as_bytes()).await };
    let output = tokio::time::timeout(RUN_MAX, async { tokio::join!(written, child.wait_with_output()).1 }).await;
    let output = output.map_err(|_| io::Error::other(format!("{program} failed: timed out")))??;
    group.release();
    standard_output(program, &output)
}

/// As [`run`], but blocks and has no time limit. For programs that must not be interrupted, such as `mkfs`.
///
/// The program continues if this process ends. It gets `locked` as its standard input, and so holds that file's lock until it exits.
pub(crate) fn run_blocking(program: &str, arguments: &[&str], locked: &File) -> io::Result<String> {
    // A write to a pipe would kill the program after the end of this process.
    let [stdout, stderr] = ["stdout", "stderr"].map(|name| memfd_create(name, MemfdFlags::CLOEXEC));
    let (stdout, stderr) = (stdout?, stderr?);
    let mut command = command(program)?;
    command.args(arguments).stdin(locked.try_clone()?).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    // An interrupt in the terminal does not reach another group.
    let status = command.process_group(0).status()?;
    let (stdout, stderr) = (fs::read(by_descriptor(&stdout))?, fs::read(by_descriptor(&stderr))?);
    standard_output(program, &Output { status, stdout, stderr })
}

/// A command for a program of the machine, without the variables that are meant only for this process.
pub fn command(program: &str) -> io::Result<std::process::Command> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{program} is not installed"));
    find_program(program).map(node_cri::child::command).ok_or_else(missing)
}

fn standard_output(program: &str, output: &Output) -> io::Result<String> {
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program} failed: {:.MESSAGE_CHARACTERS_MAX$}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Kills a program and the processes that it has started when it is dropped. For example, `mount.nfs` outlives a killed `mount`.
pub(crate) struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// Starts a program in a new group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        let group = Self(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
        Ok((child, group))
    }

    /// Prevents the kill after the program has ended, since its ID can then belong to another process.
    pub(crate) fn release(mut self) {
        self.0.take();
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            // Fails if all of them have ended.
            let _ = kill_process_group(id, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, mkfifoat};
    use tokio::io::AsyncReadExt;
    use tokio::net::unix::pipe;

    #[test]
    fn a_program_that_must_not_be_interrupted_has_the_lock_and_no_pipes() {
        let locked = tempfile::NamedTempFile::new().unwrap();
        let script = "test /dev/stdin -ef \"$0\" && test -f /dev/stdout && test -f /dev/stderr && echo done";
        let output = run_blocking("sh", &["-c", script, locked.path().to_str().unwrap()], locked.as_file());
        assert_eq!(output.unwrap(), "done\n");
    }

    #[tokio::test]
    async fn the_helpers_of_an_abandoned_program_end_with_it() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("fifo");
        mkfifoat(CWD, &fifo, Mode::from_raw_mode(0o600)).unwrap();
        let mut reader = pipe::OpenOptions::new().open_receiver(&fifo).unwrap();
        // The helper keeps the FIFO open until it ends.
        let arguments = ["-c", "(echo; exec sleep 120) > \"$0\" & wait", fifo.to_str().unwrap()];
        tokio::select! {
            outcome = run("sh", &arguments) => panic!("the program has ended: {outcome:?}"),
            first = reader.read_u8() => assert_eq!(first.unwrap(), b'\n'),
        }
        let mut rest = Vec::new();
        tokio::time::timeout(RUN_MAX, reader.read_to_end(&mut rest)).await.expect("the helper ends").unwrap();
    }

    #[test]
    fn programs_do_not_inherit_the_join_token() {
        assert!(command("sh").unwrap().get_envs().any(|(name, value)| name == "RAFTSMAN_TOKEN" && value.is_none()));
    }
}
