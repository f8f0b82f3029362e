//! Delays and detects a shutdown through the programs of systemd (org.freedesktop.login1(5)).

use crate::programs;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const SERVICE: &str = "org.freedesktop.login1";

/// An inhibitor lock. A child process holds it until its input is closed, so it also ends if the agent crashes.
pub(super) struct Lock {
    holder: Child,
    _input: Option<ChildStdin>,
}

impl Lock {
    pub(super) fn take() -> io::Result<Self> {
        let arguments = ["--what=shutdown", "--mode=delay", "--who=raftsman", "--why=Stopping pods", "cat"];
        let mut holder =
            Command::from(programs::command("systemd-inhibit")?).args(arguments).stdin(Stdio::piped()).spawn()?;
        Ok(Self { _input: holder.stdin.take(), holder })
    }

    pub(super) async fn lost(&mut self) -> io::Error {
        match self.holder.wait().await {
            Ok(status) => io::Error::other(format!("systemd-inhibit ended with {status}")),
            Err(error) => error,
        }
    }
}

/// The signals `PrepareForShutdown`.
pub(super) struct Signals {
    lines: Lines<BufReader<ChildStdout>>,
    _monitor: Child,
}

impl Signals {
    pub(super) fn start() -> io::Result<Self> {
        let filter = format!("--match=type='signal',sender='{SERVICE}',member='PrepareForShutdown'");
        let mut command = Command::from(programs::command("busctl")?);
        command.args(["monitor", "--json=short", &filter]).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut monitor = command.kill_on_drop(true).spawn()?;
        let output = monitor.stdout.take().expect("the output is a pipe");
        Ok(Self { lines: BufReader::new(output).lines(), _monitor: monitor })
    }

    pub(super) async fn until_shutdown_is(&mut self, wanted: bool) -> io::Result<()> {
        while (property("PreparingForShutdown").await? == "true") != wanted {
            self.lines.next_line().await?.ok_or_else(|| io::Error::other("busctl monitor has ended"))?;
        }
        Ok(())
    }
}

/// The longest time for which a lock delays a shutdown.
pub(super) async fn delay_max() -> io::Result<Duration> {
    property("InhibitDelayMaxUSec").await?.parse().map(Duration::from_micros).map_err(io::Error::other)
}

async fn property(name: &str) -> io::Result<String> {
    let arguments = ["get-property", SERVICE, "/org/freedesktop/login1", "org.freedesktop.login1.Manager", name];
    // The output is the type and the value.
    Ok(programs::run("busctl", &arguments).await?.split_whitespace().nth(1).unwrap_or_default().to_owned())
}
