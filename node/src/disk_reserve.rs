//! Reserves blocks and inodes, so that a node can start and evict pods after they have filled its disk.
//!
//! The reserve is a folder with one allocated file and many empty ones. It is released only at a start: earlier, the pod that fills
//! the disk would take it.

use crate::stats::machine::FileSystem;
use crate::tasks::blocking;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FOLDER: &str = "reserve";
/// Written last, so its length shows that the reserve is complete.
const BLOCKS_FILE: &str = "blocks";
/// Size of the reserve. It is well below the default eviction thresholds, so that its release does not end the disk pressure.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_INODES: u64 = 1024;
/// The reserve is created only while this multiple of its size is free. A store on the same disk needs up to 896 MiB to accept
/// writes (`store::DiskLimits::SERVER`).
const REFILL_FACTOR: u64 = 16;
const REFILL_PERIOD: Duration = Duration::from_secs(10);

/// Removes the reserve in the node's folder if less than its size is free. Call it before the first write of a start. Errors are
/// only logged, because the start may still succeed.
pub fn release_if_full(root: &Path) {
    if let Some(disk) = FileSystem::read(root) {
        release(&root.join(FOLDER), &disk);
    }
}

/// Creates the reserve whenever it is missing and there is enough space. Runs until the future is dropped.
pub(crate) async fn keep(root: PathBuf) {
    loop {
        let root = root.clone();
        let refilled =
            blocking(move || FileSystem::read(&root).map_or(Ok(()), |disk| refill(&root.join(FOLDER), &disk)));
        if let Err(error) = refilled.await {
            tracing::warn!(%error, "failed to create the node's disk reserve; retrying");
        }
        tokio::time::sleep(REFILL_PERIOD).await;
    }
}

fn release(folder: &Path, disk: &FileSystem) {
    if has_space(disk, 1) {
        return;
    }
    match fs::remove_dir_all(folder) {
        Ok(()) => tracing::warn!("the disk is full: released the node's disk reserve"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, "failed to release the node's disk reserve"),
    }
}

fn refill(folder: &Path, disk: &FileSystem) -> io::Result<()> {
    let blocks = folder.join(BLOCKS_FILE);
    if !has_space(disk, REFILL_FACTOR) || fs::metadata(&blocks).is_ok_and(|found| found.len() == RESERVE_BYTES) {
        return Ok(());
    }
    fs::create_dir_all(folder)?;
    for number in 0..RESERVE_INODES {
        File::create(folder.join(number.to_string()))?;
    }
    let file = File::create(blocks)?;
    match fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES) {
        // Only inodes are reserved on such a file system.
        Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(RESERVE_BYTES),
        allocated => allocated.map_err(io::Error::from),
    }
}

/// True if there is free space for this number of reserves.
fn has_space(disk: &FileSystem, reserves: u64) -> bool {
    // Btrfs has no limit of inodes, and reports 0.
    let has_inodes = disk.inodes.capacity == 0 || disk.inodes.available >= reserves * RESERVE_INODES;
    has_inodes && disk.bytes.available >= reserves * RESERVE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::machine::Level;

    const PLENTY: u64 = 1 << 40;

    fn disk(free_bytes: u64, free_inodes: u64) -> FileSystem {
        let mut disk = FileSystem::read(Path::new("/")).unwrap();
        disk.bytes = Level { available: free_bytes, capacity: PLENTY };
        disk.inodes = Level { available: free_inodes, capacity: PLENTY };
        disk
    }

    #[test]
    fn the_reserve_is_released_on_a_full_disk_and_created_again_when_there_is_space() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(FOLDER);
        for (bytes, inodes) in [(0, PLENTY), (PLENTY, 0)] {
            refill(&folder, &disk(PLENTY, PLENTY)).unwrap();
            release(&folder, &disk(PLENTY, PLENTY));
            assert_eq!(fs::metadata(folder.join(BLOCKS_FILE)).unwrap().len(), RESERVE_BYTES);
            assert_eq!(fs::read_dir(&folder).unwrap().count() as u64, RESERVE_INODES + 1);
            release(&folder, &disk(bytes, inodes));
            refill(&folder, &disk(bytes + RESERVE_BYTES, inodes + RESERVE_INODES)).unwrap();
            assert!(!folder.exists());
        }
    }

    #[test]
    fn the_reserve_does_not_take_the_space_that_the_store_needs() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(FOLDER);
        // The store raises NOSPACE below 512 MiB, and needs up to 896 MiB to end it.
        for free_mib in [512, 896] {
            refill(&folder, &disk(free_mib << 20, PLENTY)).unwrap();
            assert!(!folder.exists(), "{free_mib} MiB");
        }
    }

    #[test]
    fn a_file_system_without_a_limit_of_inodes_is_not_full() {
        let mut btrfs = disk(PLENTY, 0);
        btrfs.inodes.capacity = 0;
        assert!(has_space(&btrfs, REFILL_FACTOR));
    }
}
