//! Creates small OCI images from files and imports them into containerd.
//!
//! Every pod has a sandbox process that does nothing. Its image is created here from the static busybox of the node, so
//! a node without network access can run pods with imported images.

mod mount;
pub mod tar;

use crate::runtime::{Error, ErrorKind, Result};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufRead, BufReader};
use tokio::process::Command;

/// Image of the sandbox of every pod.
pub const PAUSE_IMAGE: &str = "raftsman.local/pause:1";
/// Script of the sandbox process. It waits for SIGTERM and reaps orphaned processes of pods with a shared process
/// namespace.
const PAUSE_SCRIPT: &str = "trap 'exit 0' TERM INT; while :; do /bin/busybox sleep 86400 & wait $!; done";
/// Archives are read in parts of this size.
const READ_BYTES: usize = 1 << 20;
/// Longest wait for the disk after an import or a pull. Then the image is used although it is not durable yet.
const SYNC_MAX: Duration = Duration::from_secs(30);
/// The containerd namespace that CRI uses.
pub(crate) const NAMESPACE: &str = "k8s.io";

/// Contents and configuration of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageSource {
    /// Full name, such as `docker.io/library/web:1`. Short names are expanded only when an image is requested.
    pub name: String,
    /// Files with path (without a leading slash), contents and permissions. Parent folders are created.
    pub files: Vec<(String, Vec<u8>, u32)>,
    /// Symbolic links with path and target.
    pub links: Vec<(String, String)>,
    /// Program to run, with fixed arguments.
    pub entrypoint: Vec<String>,
    /// Default arguments.
    pub cmd: Vec<String>,
    /// Environment variables as `NAME=value`.
    pub env: Vec<String>,
    pub labels: crate::types::Map,
    /// Name or ID of the user; `None` for root.
    pub user: Option<String>,
}

/// A path is too long for the archive format.
#[derive(Debug, thiserror::Error)]
#[error("the path {0:?} is too long for a tar archive")]
pub struct PathTooLong(pub String);

impl ImageSource {
    /// Creates the image of sandboxes from the contents of a static busybox.
    pub fn pause(busybox: Vec<u8>) -> Self {
        Self {
            name: PAUSE_IMAGE.to_owned(),
            files: vec![("bin/busybox".to_owned(), busybox, 0o755)],
            entrypoint: ["/bin/busybox", "sh", "-c", PAUSE_SCRIPT].map(str::to_owned).into(),
            ..Self::default()
        }
    }

    /// Returns the image as the tar archive of an OCI image layout. The same image always gives the same bytes.
    pub fn archive(&self) -> std::result::Result<Vec<u8>, PathTooLong> {
        let mut layer = tar::Writer::default();
        for (path, content, mode) in &self.files {
            layer.file(path, content, *mode)?;
        }
        for (path, target) in &self.links {
            layer.link(path, target)?;
        }
        let layer = layer.finish();
        let layer_digest = digest(&layer);
        let mut config = json!({
            "architecture": architecture(),
            "os": "linux",
            "config": {
                "Entrypoint": self.entrypoint, "Cmd": self.cmd, "Env": self.env, "Labels": self.labels,
            },
            "rootfs": { "type": "layers", "diff_ids": [layer_digest] },
        });
        if let Some(user) = &self.user {
            config["config"]["User"] = json!(user);
        }
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
        });
        let manifest = manifest.to_string().into_bytes();
        let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
        entry["annotations"] = json!({ "io.containerd.image.name": self.name });
        let index = json!({ "schemaVersion": 2, "manifests": [entry] });

        let mut archive = tar::Writer::default();
        archive.file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#, 0o644)?;
        archive.file("index.json", index.to_string().as_bytes(), 0o644)?;
        for blob in [&manifest, &config, &layer] {
            archive.file(&format!("blobs/sha256/{}", &digest(blob)["sha256:".len()..]), blob, 0o644)?;
        }
        Ok(archive.finish())
    }
}

/// Imports images into containerd with its command-line client.
#[derive(Clone, Debug)]
pub struct Importer {
    /// Path of `ctr`.
    pub ctr: PathBuf,
    /// Path of the static busybox for the image of sandboxes.
    pub busybox: PathBuf,
    /// Socket of containerd, next to its folder `root`.
    pub socket: PathBuf,
    /// Snapshotter that unpacks the layers.
    pub snapshotter: &'static str,
}

impl Importer {
    /// Imports an image archive. CRI lists the image shortly afterwards.
    ///
    /// # Errors
    /// `ctr` cannot be run or fails; the error contains its output.
    pub async fn import(&self, archive: &[u8]) -> Result<()> {
        self.import_from(archive).await?;
        self.sync().await;
        Ok(())
    }

    /// Imports the archives `*.tar` of a folder, if it exists. A failure is logged and does not affect the other archives.
    pub async fn import_folder(&self, folder: &Path) {
        let files = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut archives: Vec<PathBuf> =
            files.filter(|path| path.extension().is_some_and(|end| end == "tar")).collect();
        archives.sort();
        for path in &archives {
            let imported = match tokio::fs::File::open(path).await {
                Ok(file) => self.import_from(BufReader::with_capacity(READ_BYTES, file)).await,
                Err(error) => Err(Error::new(ErrorKind::Other, error.to_string())),
            };
            match imported {
                Ok(()) => tracing::info!(archive = %path.display(), "imported images"),
                Err(error) => tracing::warn!(archive = %path.display(), %error, "skipping an archive of images"),
            }
        }
        // Each start of the agent repeats these imports. Waiting for a busy disk would delay its heartbeats.
        if !archives.is_empty()
            && let Err(error) = self.sync_command().spawn()
        {
            tracing::warn!(%error, "failed to sync the file system of images");
        }
    }

    async fn import_from(&self, mut archive: impl AsyncBufRead + Unpin) -> Result<()> {
        let other = |error: std::io::Error| Error::new(ErrorKind::Other, format!("{}: {error}", self.ctr.display()));
        let mut child = Command::from(crate::child::command(&self.ctr))
            .arg("-a")
            .arg(&self.socket)
            .args(["-n", NAMESPACE, "images", "import", "--snapshotter", self.snapshotter, "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(other)?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the client stops reading, its exit status and output contain the reason.
            let _ = tokio::io::copy_buf(&mut archive, &mut stdin).await;
        }
        let output = child.wait_with_output().await.map_err(other)?;
        if output.status.success() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&output.stderr);
        Err(Error::new(ErrorKind::Other, format!("failed to import the image: {}", message.trim())))
    }

    /// Writes unpacked layers to the disk. containerd syncs only its record of a layer, so after a power loss it would use empty
    /// files and never unpack them again.
    pub(crate) async fn sync(&self) {
        let mut command = self.sync_command();
        command.kill_on_drop(true);
        match tokio::time::timeout(SYNC_MAX, command.status()).await {
            Ok(Ok(status)) if status.success() => {}
            outcome => tracing::warn!(?outcome, "failed to sync the file system of images"),
        }
    }

    /// The command that syncs the file system of images. Unlike a system call, it occupies no thread while the disk is slow.
    fn sync_command(&self) -> Command {
        let mut command = Command::from(crate::child::command("sync"));
        command.arg("-f").arg(self.root());
        command
    }

    /// The folder with the images and containers of containerd.
    pub(crate) fn root(&self) -> PathBuf {
        self.socket.with_file_name("root")
    }

    /// Creates and imports the image of sandboxes.
    pub async fn import_pause(&self) -> Result<()> {
        let busybox = &self.busybox;
        let other = |error: String| Error::new(ErrorKind::Other, format!("{}: {error}", busybox.display()));
        let bytes = tokio::fs::read(busybox).await.map_err(|error| other(error.to_string()))?;
        let archive = ImageSource::pause(bytes).archive().map_err(|error| other(error.to_string()))?;
        self.import(&archive).await
    }
}

fn descriptor(media_type: &str, blob: &[u8]) -> serde_json::Value {
    json!({ "mediaType": media_type, "digest": digest(blob), "size": blob.len() })
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn source() -> ImageSource {
        ImageSource {
            name: "docker.io/library/web:1".to_owned(),
            files: vec![("www/index.html".to_owned(), b"hello".to_vec(), 0o644)],
            links: vec![("bin/sh".to_owned(), "busybox".to_owned())],
            entrypoint: vec!["/bin/busybox".to_owned()],
            ..ImageSource::default()
        }
    }

    #[test]
    fn every_blob_is_stored_under_its_digest_and_the_index_contains_the_image_name() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("image.tar"), source().archive().unwrap()).unwrap();
        let tar = Command::new("tar").args(["-xf", "image.tar"]).current_dir(folder.path()).status().unwrap();
        assert!(tar.success());
        let index: serde_json::Value =
            serde_json::from_slice(&std::fs::read(folder.path().join("index.json")).unwrap()).unwrap();
        let entry = &index["manifests"][0];
        assert_eq!(entry["annotations"]["io.containerd.image.name"], "docker.io/library/web:1");
        let blob = |descriptor: &serde_json::Value| {
            let digest = descriptor["digest"].as_str().unwrap();
            let path = folder.path().join("blobs").join(digest.replace(':', "/"));
            let bytes = std::fs::read(&path).unwrap();
            assert_eq!(super::digest(&bytes), digest);
            (path, bytes)
        };
        let manifest: serde_json::Value = serde_json::from_slice(&blob(entry).1).unwrap();
        let config: serde_json::Value = serde_json::from_slice(&blob(&manifest["config"]).1).unwrap();
        assert_eq!(config["config"]["Entrypoint"][0], "/bin/busybox");
        let (layer, _) = blob(&manifest["layers"][0]);
        assert_eq!(config["rootfs"]["diff_ids"][0], manifest["layers"][0]["digest"]);
        let list = Command::new("tar").arg("-tvf").arg(layer).output().unwrap();
        let list = String::from_utf8(list.stdout).unwrap();
        assert!(list.contains("www/index.html") && list.contains("bin/sh -> busybox"), "{list}");
    }

    #[test]
    fn the_same_image_has_the_same_bytes() {
        assert_eq!(source().archive().unwrap(), source().archive().unwrap());
    }

    #[test]
    fn a_path_that_is_too_long_is_rejected() {
        let mut source = source();
        source.files.push(("x".repeat(101), Vec::new(), 0o644));
        assert!(source.archive().is_err());
    }
}
