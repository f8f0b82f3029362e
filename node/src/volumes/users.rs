//! Records which pods have mounted a `local` PersistentVolume.
//!
//! A record is an empty folder `local-sources/HASH/NAME` among the pod's volumes, with the hash of the volume's path and the name of its
//! mount point. It outlasts restarts of the agent.

use super::claims::Source;
use super::{VOLUMES, fail_if_abandoned, mounts, pod_folder, volume_folder};
use crate::files::tree;
use crate::tasks::blocking;
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tokio_util::sync::CancellationToken;

const FOLDER: &str = "local-sources";

/// Records that a pod has mounted this volume under this name.
pub(crate) fn add(
    root: &Path,
    uid: &str,
    name: &str,
    source: &Source,
    abandoned: &CancellationToken,
) -> io::Result<()> {
    fail_if_abandoned(abandoned)?;
    records_folder(source).map_or(Ok(()), |record| fs::create_dir_all(pod_folder(root, uid).join(record).join(name)))
}

/// Removes the records of a pod whose containers have stopped. Its successor can start long before its volumes are unmounted.
pub(crate) async fn release(root: &Path, uid: &str) -> io::Result<()> {
    let folder = pod_folder(root, uid).join(VOLUMES).join(FOLDER);
    blocking(move || tree::remove(&folder)).await
}

/// True if another pod has mounted this volume. `kind` is the folder of the mount points.
pub(crate) fn has_other(root: &Path, uid: &str, kind: &str, source: &Source) -> bool {
    let Some(record) = records_folder(source) else { return false };
    // A record outlasts a restart of the machine, but its mount does not.
    let has_mount = |other: &str| {
        let mut points =
            names(&pod_folder(root, other).join(&record)).map(|name| volume_folder(root, other, kind, &name));
        points.any(|point| mounts::is_mounted(&point).unwrap_or(false))
    };
    names(&pod_folder(root, "")).any(|other| other != uid && has_mount(&other))
}

fn names(folder: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

/// The path of the records in the folder of a pod; `None` for other types of volumes.
fn records_folder(source: &Source) -> Option<PathBuf> {
    let Source::Local(path, _) = source else { return None };
    let hash = Sha256::digest(path.as_os_str().as_encoded_bytes());
    Some(Path::new(VOLUMES).join(FOLDER).join(hex::encode(hash)))
}
