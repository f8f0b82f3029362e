//! Removes the files that a container has written, before the agent's own containerd removes the container.
//!
//! containerd needs a file descriptor and about 5 KB for each level of nested folders. It never removes a tree that exceeds its limits,
//! and tries again at each garbage collection.

use super::{CALL_TIMEOUT, Client, call, proto};
use crate::image::{Importer, NAMESPACE};
use crate::runtime::{Error, ErrorKind, Result};
use rustix::io::Errno;
use snapshots::snapshots_client::SnapshotsClient;
use std::io;
use std::path::{Path, PathBuf};
use tonic::metadata::MetadataValue;

#[allow(clippy::all, unreachable_pub, reason = "generated from proto/snapshots.proto")]
mod snapshots {
    tonic::include_proto!("containerd.services.snapshots.v1");
}

/// A function that removes a folder of any depth, and accepts a missing one. It may block.
pub type RemoveTree = fn(&Path) -> io::Result<()>;

impl Client {
    pub(super) async fn remove_files_of_sandbox(&self, id: &str) -> Result<()> {
        // An empty ID would select all containers.
        if self.importer.is_none() || id.is_empty() {
            return Ok(());
        }
        let filter = proto::ContainerFilter { pod_sandbox_id: id.to_owned(), ..Default::default() };
        for container in self.containers(filter).await? {
            self.remove_files_of_container(&container.id).await?;
        }
        Ok(())
    }

    /// Removes the writable layer of a stopped container, and the volumes of its image. After a timeout, the removal continues.
    pub(super) async fn remove_files_of_container(&self, id: &str) -> Result<()> {
        let Some((importer, remove_tree)) = self.importer.as_ref().zip(self.remove_tree) else { return Ok(()) };
        let folders = [self.layer_folder(importer, id).await?, Some(volumes_folder(importer, id))];
        let removal = async {
            let lock = self.removal_locks.of(id).lock_owned().await;
            let remove_all = move || {
                let _lock = lock;
                folders.iter().flatten().try_for_each(|folder| ignore_permanent(remove_tree(folder), folder))
            };
            tokio::task::spawn_blocking(remove_all).await?
        };
        let removed = tokio::time::timeout(CALL_TIMEOUT, removal).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        removed.map_err(|error| {
            Error::new(ErrorKind::Other, format!("failed to remove the files of a container: {error}"))
        })
    }

    /// The folder of a container's writable layer. `None` if it has none.
    async fn layer_folder(&self, importer: &Importer, id: &str) -> Result<Option<PathBuf>> {
        let request = snapshots::MountsRequest { snapshotter: importer.snapshotter.to_owned(), key: id.to_owned() };
        let response = call(request, CALL_TIMEOUT, async |mut call| {
            call.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
            SnapshotsClient::new(self.channel.clone()).mounts(call).await
        });
        let mount = match response.await {
            Err(error) if error.is_not_found() => None,
            response => response?.mounts.pop(),
        };
        let Some(mount) = mount else { return Ok(None) };
        // The snapshotter `native` uses a bind mount of a copy of the image.
        let folder = mount.options.iter().find_map(|option| option.strip_prefix("upperdir=")).unwrap_or(&mount.source);
        Ok(Some(PathBuf::from(folder)).filter(|folder| folder.starts_with(importer.root())))
    }
}

/// The folder with the contents of each `VOLUME` of a container's image.
pub(super) fn volumes_folder(importer: &Importer, id: &str) -> PathBuf {
    importer.root().join("io.containerd.grpc.v1.cri/containers").join(id).join("volumes")
}

/// Ignores errors that would keep the pod from ending, such as those of an immutable file or a damaged disk. Returns those that another
/// container of the pod can cause by changing the folder.
fn ignore_permanent(removed: io::Result<()>, folder: &Path) -> io::Result<()> {
    let Err(error) = &removed else { return Ok(()) };
    if matches!(Errno::from_io_error(error), None | Some(Errno::NOENT | Errno::NOTDIR | Errno::ISDIR | Errno::LOOP)) {
        return removed;
    }
    tracing::warn!(?folder, %error, "failed to remove the files of a container; leaving them to containerd");
    Ok(())
}
