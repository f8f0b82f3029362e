//! Formats and mounts the block device of a `local` volume with `volumeMode: Filesystem`.
//!
//! No program is killed: that does not end a wait for a disk, and could leave half a file system. Instead only one thread at a time
//! works on a disk. If it hangs, other pods get an error.

use super::{fail_if_abandoned, mounts};
use crate::programs::run_blocking;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const DEFAULT_KIND: &str = "ext4";
/// Length of the start of a disk that has the signatures of common file systems and partition tables.
const SIGNATURE_BYTES: u64 = 1 << 20;
/// Pods do not wait for work on a disk that began longer ago than this. Their workers try again later.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The devices that have a [`Turn`], with its start.
static TURNS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
static TURN_ENDED: Condvar = Condvar::new();

/// The `fsType` and the mount options of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileSystem {
    pub(super) kind: Option<String>,
    pub(super) options: Vec<String>,
    /// False if the pod's claim has `readOnly`. That does not add the option `ro`, which would apply to all pods with the device.
    pub(super) may_format: bool,
}

impl FileSystem {
    /// Runs `work` while the device is mounted on a temporary folder. An empty device is formatted first, unless it is read-only.
    pub(super) fn while_mounted(
        &self,
        device: &Path,
        folder: &Path,
        abandoned: &CancellationToken,
        work: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let kind = self.kind.as_deref().filter(|kind| !kind.is_empty()).unwrap_or(DEFAULT_KIND);
        // It becomes a part of a program's name.
        if !kind.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(io::Error::other(format!("invalid fsType {kind:?}")));
        }
        // All steps get the same device even if a link changes, and no program can take an absolute path for an option.
        let device = device.canonicalize()?.to_string_lossy().into_owned();
        let turn = Turn::take(&device)?;
        // The programs of an earlier agent can still be running.
        let locked = File::open(&device)?;
        locked.lock()?;
        fail_if_abandoned(abandoned)?;
        if self.may_format && !self.options.iter().any(|option| option == "ro") {
            format_if_empty(&device, kind, &locked)?;
        }
        fail_if_abandoned(abandoned)?;
        // A crash can leave the mount.
        mounts::remove(folder)?;
        fs::create_dir_all(folder)?;
        let options = [&["defaults".to_owned()], self.options.as_slice()].concat().join(",");
        let mounted = run_blocking("mount", &["-t", kind, "-o", &options, &device, &folder.to_string_lossy()], &locked);
        // The work can take long. Other pods must not wait for it, and udev ignores a locked disk.
        let unlocked = locked.unlock();
        drop(turn);
        let outcome = mounted.and(unlocked).and_then(|()| work(folder));
        outcome.and(mounts::remove(folder))
    }
}

/// The exclusive right of a thread to work on a device. Unlike a file lock, it needs no access to the device.
struct Turn<'a>(&'a str);

impl<'a> Turn<'a> {
    fn take(device: &'a str) -> io::Result<Self> {
        let mut turns = TURNS.lock();
        while let Some(start) = turns.get(device) {
            let Some(left) = WAIT_MAX.checked_sub(start.elapsed()) else {
                return Err(io::Error::other(format!(
                    "an earlier attempt to format or mount {device} is still in progress"
                )));
            };
            TURN_ENDED.wait_for(&mut turns, left);
        }
        turns.insert(device.to_owned(), Instant::now());
        Ok(Self(device))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        TURNS.lock().remove(self.0);
        TURN_ENDED.notify_all();
    }
}

/// Formats a device that has no signature of a file system, a partition table, RAID or encryption.
fn format_if_empty(device: &str, kind: &str, mut locked: &File) -> io::Result<()> {
    // `wipefs` also lists nothing if it fails to read the disk.
    io::copy(&mut locked.take(SIGNATURE_BYTES), &mut io::sink())?;
    // The device is the input of `mkfs`, which must not read a confirmation from it.
    locked.seek(SeekFrom::End(0))?;
    if run_blocking("wipefs", &["--no-act", device], locked)?.is_empty() {
        tracing::info!(device, kind, "formatting the empty device of a local volume");
        // As with the kubelet, no blocks are reserved for root.
        let arguments: &[&str] = if kind.starts_with("ext") { &["-m0", device] } else { &[device] };
        run_blocking(&format!("mkfs.{kind}"), arguments, locked)?;
    }
    Ok(())
}
