//! Static pods whose manifests return during their removal as orphans.

use super::*;
use crate::container_setup::storage::IMAGE;
use crate::static_pods::Files;
use crate::volumes::{pod_folder, volume_folder};
use std::fs;
use std::path::{Path, PathBuf};

/// Restores the manifest of an orphan after its removal has met `fault`, and waits until the pod starts. Returns the path of
/// a file in the orphan's folder.
async fn restore_orphan(root: &Path, fault: Fault, supervisor: &Supervisor) -> PathBuf {
    let (backup, manifest) = (root.join("backup.json"), root.join("manifest.json"));
    let spec = json!({"containers": [{"name": "c", "image": "web"}]});
    fs::write(&backup, json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string()).unwrap();
    let orphan = Files::default().scan(&backup, "n1").remove(0);
    fs::create_dir_all(volume_folder(root, uid(&orphan), IMAGE, "v")).unwrap();
    let file = pod_folder(root, uid(&orphan)).join("file");
    fs::write(&file, "").unwrap();

    let (api, runtime) = (FakeApi::new([("nodes", node())]), FaultyRuntime::new());
    runtime.inject("unmount_image", fault);
    let mut options = options(root).0;
    let fields = format!("cgroupsPerQOS: false\nevictionHard: {{}}\nstaticPodPath: {}", manifest.display());
    options.real.as_mut().unwrap().kubelet = kubelet_config(&fields).unwrap().into();
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, supervisor).await.unwrap();
    until(|| runtime.was_called("unmount_image")).await;
    fs::rename(backup, manifest).unwrap();
    until(|| runtime.was_called("run_pod_sandbox")).await;
    file
}

#[tokio::test(start_paused = true)]
async fn a_restored_static_pod_is_no_longer_removed_as_an_orphan() {
    let (root, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let file = restore_orphan(root.path(), Fault::Fails, &supervisor).await;
    // The paused clock advances only when no work is left.
    assert!(tokio::time::timeout(Duration::from_secs(120), until(|| !file.exists())).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_restored_static_pod_waits_for_a_running_removal_of_its_folder() {
    let (root, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let file = restore_orphan(root.path(), Fault::Takes(Duration::from_secs(30)), &supervisor).await;
    assert!(!file.exists());
}
