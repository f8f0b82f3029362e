//! Static pods and the search for orphans.

use super::*;
use crate::container_setup::storage::IMAGE;
use crate::static_pods::Files;
use crate::volumes::{pod_folder, volume_folder};
use std::fs;
use std::path::{Path, PathBuf};

fn write_manifest(path: &Path) {
    let spec = json!({"containers": [{"name": "c", "image": "web"}]});
    fs::write(path, json!({"kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string()).unwrap();
}

fn options_with_manifest(root: &Path, manifest: &Path) -> Options {
    let mut options = options(root).0;
    let fields = format!("cgroupsPerQOS: false\nevictionHard: {{}}\nstaticPodPath: {}", manifest.display());
    options.real.as_mut().unwrap().kubelet = kubelet_config(&fields).unwrap().into();
    options
}

/// Restores the manifest of an orphan after its removal has met `fault`, and waits until the pod starts. Returns the path of
/// a file in the orphan's folder.
async fn restore_orphan(root: &Path, fault: Fault, supervisor: &Supervisor) -> PathBuf {
    let (backup, manifest) = (root.join("backup.json"), root.join("manifest.json"));
    write_manifest(&backup);
    let orphan = Files::default().scan(&backup, "n1").remove(0);
    fs::create_dir_all(volume_folder(root, uid(&orphan), IMAGE, "v")).unwrap();
    let file = pod_folder(root, uid(&orphan)).join("file");
    fs::write(&file, "").unwrap();

    let (api, runtime) = (FakeApi::new([("nodes", node())]), FaultyRuntime::new());
    runtime.inject("unmount_image", fault);
    let options = options_with_manifest(root, &manifest);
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

#[tokio::test(start_paused = true)]
async fn a_later_search_for_orphans_keeps_the_pods_that_came_after_the_list() {
    let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    let (api, manifest) = (FakeApi::new([("nodes", node())]), root.path().join("manifest.json"));
    let options = options_with_manifest(root.path(), &manifest);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("list_pod_sandboxes")).await;
    write_manifest(&manifest);
    until(|| runtime.created().len() == 1).await;
    let mut new = pod("new");
    new["spec"]["enableServiceLinks"] = json!(false);
    api.change("pods", new);
    until(|| runtime.created().len() == 2).await;

    let left = pod_folder(root.path(), "left");
    fs::create_dir_all(&left).unwrap();
    until(|| !left.exists()).await;
    assert!(!runtime.was_called("stop_pod_sandbox"));
    assert_eq!(["pods", "logs"].map(|name| file_names(&root.path().join(name)).len()), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_pod_gets_the_new_uid_of_its_node() {
    let (root, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let manifest = root.path().join("manifest.json");
    write_manifest(&manifest);
    let node = |uid: &str| json!({"metadata": {"name": "n1", "uid": uid, "resourceVersion": "10"}});
    let (api, options) = (FakeApi::new([("nodes", node("old"))]), options_with_manifest(root.path(), &manifest));
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    let owns_mirror = |uid: &str| {
        let mut mirrors = api.writes().into_iter().filter(|write| write.path.ends_with("/pods"));
        mirrors.any(|write| write.body["metadata"]["ownerReferences"][0]["uid"] == uid)
    };
    until(|| owns_mirror("old")).await;
    api.change("nodes", node("new"));
    until(|| owns_mirror("new")).await;
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_is_kept_until_its_manifest_can_be_read() {
    for unreadable in ["manifests", "manifests/p.json"] {
        let (root, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let (root, link) = (root.path(), root.path().join(unreadable));
        write_manifest(&root.join("backup.json"));
        let pod = Files::default().scan(&root.join("backup.json"), "n1").remove(0);
        let [of_static, of_other] = [uid(&pod), "other"].map(|uid| pod_folder(root, uid));
        for folder in [&of_static, &of_other, link.parent().unwrap()] {
            fs::create_dir_all(folder).unwrap();
        }
        // A loop of links is unreadable even for the root user.
        std::os::unix::fs::symlink(&link, &link).unwrap();
        let (api, options) = (FakeApi::new([("nodes", node())]), options_with_manifest(root, &root.join("manifests")));
        start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| !of_other.exists()).await;
        // The paused clock advances only when no work is left.
        let removed = tokio::time::timeout(Duration::from_secs(120), until(|| !of_static.exists())).await;
        assert!(removed.is_err(), "{unreadable}");
        fs::remove_file(link).unwrap();
        until(|| !of_static.exists()).await;
        supervisor.shut_down();
    }
}

#[tokio::test(start_paused = true)]
async fn other_files_do_not_keep_the_pod_of_a_changed_or_deleted_manifest() {
    for is_changed in [true, false] {
        let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
        let (manifests, other) = (root.path().join("manifests"), root.path().join("manifests/other"));
        fs::create_dir(&manifests).unwrap();
        if is_changed {
            write_manifest(&manifests.join("p.json"));
            std::os::unix::fs::symlink(&other, &other).unwrap();
        } else {
            fs::File::create(other).unwrap().set_len(11 << 20).unwrap();
        }
        let (name, namespace, uid) = ("p-n1".to_owned(), "default".to_owned(), "0".repeat(32));
        let old = node_cri::SandboxConfig { name, namespace, uid, ..Default::default() };
        node_cri::Runtime::run_pod_sandbox(&runtime, &old).await.unwrap();
        let (api, options) = (FakeApi::new([("nodes", node())]), options_with_manifest(root.path(), &manifests));
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| runtime.was_called("remove_pod_sandbox")).await;
        supervisor.shut_down();
    }
}

#[tokio::test(start_paused = true)]
async fn a_manifest_that_changed_while_the_agent_was_stopped_replaces_its_pod_without_the_api_server() {
    let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    let manifest = root.path().join("p.json");
    write_manifest(&manifest);
    let (name, namespace, uid) = ("p-n1".to_owned(), "default".to_owned(), "0".repeat(32));
    let old = SandboxConfig { name, namespace, uid, ..Default::default() };
    runtime.inner.run_pod_sandbox(&old).await.unwrap();
    let (api, options) = (FakeApi::new([]), options_with_manifest(root.path(), &manifest));
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("run_pod_sandbox")).await;
    assert!(runtime.inner.list_pod_sandboxes(Some(&old.uid)).await.unwrap().iter().all(|sandbox| !sandbox.ready));
    supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn the_old_version_of_a_static_pod_is_stopped_although_its_sandbox_has_ended() {
    let (root, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    let manifest = root.path().join("p.json");
    write_manifest(&manifest);
    let (name, namespace, uid) = ("p-n1".to_owned(), "default".to_owned(), "0".repeat(32));
    let old = SandboxConfig { name, namespace, uid, ..Default::default() };
    run_in_dead_sandbox(&runtime, &old).await;
    let (api, options) = (FakeApi::new([]), options_with_manifest(root.path(), &manifest));
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| runtime.was_called("run_pod_sandbox")).await;
    assert!(!has_running_containers(&runtime, &old.uid).await);
    supervisor.shut_down();
}
