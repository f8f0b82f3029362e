//! Tests of local volumes whose path is a block device.

use super::*;
use crate::testing::{self, api::FakeApi};
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::Arc;
use tempfile::TempDir;

#[tokio::test]
async fn a_volume_must_be_used_in_its_volume_mode() {
    let root = tempfile::tempdir().unwrap();
    for (mode, field) in [("Filesystem", "volumeDevices"), ("Block", "volumeMounts")] {
        let setup = setup(root.path(), json!({"local": {"path": root.path().join("missing")}, "volumeMode": mode}));
        for containers in ["containers", "initContainers", "ephemeralContainers"] {
            let error = setup.ensure_volumes(&pod(containers, field), &[], &mut State::default()).await.unwrap_err();
            let wanted = format!("volume d has volumeMode {mode}, but is specified in {field}");
            assert!(error.ends_with(&wanted), "{error}");
        }
    }
}

#[tokio::test]
async fn an_empty_disk_is_formatted_once_and_mounted() {
    let Some(disk) = Disk::new(&[]).await else { return };
    let file = disk.mount(json!({}), "volumeMounts").await.unwrap().join("file");
    fs::write(&file, "kept").unwrap();
    assert_eq!(file.metadata().unwrap().gid(), 1234);
    disk.remove_pod();
    assert!(!file.exists());
    disk.mount(json!({"mountOptions": ["ro"]}), "volumeMounts").await.unwrap();
    assert_eq!(fs::read(&file).unwrap(), b"kept");
    assert!(fs::write(&file, "changed").is_err());
}

#[tokio::test]
async fn a_disk_is_not_formatted_if_it_has_partitions_or_is_raw_or_read_only() {
    let partition_table = [[0; 510].as_slice(), &[0x55, 0xaa]].concat();
    for (start, spec) in [(partition_table, json!({})), (Vec::new(), json!({"mountOptions": ["ro"]}))] {
        let Some(disk) = Disk::new(&start).await else { return };
        assert!(disk.mount(spec, "volumeMounts").await.unwrap_err().contains("mount failed"));
        let raw = disk.mount(json!({"volumeMode": "Block"}), "volumeDevices").await.unwrap();
        assert!(raw.metadata().unwrap().file_type().is_block_device());
        assert!(fs::read(&disk.path).unwrap()[start.len()..].iter().all(|byte| *byte == 0));
    }
}

#[tokio::test]
async fn a_pod_with_a_read_only_claim_does_not_format_the_disk() {
    let Some(disk) = Disk::new(&[]).await else { return };
    let mut reader = json!(pod("containers", "volumeMounts"));
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = true.into();
    let reader: Pod = serde_json::from_value(reader).unwrap();
    let setup = setup(disk.root.path(), json!({"local": {"path": disk.path}}));
    assert!(setup.ensure_volumes(&reader, &[], &mut State::default()).await.unwrap_err().contains("mount failed"));
    assert!(fs::read(&disk.path).unwrap().iter().all(|byte| *byte == 0));
    disk.mount(json!({}), "volumeMounts").await.unwrap();
    disk.remove_pod();
    setup.ensure_volumes(&reader, &[], &mut State::default()).await.unwrap();
}

#[tokio::test]
async fn only_one_pod_waits_for_a_disk_that_hangs() {
    let Some(disk) = Disk::new(&[]).await else { return };
    // As the `mkfs` of an earlier agent.
    let program = fs::File::open(&disk.path).unwrap();
    program.lock().unwrap();
    let mut attempts: FuturesUnordered<_> = (0..3).map(|_| disk.mount(json!({}), "volumeMounts")).collect();
    for _ in 0..2 {
        let outcome = tokio::time::timeout(Duration::from_secs(60), attempts.next()).await.expect("an attempt ends");
        assert!(outcome.unwrap().unwrap_err().ends_with("is still in progress"));
    }
    program.unlock().unwrap();
    attempts.next().await.unwrap().unwrap();
    disk.remove_pod();
    disk.mount(json!({}), "volumeMounts").await.unwrap();
}

/// A loop device, and the folder of a node.
struct Disk {
    root: TempDir,
    path: String,
    _open: fs::File,
}

impl Disk {
    /// A disk with these bytes, followed by zeros. `None` if the test must be skipped.
    async fn new(start: &[u8]) -> Option<Self> {
        let root = tempfile::tempdir().unwrap();
        let (path, open) = testing::loop_device(root.path(), start).await?;
        Some(Self { root, path, _open: open })
    }

    async fn mount(&self, mut spec: Value, field: &str) -> Result<PathBuf, String> {
        spec["local"] = json!({"path": self.path});
        setup(self.root.path(), spec).ensure_volumes(&pod("containers", field), &[], &mut State::default()).await?;
        Ok(volume_folder(self.root.path(), "u1", CLAIM, "d"))
    }

    fn remove_pod(&self) {
        crate::volumes::mounts::remove(&crate::volumes::pod_folder(self.root.path(), "u1")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.remove_pod();
    }
}

/// A node on which the claim `x` is bound to a volume with this spec.
fn setup(root: &Path, mut spec: Value) -> ContainerSetup {
    spec["claimRef"] = json!({"uid": "x1"});
    let volume = json!({"metadata": {"name": "v"}, "spec": spec});
    let metadata = json!({"name": "x", "uid": "x1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
    let claim = json!({"metadata": metadata, "spec": {"volumeName": "v"}});
    let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim)]);
    let (options, real) = testing::options(root);
    ContainerSetup::new(api.client(), Arc::new(options), real)
}

/// A pod with one container in the list `containers`, which names the claim's volume in `field`.
fn pod(containers: &str, field: &str) -> Pod {
    let spec = json!({containers: [{"name": "c", field: [{"name": "d"}]}], "securityContext": {"fsGroup": 1234},
        "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]});
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u1"}, "spec": spec})).unwrap()
}
