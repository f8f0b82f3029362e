//! The disk operations that the log needs, as traits.
//!
//! [`RealDisk`] uses the operating system. [`MemoryDisk`] is for tests: a simulated power cut loses or tears data that
//! was not synced. There is no plain write: [`File::write_durable`] returns when the bytes would survive a power cut.

mod memory;
mod real;

use std::io;
use std::path::Path;
use std::sync::Arc;

pub use memory::{Fault, MemoryDisk};
pub use real::RealDisk;

/// A directory tree that can hold a log.
pub trait Disk: Send + Sync + 'static {
    /// Creates `dir` and its parents, durably.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on the file `path`, held until the guard drops.
    /// Returns [`io::ErrorKind::WouldBlock`] if another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// Lists the names of the files directly below `dir`, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and durable writing. Reads return only contents that are on disk.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Creates a file of `bytes` zeroes whose blocks are allocated and whose contents are on disk.
    /// Its name is durable only after [`Disk::sync_dir`]. An existing file is replaced.
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>>;

    /// Renames a file; durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file; durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes creations, renames and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns random bits for the id of a new log.
    fn entropy(&self) -> u64;
}

/// An open segment file.
pub trait File: Send + Sync + 'static {
    fn bytes(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`. Returns [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes whole blocks at a block boundary and returns when they are on disk.
    /// `blocks` starts at an address that is a multiple of [`crate::format::BLOCK_BYTES`].
    fn write_durable(&self, blocks: &[u8], offset: u64) -> io::Result<()>;
}
