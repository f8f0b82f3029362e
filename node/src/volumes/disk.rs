//! Formats and mounts the block device of a `local` volume with `volumeMode: Filesystem`.
//!
//! No program is killed: that does not end a wait for a disk, and could leave half a file system. Instead only one thread at a time
//! works on a disk. If it hangs, other pods get an error.

use super::turns::Turns;
use super::{fail_if_abandoned, mounts};
use crate::programs::run_blocking;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use tokio_util::sync::CancellationToken;

const DEFAULT_KIND: &str = "ext4";
/// Length of the start of a disk that has the signatures of common file systems and partition tables.
const SIGNATURE_BYTES: u64 = 1 << 20;

static TURNS: Turns = Turns::new(1);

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
        let busy = || io::Error::other(format!("an earlier attempt to format or mount {device} is still in progress"));
        let turn = TURNS.take(&device).ok_or_else(busy)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_pod_can_mount_a_disk_during_the_change_of_its_group() {
        let root = tempfile::tempdir().unwrap();
        let Some((device, _open)) = crate::testing::loop_device(root.path(), &[]).await else { return };
        let file_system = FileSystem { may_format: true, ..FileSystem::default() };
        let mount = |name: &str, work: &dyn Fn(&Path) -> io::Result<()>| {
            file_system.while_mounted(Path::new(&device), &root.path().join(name), &CancellationToken::new(), work)
        };
        let other_pod = |_: &Path| {
            // Fails where the second mount would hang. The lock is shared, because udev can hold one too.
            let probe = File::open(&device)?;
            probe.try_lock_shared()?;
            probe.unlock()?;
            mount("second", &|_| Ok(()))
        };
        mount("first", &other_pod).unwrap();
    }
}
