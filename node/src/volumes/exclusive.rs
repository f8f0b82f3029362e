//! Reserves a PersistentVolume with the access mode `ReadWriteOncePod` for one pod of the node.
//!
//! A reservation is an empty folder among the pod's volumes, so it outlasts restarts of the agent.

use super::{VOLUMES, fail_if_abandoned, in_volumes, pod_folder};
use crate::files::tree;
use crate::locks::Locks;
use crate::pods::observed::uid;
use crate::tasks::blocking;
use k8s_openapi::api::core::v1::Pod;
use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

const FOLDER: &str = "exclusive";
/// The kubelet's message.
const IN_USE: &str = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";

static LOCKS: LazyLock<Locks> = LazyLock::new(Locks::default);

/// Fails if another pod has reserved the PersistentVolume with this name.
pub(crate) async fn reserve(root: &Path, pod: &Pod, volume: &str) -> io::Result<()> {
    let reservation = Path::new(VOLUMES).join(FOLDER).join(volume);
    let (pods, own) = (pod_folder(root, ""), pod_folder(root, uid(pod)).join(&reservation));
    let lock = LOCKS.lock(volume.to_owned()).await;
    let reserved = in_volumes(pod, false, move |abandoned| {
        let _lock = lock;
        if own.exists() {
            return Ok(());
        }
        fs::create_dir_all(&pods)?;
        for other in fs::read_dir(&pods)? {
            if other?.path().join(&reservation).exists() {
                return Err(io::Error::other(IN_USE));
            }
        }
        fail_if_abandoned(&abandoned)?;
        fs::create_dir_all(own)
    });
    reserved.await
}

/// Ends the reservations of a pod whose containers have stopped.
pub(crate) async fn release(root: &Path, uid: &str) -> io::Result<()> {
    let folder = pod_folder(root, uid).join(VOLUMES).join(FOLDER);
    blocking(move || tree::remove(&folder)).await
}
