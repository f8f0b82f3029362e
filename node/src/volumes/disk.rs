//! Formats and mounts the block device of a `local` volume with `volumeMode: Filesystem`.

use super::{fail_if_abandoned, mounts};
use crate::programs::run_blocking;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use tokio_util::sync::CancellationToken;

const DEFAULT_KIND: &str = "ext4";
/// Length of the start of a disk that has the signatures of common file systems and partition tables.
const SIGNATURE_BYTES: u64 = 1 << 20;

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
        if self.may_format && !self.options.iter().any(|option| option == "ro") {
            format_if_empty(&device, kind)?;
        }
        fail_if_abandoned(abandoned)?;
        // A crash can leave the mount.
        mounts::remove(folder)?;
        fs::create_dir_all(folder)?;
        let options = [&["defaults".to_owned()], self.options.as_slice()].concat().join(",");
        let mounted = run_blocking("mount", &["-t", kind, "-o", &options, &device, &folder.to_string_lossy()]);
        let outcome = mounted.and_then(|_| work(folder));
        outcome.and(mounts::remove(folder))
    }
}

/// Formats a device that has no signature of a file system, a partition table, RAID or encryption.
fn format_if_empty(device: &str, kind: &str) -> io::Result<()> {
    // Two pods can start at the same time.
    let open = File::open(device)?;
    open.lock()?;
    // `wipefs` also lists nothing if it fails to read the disk.
    io::copy(&mut (&open).take(SIGNATURE_BYTES), &mut io::sink())?;
    if run_blocking("wipefs", &["--no-act", device])?.is_empty() {
        tracing::info!(device, kind, "formatting the empty device of a local volume");
        // As with the kubelet, no blocks are reserved for root.
        let arguments: &[&str] = if kind.starts_with("ext") { &["-m0", device] } else { &[device] };
        run_blocking(&format!("mkfs.{kind}"), arguments)?;
    }
    Ok(())
}
