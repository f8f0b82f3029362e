//! Creates the volumes of a pod that are folders of the node: emptyDirs and volumes with generated files.

use super::{has_generated_files, kind};
use crate::memory::huge_pages;
use crate::pods::observed::uid;
use crate::volumes::payload::{ENTRY_BYTES, FILES_BYTES_MAX, Payload};
use crate::volumes::{atomic, host_path, mounts, on_node, volume_folder};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};
use rustix::fs::statvfs;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// Mode of a volume's folder: every user may write to it.
const FOLDER_MODE: u32 = 0o777;
/// Mode of a memory file system, as the kernel's default. With the sticky bit, users cannot remove files of others.
const MEMORY_FOLDER_MODE: u32 = 0o1777;
/// Permissions of the pod's `fsGroup` in an emptyDir.
const GROUP_MODE: u32 = 0o770;
/// New files get the group of their folder.
const SET_GID: u32 = 0o2000;
/// Memory of the generated volumes of a pod above which they are not updated. It includes replaced files that containers keep open.
const MEMORY_BYTES_MAX: u64 = 2 * FILES_BYTES_MAX as u64;
/// Estimated memory of a file without its content.
const INODE_BYTES: u64 = 1024;

/// True for a volume with generated files that gets a memory file system, if the agent may mount.
pub(super) fn is_in_memory(volume: &Volume) -> bool {
    has_generated_files(volume) && volume.config_map.is_none()
}

/// The folders of all volumes of a pod for which [`is_in_memory`] is true.
pub(super) fn memory_folders(root: &Path, pod: &Pod) -> Vec<PathBuf> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|volume| is_in_memory(volume));
    volumes.map(|volume| volume_folder(root, uid(pod), kind(volume), &volume.name)).collect()
}

/// Fails if the [`memory_folders`] of a pod take too much memory. It counts for the agent, which wrote the files, and not for the pod.
pub(super) fn check_memory(folders: &[PathBuf]) -> Result<(), String> {
    let mounted = folders.iter().filter(|folder| mounts::is_mounted(folder).unwrap_or(false));
    let (mut used_bytes, mut page_bytes) = (0, 0);
    for found in mounted.flat_map(statvfs) {
        page_bytes = found.f_frsize;
        used_bytes += (found.f_blocks - found.f_bfree) * page_bytes + (found.f_files - found.f_ffree) * INODE_BYTES;
    }
    if used_bytes > memory_bytes_max(page_bytes) {
        let limit = memory_bytes_max(page_bytes) >> 20;
        return Err(format!(
            "the pod's volumes take more than {limit} MiB of memory; its containers may keep replaced files open"
        ));
    }
    Ok(())
}

/// [`MEMORY_BYTES_MAX`] assumes pages of [`ENTRY_BYTES`]. It grows with larger pages, because each small file takes one.
fn memory_bytes_max(page_bytes: u64) -> u64 {
    MEMORY_BYTES_MAX * page_bytes.div_ceil(ENTRY_BYTES as u64)
}

/// Creates or updates a volume. A hostPath is only checked.
pub(super) fn make(
    root: &Path,
    uid: &str,
    volume: &Volume,
    files: Option<&Payload>,
    in_memory: bool,
    group: Option<u32>,
) -> Result<(), String> {
    if let Some(source) = &volume.host_path {
        return host_path::check(&on_node(root, Path::new(&source.path)), source.type_.as_deref().unwrap_or_default());
    }
    let folder = volume_folder(root, uid, kind(volume), &volume.name);
    let written = || -> io::Result<()> {
        let Some(files) = files else {
            return empty_dir(&folder, volume.empty_dir.as_ref(), group);
        };
        if in_memory && is_in_memory(volume) {
            fs::create_dir_all(&folder)?;
            mounts::memory(&folder, MEMORY_FOLDER_MODE, None, None)?;
        } else {
            make_folder(&folder, FOLDER_MODE, None)?;
        }
        atomic::write(&folder, files, group)
    };
    written().map_err(|error| error.to_string())
}

fn empty_dir(folder: &Path, source: Option<&EmptyDirVolumeSource>, group: Option<u32>) -> io::Result<()> {
    let mode = source.and_then(|source| source.mode).and_then(|mode| u32::try_from(mode).ok());
    let for_group = if group.is_some() { GROUP_MODE | SET_GID } else { 0 };
    match source.and_then(|source| source.medium.as_deref()).unwrap_or_default() {
        "" => make_folder(folder, mode.unwrap_or(FOLDER_MODE) | for_group, group),
        "Memory" => {
            let limit = source.and_then(|source| source.size_limit.as_ref()?.0.parse().ok()).map(Quantity::value);
            let limit = limit.filter(|bytes| *bytes > 0).and_then(|bytes| u64::try_from(bytes).ok());
            fs::create_dir_all(folder)?;
            mounts::memory(folder, mode.unwrap_or(MEMORY_FOLDER_MODE) | for_group, group, limit)
        }
        other => {
            // [`crate::pods::unsupported`] has already rejected unknown media.
            let unknown = || io::Error::other(format!("unknown medium {other:?}"));
            let page_bytes = huge_pages::medium_page_bytes(other).ok_or_else(unknown)?;
            fs::create_dir_all(folder)?;
            mounts::huge_pages(folder, mode.unwrap_or(FOLDER_MODE) | for_group, group, page_bytes)
        }
    }
}

/// Creates the folder of a volume. An existing one keeps its mode and group, which containers may have changed.
pub(crate) fn make_folder(folder: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    // It is renamed when it is complete, so an interruption leaves no folder with the wrong mode.
    let new = folder.with_added_extension("new");
    mounts::remove(&new)?;
    fs::create_dir_all(&new)?;
    if group.is_some() {
        chown(&new, None, group)?;
    }
    fs::set_permissions(&new, Permissions::from_mode(mode))?;
    fs::rename(new, folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_volume_keeps_the_mode_that_a_container_has_set() {
        let root = tempfile::tempdir().unwrap();
        for volume in [json!({"name": "e", "emptyDir": {}}), json!({"name": "c", "configMap": {"name": "x"}})] {
            let volume: Volume = serde_json::from_value(volume).unwrap();
            let files = volume.config_map.as_ref().map(|_| Payload::new());
            let make = || make(root.path(), "u", &volume, files.as_ref(), false, None).unwrap();
            make();
            let folder = volume_folder(root.path(), "u", kind(&volume), &volume.name);
            fs::set_permissions(&folder, Permissions::from_mode(0o1750)).unwrap();
            make();
            assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o1750, "{}", volume.name);
        }
    }

    #[test]
    fn the_most_files_that_a_pod_may_have_fit_into_memory_with_any_size_of_pages() {
        let files = (FILES_BYTES_MAX / ENTRY_BYTES) as u64;
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            assert!(files * (page_bytes + 2 * INODE_BYTES) <= memory_bytes_max(page_bytes), "{page_bytes}");
        }
    }

    #[test]
    fn an_empty_dir_is_writable_for_every_user() {
        let root = tempfile::tempdir().unwrap();
        let volume: Volume = serde_json::from_value(json!({"name": "e", "emptyDir": {}})).unwrap();
        make(root.path(), "u", &volume, None, false, None).unwrap();
        let folder = volume_folder(root.path(), "u", "empty-dir", "e");
        assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o777);
        let unknown = serde_json::from_value(json!({"name": "u", "emptyDir": {"medium": "Tape"}})).unwrap();
        assert_eq!(make(root.path(), "u", &unknown, None, false, None).unwrap_err(), "unknown medium \"Tape\"");
    }
}
