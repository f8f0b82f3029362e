//! Reserves file descriptors that clients cannot use up. The store ends the process if it cannot open a log segment.
//!
//! The kernel always assigns the lowest free number. So the highest numbers stay available for files if no socket keeps one of
//! them, and nothing has to be counted.

use rustix::process::{Resource, getrlimit};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use tokio::net::{TcpListener, TcpStream};

/// Divisor of the limit of open files: a quarter is reserved.
const RESERVED_PART: usize = 4;
/// Largest reserve. RocksDB keeps up to 512 files open.
const RESERVED_MAX: usize = 1024;

/// The limit of open files of this process.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Accepts a connection. Cancel safe.
///
/// # Errors
/// As [`TcpListener::accept`]; or the connection was closed because only reserved descriptors are left.
pub async fn accept(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, client) = listener.accept().await?;
    check_not_reserved(&stream)?;
    Ok((stream, client))
}

/// Checks that a socket may be opened on behalf of a client.
///
/// # Errors
/// Only reserved descriptors are left.
pub fn check_available() -> io::Result<()> {
    let lowest_free = io::stderr().as_fd().try_clone_to_owned()?;
    check_not_reserved(&lowest_free)
}

fn check_not_reserved(descriptor: &impl AsRawFd) -> io::Result<()> {
    let limit = limit();
    let first_reserved = limit - RESERVED_MAX.min(limit / RESERVED_PART);
    if usize::try_from(descriptor.as_raw_fd()).is_ok_and(|number| number >= first_reserved) {
        return Err(io::Error::other(format!("the limit of {limit} open files is almost reached")));
    }
    Ok(())
}
