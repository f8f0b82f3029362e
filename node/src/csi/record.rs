//! The file from which a volume is released after its pod is gone, and the paths of the volume. They have the kubelet's layout.

use crate::tasks::blocking_in_place;
use crate::volumes::{pod_folder, volume_folder};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const KIND: &str = "csi";
const FILE: &str = "vol_data.json";
/// An empty file beside the record. It exists while no call of `NodePublishVolume` can have had an effect.
const UNPUBLISHED: &str = "unpublished";
const TARGET: &str = "mount";
const STAGING: &str = "plugins/kubernetes.io/csi";
const STAGING_TARGET: &str = "globalmount";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(rename = "podUID")]
    pub(super) pod_uid: String,
    /// The volume's name in the pod.
    #[serde(rename = "specVolID")]
    pub(super) name: String,
    #[serde(rename = "driverName")]
    pub(super) driver: String,
    #[serde(rename = "volumeHandle")]
    pub(super) handle: String,
    #[serde(rename = "attachRequired")]
    pub(super) is_attached: bool,
}

/// The path of a pod's volume on the node, if a CSI driver provides it.
pub(crate) fn published_path(root: &Path, uid: &str, name: &str) -> Option<PathBuf> {
    let folder = volume_folder(root, uid, KIND, name);
    folder.exists().then(|| folder.join(TARGET))
}

impl Record {
    /// The records of all pods, and an error for each file or folder that cannot be read.
    pub(super) fn of_node(root: &Path) -> Vec<io::Result<Self>> {
        match names(&pod_folder(root, "")) {
            Ok(uids) => uids.iter().flat_map(|uid| Self::of_pod(root, uid)).collect(),
            Err(error) => vec![Err(error)],
        }
    }

    pub(super) fn of_pod(root: &Path, uid: &str) -> Vec<io::Result<Self>> {
        Self::below(&volume_folder(root, uid, KIND, ""))
    }

    /// As [`Self::of_node`], for the records in staging folders.
    pub(super) fn of_staging(root: &Path) -> Vec<io::Result<Self>> {
        let folder = root.join(STAGING);
        match names(&folder) {
            Ok(drivers) => drivers.iter().flat_map(|driver| Self::below(&folder.join(driver))).collect(),
            Err(error) => vec![Err(error)],
        }
    }

    fn below(folder: &Path) -> Vec<io::Result<Self>> {
        match names(folder) {
            Ok(volumes) => {
                volumes.iter().filter_map(|name| Self::read(&folder.join(name).join(FILE)).transpose()).collect()
            }
            Err(error) => vec![Err(error)],
        }
    }

    fn read(path: &Path) -> io::Result<Option<Self>> {
        let parsed = fs::read(path).and_then(|bytes| serde_json::from_slice::<Self>(&bytes).map_err(io::Error::from));
        if_present(parsed).map_err(|error| io::Error::other(format!("failed to read {}: {error}", path.display())))
    }

    /// True if the pod already has a record of another volume under this name.
    pub(super) fn has_conflict(&self, root: &Path) -> io::Result<bool> {
        let stored = Self::read(&root.join(self.folder()).join(FILE))?;
        Ok(stored.is_some_and(|stored| stored.unique_name() != self.unique_name()))
    }

    /// Creates the record. In an existing one, only `is_attached` changes.
    pub(super) fn write(&self, root: &Path) -> io::Result<()> {
        let folder = root.join(self.folder());
        let (path, new) = (folder.join(FILE), folder.join(FILE).with_extension("new"));
        let (is_new, outdated) = (!path.exists(), Self { is_attached: !self.is_attached, ..self.clone() });
        if !is_new && Self::read(&path).ok().flatten() != Some(outdated) {
            return Ok(());
        }
        blocking_in_place(|| {
            if is_new {
                fs::create_dir_all(&folder)?;
                self.set_unpublished(root, true)?;
            }
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            fs::rename(new, path)
        })
    }

    /// True if the target exists. It is not accessed, because a mounted volume can hang.
    pub(super) fn has_target(&self, root: &Path) -> io::Result<bool> {
        Ok(names(&root.join(self.folder()))?.iter().any(|name| name == TARGET))
    }

    /// Removes the target if it is an empty folder, and fails if it has files. A pod writes them there if the mount of the driver
    /// is missing on the node, so they can be the only copy. A target that is still mounted is unmounted with the pod's folder.
    pub(super) fn remove_target(&self, root: &Path) -> io::Result<()> {
        let target = root.join(self.target());
        match fs::remove_dir(&target) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Err(io::Error::other(format!(
                "{} has files on the node's disk, which are not in the volume; move or delete them",
                target.display()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn is_unpublished(&self, root: &Path) -> bool {
        root.join(self.folder()).join(UNPUBLISHED).exists()
    }

    pub(super) fn set_unpublished(&self, root: &Path, is_unpublished: bool) -> io::Result<()> {
        let folder = root.join(self.folder());
        if is_unpublished {
            return fs::write(folder.join(UNPUBLISHED), "");
        }
        match if_present(fs::remove_file(folder.join(UNPUBLISHED)))? {
            // If the file returned after a power loss, the volume would never be unpublished.
            Some(()) => blocking_in_place(|| File::open(folder)?.sync_all()),
            None => Ok(()),
        }
    }

    /// True if a call of `NodeStageVolume` may have had an effect. The driver itself can remove the innermost folder.
    pub(super) fn may_be_staged(&self, root: &Path) -> bool {
        root.join(self.staging()).parent().is_some_and(Path::exists)
    }

    /// Moves the record out of the folder of its pod. This is atomic, so a crash cannot lose the record.
    pub(super) fn move_to_staging(&self, root: &Path) -> io::Result<()> {
        fs::rename(root.join(self.folder()).join(FILE), root.join(self.staging()).with_file_name(FILE))
    }

    pub(super) fn remove_from_staging(&self, root: &Path) -> io::Result<()> {
        if_present(fs::remove_file(root.join(self.staging()).with_file_name(FILE))).map(drop)
    }

    /// Removes only empty folders: files in them could be those of the volume.
    pub(super) fn remove_staging(&self, root: &Path) {
        root.join(self.staging()).ancestors().take(2).for_each(|folder| drop(fs::remove_dir(folder)));
    }

    pub(super) fn remove(&self, root: &Path) -> io::Result<()> {
        if_present(fs::remove_file(root.join(self.folder()).join(FILE))).map(drop)
    }

    /// The volume's name in the status of the node.
    pub(super) fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver, self.handle)
    }

    pub(super) fn attachment_name(&self, node_name: &str) -> String {
        format!("csi-{}", hash(&[&self.handle, &self.driver, node_name]))
    }

    /// The path at which the volume is published, relative to the agent's folder.
    pub(super) fn target(&self) -> PathBuf {
        self.folder().join(TARGET)
    }

    /// The path at which the volume is staged for all of its pods, relative to the agent's folder.
    pub(super) fn staging(&self) -> PathBuf {
        Path::new(STAGING).join(&self.driver).join(hash(&[&self.handle])).join(STAGING_TARGET)
    }

    fn folder(&self) -> PathBuf {
        volume_folder(Path::new(""), &self.pod_uid, KIND, &self.name)
    }
}

/// Removes the empty staging folders that no pod's record refers to. A crash at the end of unstaging leaves such a folder,
/// and its volume would count as staged.
pub(super) fn remove_unused_staging<'a>(root: &Path, records: impl Iterator<Item = &'a Record>) {
    let used: BTreeSet<PathBuf> = records.map(|record| root.join(record.staging())).collect();
    let children = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    for folder in children(root.join(STAGING)).flat_map(children) {
        if !used.contains(&folder.join(STAGING_TARGET)) {
            drop(fs::remove_dir(folder));
        }
    }
}

pub(super) fn hash(parts: &[&str]) -> String {
    hex::encode(Sha256::digest(parts.concat()))
}

fn names(folder: &Path) -> io::Result<Vec<String>> {
    let entries = if_present(fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}
