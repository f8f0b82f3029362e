//! Unix sockets in a data directory. Only users who can enter the directory can connect to them.

use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;

/// The kernel takes paths of up to 107 bytes.
const PATH_BYTES_MAX: usize = 107;

/// Opens a socket with this mode. The caller has locked the data directory, so an existing socket is a leftover.
///
/// # Errors
/// The socket cannot be created.
pub(crate) fn bind(data_dir: &Path, name: &str, mode: u32) -> io::Result<UnixListener> {
    match fs::remove_file(data_dir.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (_directory, path) = address(data_dir, name)?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(data_dir.join(name), Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Rejects a client unless it is root or the user of this process. The modes of socket and directory ensure this already, unless they
/// were changed.
pub(crate) fn check_client(client: &tokio::net::UnixStream) -> anyhow::Result<()> {
    let (user, own) = (client.peer_cred()?.uid(), rustix::process::geteuid().as_raw());
    anyhow::ensure!(user == 0 || user == own, "the user {user} may not use this socket");
    Ok(())
}

/// Connects to the process that uses the data directory, if there is one.
///
/// # Errors
/// The socket exists and cannot be opened.
pub(crate) fn connect(data_dir: &Path, name: &str) -> io::Result<Option<UnixStream>> {
    match address(data_dir, name).and_then(|(_directory, path)| UnixStream::connect(path)) {
        Ok(stream) => Ok(Some(stream)),
        Err(error) if [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused].contains(&error.kind()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// True if a process listens on the socket, which does not notice the question: the kernel finds the listener and then rejects
/// the connection, because a listener is not a datagram socket (`EPROTOTYPE` in unix(7)).
pub(crate) fn is_open(data_dir: &Path, name: &str) -> bool {
    let connected = address(data_dir, name).and_then(|(_directory, path)| UnixDatagram::unbound()?.connect(path));
    connected.is_err_and(|error| error.raw_os_error() == Some(Errno::PROTOTYPE.raw_os_error()))
}

/// The path of a socket, and the directory that must stay open while it is used: a long path leads through it.
fn address(data_dir: &Path, name: &str) -> io::Result<(Option<File>, PathBuf)> {
    let path = data_dir.join(name);
    if path.as_os_str().len() <= PATH_BYTES_MAX {
        return Ok((None, path));
    }
    let directory = File::open(data_dir)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()));
    Ok((Some(directory), path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_with_a_long_path_can_be_used_and_a_missing_one_is_no_error() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path().join("a".repeat(PATH_BYTES_MAX));
        fs::create_dir(&data_dir).unwrap();
        assert!(connect(&data_dir, "x.sock").unwrap().is_none());
        let listener = bind(&data_dir, "x.sock", 0o600).unwrap();
        assert!(connect(&data_dir, "x.sock").unwrap().is_some());
        drop(listener);
        assert!(connect(&data_dir, "x.sock").unwrap().is_none());
        bind(&data_dir, "x.sock", 0o600).unwrap();
    }

    #[tokio::test]
    async fn checking_a_socket_opens_no_connection() {
        let folder = tempfile::tempdir().unwrap();
        assert!(!is_open(folder.path(), "x.sock"));
        let listener = bind(folder.path(), "x.sock", 0o600).unwrap();
        assert!(is_open(folder.path(), "x.sock"));
        let accepted = listener.into_std().unwrap().accept();
        assert_eq!(accepted.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert!(!is_open(folder.path(), "x.sock"));
    }
}
