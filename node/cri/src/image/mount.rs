//! Mounts, tags and lists images with `ctr`. containerd supports the image volumes of CRI only since version 2.1.

use super::{Importer, NAMESPACE};
use crate::runtime::{Error, ErrorKind, Result};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const COMMAND_MAX: Duration = Duration::from_secs(2 * 60);

impl Importer {
    pub(crate) async fn mount(&self, image: &str, target: &Path) -> Result<()> {
        // The snapshot is named after the folder, and can be left from before a restart of the machine.
        self.unmount(target).await?;
        let target = target.to_string_lossy();
        self.run_ctr(&["images", "mount", image, &target]).await?;
        // Without the label, containerd removes the snapshot after a day.
        self.run_ctr(&["snapshots", "label", &target, "containerd.io/gc.root=volume"]).await.map(drop)
    }

    pub(crate) async fn unmount(&self, target: &Path) -> Result<()> {
        self.run_ctr(&["images", "unmount", "--rm", &target.to_string_lossy()]).await.map(drop)
    }

    /// Gives an image a further name. CRI lists it shortly afterwards.
    pub(crate) async fn tag(&self, image: &str, name: &str) -> Result<()> {
        self.run_ctr(&["images", "tag", "--force", image, name]).await.map(drop)
    }

    /// Removes the label of CRI from an image. CRI then treats it as new, and shortly afterwards stores its ID as a further name.
    pub(crate) async fn add_id_as_name(&self, image: &str) -> Result<()> {
        self.run_ctr(&["images", "label", image, "io.cri-containerd.image="]).await.map(drop)
    }

    /// The IDs of all images. CRI stores each of them as a further name of its image.
    pub(crate) async fn image_ids(&self) -> Result<Vec<String>> {
        let names = self.run_ctr(&["images", "list", "--quiet"]).await?;
        Ok(names.lines().filter(|name| name.starts_with("sha256:")).map(str::to_owned).collect())
    }

    /// The snapshot with the image's layers below the writable layer of a container. Its name is their chain ID.
    pub(crate) async fn parent_of_snapshot(&self, container: &str) -> Result<String> {
        let output = self.run_ctr(&["snapshots", "info", container]).await?;
        let info: serde_json::Value = serde_json::from_str(&output).unwrap_or_default();
        let missing = || Error::new(ErrorKind::Other, format!("ctr reports no layers for the container {container}"));
        info["Parent"].as_str().map(str::to_owned).ok_or_else(missing)
    }

    async fn run_ctr(&self, arguments: &[&str]) -> Result<String> {
        let failed = |cause: &str| Error::new(ErrorKind::Other, format!("ctr {}: {cause}", arguments.join(" ")));
        let mut command = Command::from(crate::child::command(&self.ctr));
        command.arg("-a").arg(&self.socket).args(["-n", NAMESPACE]).args(arguments);
        command.env("CONTAINERD_SNAPSHOTTER", self.snapshotter).kill_on_drop(true);
        let output = tokio::time::timeout(COMMAND_MAX, command.output()).await.map_err(|_| failed("timed out"))?;
        let output = output.map_err(|error| failed(&error.to_string()))?;
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
