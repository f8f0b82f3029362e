//! The environment of containerd, credential plugins and the other programs that the agent runs.

use std::ffi::OsStr;
use std::process::Command;

/// A command without the variables that are meant only for this process.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    // With NOTIFY_SOCKET, a program would report its status to systemd as if it were that of this service.
    command.env_remove("NOTIFY_SOCKET").env_remove("RAFTSMAN_TOKEN");
    command
}
