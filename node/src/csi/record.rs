//! The file from which a volume is released after its pod is gone, and the paths of the volume. They have the kubelet's layout.

use crate::tasks::blocking_in_place;
use crate::volumes::{pod_folder, volume_folder};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const KIND: &str = "csi";
const FILE: &str = "vol_data.json";
const TARGET: &str = "mount";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    pub(super) fn of_node(root: &Path) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for uid in names(&pod_folder(root, ""))? {
            all.extend(Self::of_pod(root, &uid)?);
        }
        Ok(all)
    }

    pub(super) fn of_pod(root: &Path, uid: &str) -> io::Result<Vec<Self>> {
        let (folder, mut all) = (volume_folder(root, uid, KIND, ""), Vec::new());
        for name in names(&folder)? {
            if let Some(bytes) = if_present(fs::read(folder.join(name).join(FILE)))? {
                all.push(serde_json::from_slice(&bytes)?);
            }
        }
        Ok(all)
    }

    pub(super) fn write(&self, root: &Path) -> io::Result<()> {
        let folder = root.join(self.folder());
        let (path, new) = (folder.join(FILE), folder.join(FILE).with_extension("new"));
        if path.exists() {
            return Ok(());
        }
        blocking_in_place(|| {
            fs::create_dir_all(&folder)?;
            let mut file = File::create(&new)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            fs::rename(new, path)
        })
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
        Path::new("plugins/kubernetes.io/csi").join(&self.driver).join(hash(&[&self.handle])).join("globalmount")
    }

    fn folder(&self) -> PathBuf {
        volume_folder(Path::new(""), &self.pod_uid, KIND, &self.name)
    }
}

pub(super) fn hash(parts: &[&str]) -> String {
    format!("{:x}", Sha256::digest(parts.concat()))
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
