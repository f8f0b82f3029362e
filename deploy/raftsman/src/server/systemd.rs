//! systemd's protocol for services of the type `notify`: `systemctl start` waits until the server is ready. See sd_notify(3).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

/// Reports to systemd that the server is ready. Does nothing if systemd did not start it.
pub(crate) fn report_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = notify(Path::new(&socket), b"READY=1") {
        tracing::warn!(%error, "failed to report to systemd that the server is ready");
    }
}

/// Sends a message to a socket. A name that begins with `@` has no file.
fn notify(socket: &Path, message: &[u8]) -> io::Result<()> {
    let address = match socket.as_os_str().as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_reach_sockets_with_and_without_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let name = format!("raftsman-test-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name).unwrap();
        for (address, socket) in [
            (SocketAddr::from_pathname(&path).unwrap(), path.display().to_string()),
            (abstract_address, format!("@{name}")),
        ] {
            let receiver = UnixDatagram::bind_addr(&address).unwrap();
            notify(Path::new(&socket), b"READY=1").unwrap();
            let mut message = [0; 16];
            let bytes = receiver.recv(&mut message).unwrap();
            assert_eq!(&message[..bytes], b"READY=1");
        }
    }
}
