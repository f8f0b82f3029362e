//! Makes the sources of read-only mounts read-only on the node.
//!
//! runc 1.1 first binds a source and then looks up the path in the container again to make it read-only. With links in that path, a
//! pod or its image can keep the mount writable. A bind mount inherits the flags of its source, so a read-only source prevents this.
//! Mounts below the source keep their own flags.

use super::may_have_remote_volumes;
use crate::files::by_descriptor;
use crate::pods::observed::uid;
use crate::volumes::{SUB_PATHS, fail_if_abandoned, in_volumes, mounts, on_node, pod_folder, sub_path};
use k8s_openapi::api::core::v1::Pod;
use node_cri::{Mount, Propagation};
use rustix::fs::{Mode, OFlags, fstat, open, stat};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, mount_bind_recursive, mount_change};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Subfolder of [`SUB_PATHS`] for these mounts, so that they are removed with it. No volume can have this name.
const FOLDER: &str = ".read-only";

/// Replaces the source of each read-only mount of a container by a read-only bind mount of it.
///
/// Exceptions are whole `hostPath` volumes and bidirectional mounts, which only trusted pods have, and images that the runtime mounts.
pub(crate) async fn enforce(root: &Path, pod: &Pod, container: &str, mut list: Vec<Mount>) -> io::Result<Vec<Mount>> {
    let sub_paths = pod_folder(root, uid(pod)).join(SUB_PATHS);
    let folder = sub_paths.join(FOLDER).join(container);
    // The sources may have been replaced since the previous container.
    mounts::remove_async(folder.clone()).await?;
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let host_paths: BTreeSet<PathBuf> =
        volumes.filter_map(|volume| Some(on_node(root, Path::new(&volume.host_path.as_ref()?.path)))).collect();
    let is_enforced = move |mount: &Mount| {
        let is_trusted =
            host_paths.contains(Path::new(&mount.host_path)) || mount.propagation == Propagation::Bidirectional;
        mount.readonly && mount.image.is_none() && !is_trusted
    };
    // The `subPath` of a `hostPath` can be on a remote file system, too.
    let has_sub_path = list.iter().any(|mount| Path::new(&mount.host_path).starts_with(&sub_paths));
    in_volumes(pod, has_sub_path || may_have_remote_volumes(pod), move |abandoned| {
        for (index, mount) in list.iter_mut().enumerate().filter(|(_, mount)| is_enforced(mount)) {
            let source = match open(&mount.host_path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
                // A device plugin can name a missing path, which the runtime creates.
                Err(Errno::NOENT) => continue,
                source => source?,
            };
            // Each bind of such a source would copy the mounts of all pods, including earlier copies.
            if contains(&source, &folder)? {
                continue;
            }
            fail_if_abandoned(&abandoned)?;
            let target = folder.join(index.to_string());
            bind(&source, &target).map_err(|error| {
                io::Error::other(format!("failed to make the mount {:?} read-only: {error}", mount.container_path))
            })?;
            mount.host_path = target.to_string_lossy().into_owned();
        }
        Ok(list)
    })
    .await
}

/// True if `path` is below the open folder, or below another mount of it.
fn contains(folder: &OwnedFd, path: &Path) -> io::Result<bool> {
    let own = fstat(folder)?;
    Ok(path.ancestors().flat_map(stat).any(|above| (above.st_dev, above.st_ino) == (own.st_dev, own.st_ino)))
}

fn bind(source: &OwnedFd, target: &Path) -> io::Result<()> {
    sub_path::create_mount_point(source, target)?;
    mount_bind_recursive(by_descriptor(source), target)?;
    // `DOWNSTREAM` (`MS_SLAVE`) keeps unmounts from propagating to the source.
    mount_change(target, MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    mounts::restrict(target, &["ro"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container_setup::storage::tests::pod;
    use serde_json::json;
    use std::fs;

    /// A temporary folder that is unmounted before its removal.
    struct Root(tempfile::TempDir);

    impl Drop for Root {
        fn drop(&mut self) {
            mounts::unmount_all(self.0.path()).unwrap();
        }
    }

    fn read_only(path: &Path) -> Mount {
        Mount { host_path: path.to_string_lossy().into_owned(), readonly: true, ..Mount::default() }
    }

    #[tokio::test]
    async fn the_runtime_gets_read_only_sources_and_the_originals_stay_writable() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let (guard, pod) = (Root(tempfile::tempdir().unwrap()), pod(json!([]), json!([])));
        let root = guard.0.path();
        let [driver, inner, file] = ["driver", "driver/inner", "driver/inner/file"].map(|name| root.join(name));
        for folder in [&driver, &inner] {
            fs::create_dir(folder).unwrap();
            mounts::memory(folder, 0o755, None, None).unwrap();
            mount_change(folder, MountPropagationFlags::SHARED).unwrap();
        }
        for attempt in ["first", "second"] {
            fs::write(inner.join("next"), attempt).unwrap();
            fs::rename(inner.join("next"), &file).unwrap();
            let list = enforce(root, &pod, "c", vec![read_only(&driver), read_only(&file)]).await.unwrap();
            let [bound_driver, bound_file] = [0, 1].map(|index| Path::new(&list[index].host_path));
            assert_eq!(fs::read_to_string(bound_driver.join("inner/file")).unwrap(), attempt);
            assert_eq!(fs::read_to_string(bound_file).unwrap(), attempt);
            for path in [&bound_driver.join("new"), bound_file] {
                assert_eq!(fs::write(path, "").unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
            }
        }
        mounts::remove(&pod_folder(root, uid(&pod))).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "second");
    }

    #[tokio::test]
    async fn host_paths_and_writable_or_missing_sources_are_not_replaced() {
        let (guard, host) = (Root(tempfile::tempdir().unwrap()), tempfile::tempdir().unwrap());
        let (root, writable) = (guard.0.path(), guard.0.path().join("writable"));
        fs::create_dir(&writable).unwrap();
        let pod = pod(json!([{"name": "h", "hostPath": {"path": host.path()}}]), json!([]));
        let mut list = Vec::from([host.path(), root, &root.join("missing")].map(read_only));
        list.push(Mount { propagation: Propagation::Bidirectional, ..read_only(&writable) });
        list.push(Mount { readonly: false, ..read_only(&writable) });
        assert_eq!(enforce(root, &pod, "c", list.clone()).await.unwrap(), list);
    }
}
