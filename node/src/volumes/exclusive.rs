//! Reserves a PersistentVolume with the access mode `ReadWriteOncePod` for one pod of the node.
//!
//! A reservation is an empty folder among the pod's volumes, so it outlasts restarts of the agent.

use super::{VOLUMES, fail_if_abandoned, in_volumes, pod_folder};
use crate::files::tree;
use crate::locks::Locks;
use crate::pods::observed::uid;
use crate::tasks::blocking;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

const FOLDER: &str = "exclusive";
/// The kubelet's message.
const IN_USE: &str = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";

/// One lock per agent, by its folder.
static LOCKS: LazyLock<Locks> = LazyLock::new(Locks::default);

/// True if this pod has reserved the PersistentVolume with this name.
pub(crate) fn is_reserved_for(root: &Path, pod: &Pod, volume: &str) -> bool {
    reservations(&pod_folder(root, uid(pod))).join(volume).exists()
}

/// Reserves the PersistentVolumes with these names, or none of them if another pod has one or a write fails.
pub(crate) async fn reserve(root: &Path, pod: &Pod, volumes: BTreeSet<String>) -> io::Result<()> {
    let (pods, own) = (pod_folder(root, ""), reservations(&pod_folder(root, uid(pod))));
    let lock = LOCKS.lock(root.display().to_string()).await;
    let reserved = in_volumes(pod, false, move |abandoned| {
        let _lock = lock;
        fs::create_dir_all(&pods)?;
        for other in fs::read_dir(&pods)? {
            let other = reservations(&other?.path());
            if other == own || !other.exists() {
                continue;
            }
            for entry in fs::read_dir(other)? {
                if let Some(volume) = entry?.file_name().to_str().and_then(|name| volumes.get(name)) {
                    return Err(io::Error::other(format!("PV {volume}: {IN_USE}")));
                }
            }
        }
        let missing: Vec<PathBuf> = volumes.iter().map(|name| own.join(name)).filter(|path| !path.exists()).collect();
        for (created, folder) in missing.iter().enumerate() {
            fail_if_abandoned(&abandoned)?;
            fs::create_dir_all(folder).inspect_err(|_| roll_back(&missing[..created]))?;
        }
        Ok(())
    });
    reserved.await
}

/// Ends the reservations of a pod whose containers have stopped.
pub(crate) async fn release(root: &Path, uid: &str) -> io::Result<()> {
    let folder = reservations(&pod_folder(root, uid));
    blocking(move || tree::remove(&folder)).await
}

fn roll_back(folders: &[PathBuf]) {
    for folder in folders {
        if let Err(error) = fs::remove_dir(folder) {
            tracing::warn!(folder = %folder.display(), %error, "failed to roll back the reservation of a volume");
        }
    }
}

fn reservations(pod_folder: &Path) -> PathBuf {
    pod_folder.join(VOLUMES).join(FOLDER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_reservation_keeps_only_the_earlier_ones() {
        let root = tempfile::tempdir().unwrap();
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {"uid": "u"}})).unwrap();
        reserve(root.path(), &pod, ["earlier".to_owned()].into()).await.unwrap();
        // The last name is too long, so its folder cannot be created, as on a full disk.
        let volumes = ["earlier".to_owned(), "new".to_owned(), "z".repeat(5000)];
        reserve(root.path(), &pod, volumes.into()).await.unwrap_err();
        assert!(is_reserved_for(root.path(), &pod, "earlier"));
        assert!(!is_reserved_for(root.path(), &pod, "new"));
    }
}
