//! Provides the volumes that contain the files of an image.

use super::{Failure, Shared, Worker};
use crate::container_setup::storage::IMAGE;
use crate::pods::observed::{Observed, uid};
use crate::volumes::{mounts, pod_folder, volume_folder};
use k8s_openapi::api::core::v1::{Container, Pod};
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

/// Extension of the file that stores a volume's image ID, next to the volume's folder.
const ID_EXTENSION: &str = "id";

impl Worker {
    /// Pulls and mounts the image volumes of a container. Returns false if the container has to wait for an image.
    pub(super) async fn ensure_image_volumes(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        container: &Container,
    ) -> Result<bool, Failure> {
        let Some(root) = self.shared.options.real.as_ref().map(|real| real.root.clone()) else { return Ok(true) };
        let used: BTreeSet<&str> = container.volume_mounts.iter().flatten().map(|mount| mount.name.as_str()).collect();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let Some(source) = volume.image.as_ref().filter(|_| used.contains(volume.name.as_str())) else { continue };
            // Thousands of mounts take minutes, during which other containers of the pod keep running.
            if self.is_ending(pod) {
                return Err(Failure::Interrupted);
            }
            let folder = volume_folder(&root, uid(pod), IMAGE, &volume.name);
            // This file is written last. A mount without it may lack the label that protects it from containerd's garbage collection.
            let id_file = folder.with_added_extension(ID_EXTENSION);
            let has_id = id_file.try_exists()?;
            if has_id && mounts::is_mounted_async(&folder).await? {
                continue;
            }
            let image = source.reference.as_deref().unwrap_or_default();
            if !self.ensure_image(pod, observed, &container.name, image, source.pull_policy.as_deref()).await? {
                return Ok(false);
            }
            let Some(id) = self.usable_image(pod, image).await?.map(|found| found.id) else {
                let message = format!("image {image:?} not found");
                return Ok(self.cannot_create(pod, &container.name, "ImageVolumeMountFailed", &message));
            };
            fs::create_dir_all(&folder)?;
            if has_id {
                fs::remove_file(&id_file)?;
            }
            if let Err(error) = self.shared.runtime.mount_image(&id, &folder).await {
                return Ok(self.cannot_create(pod, &container.name, "ImageVolumeMountFailed", &error.message));
            }
            fs::write(id_file, id)?;
        }
        Ok(true)
    }
}

impl Shared {
    /// The IDs of the images that are mounted in the folders of all pods, also of those that the agent does not know yet.
    pub(crate) fn mounted_images(&self) -> Vec<String> {
        let Some(real) = &self.options.real else { return Vec::new() };
        let entries = |folder| fs::read_dir(folder).into_iter().flatten().flatten();
        let uids = entries(pod_folder(&real.root, "")).filter_map(|entry| entry.file_name().into_string().ok());
        let files = uids.flat_map(|uid| entries(volume_folder(&real.root, &uid, IMAGE, ""))).map(|entry| entry.path());
        let id_files = files.filter(|path| path.extension().is_some_and(|extension| extension == ID_EXTENSION));
        id_files.filter_map(|path| fs::read_to_string(path).ok()).collect()
    }

    pub(super) async fn unmount_images(&self, root: &Path, uid: &str) -> io::Result<()> {
        let entries = fs::read_dir(volume_folder(root, uid, IMAGE, "")).into_iter().flatten().flatten();
        let folders: Vec<_> = entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
        for folder in folders {
            self.runtime.unmount_image(&folder).await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}
