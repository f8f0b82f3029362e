//! Updates and removal of the volumes of pods.

use super::*;
use sha2::{Digest, Sha256};

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_running_pod_are_updated_after_a_restart_of_the_agent() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    let items = json!([{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]);
    pod["spec"]["volumes"] = json!([{"name": "v", "downwardAPI": {"items": items}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    until(|| folder.path().join("pods/p/volumes/kubernetes.io~downward-api/v/name").exists()).await;
}

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_pod_that_has_ended_are_removed() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    pod["status"]["phase"] = json!("Failed");
    let [volumes, message] =
        ["volumes/kubernetes.io~empty-dir/v", "containers/c"].map(|name| folder.path().join("pods/p").join(name));
    for folder in [&volumes, &message] {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("0"), "x").unwrap();
    }
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    until(|| !volumes.exists()).await;
    assert!(message.join("0").exists(), "the termination message is still part of the pod's status");
}

#[tokio::test(start_paused = true)]
async fn the_network_files_of_a_pod_that_has_ended_are_emptied() {
    let (folder, mut runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    runtime.sandboxes_folder = Some(folder.path().to_owned());
    // The sandbox has no containers left.
    run_containers(&runtime, "p", &[], "web").await;
    let sandbox = folder.path().join(&runtime.inner.list_pod_sandboxes(None).await.unwrap()[0].id);
    let files = [folder.path().join("pods/p/etc-hosts"), sandbox.join("hostname"), sandbox.join("resolv.conf")];
    let volume = folder.path().join("pods/p/volumes/kubernetes.io~empty-dir/v/file");
    for file in files.iter().chain([&volume]) {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "written by a container").unwrap();
    }
    let lease = crate::testing::Lease::take(&files[0]);
    pod["status"]["phase"] = json!("Failed");
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let are_empty = || files.each_ref().map(|file| file.metadata().unwrap().len() == 0);
    until(|| !volume.exists()).await;
    assert_eq!(are_empty(), [false, true, true], "the lease delays nothing else");
    drop(lease);
    until(|| are_empty() == [true; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_stopped_without_an_update_of_its_volumes() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["volumes"] = json!([{"name": "v", "configMap": {"name": "x", "optional": true}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| (write.body["status"]["phase"] == "Running").then_some(())).await;
    api.hang();
    pod["metadata"]["labels"] = json!({"makes": "an-update-due"});
    delete(&mut pod);
    api.change("pods", pod);
    assert!(time_until_end(&runtime, "c").await < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_interrupts_work_in_volumes_that_hangs() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["volumes"] = json!([{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    run_containers(&runtime, "p", &["c"], "web").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod.clone())]);
    api.hang_at("/token");
    let _node = start_real_node(&api, &runtime).await;
    until(|| api.writes().iter().any(|write| write.path.ends_with("/token"))).await;
    delete(&mut pod);
    api.change("pods", pod);
    assert!(time_until_end(&runtime, "c").await < Duration::from_secs(5));
}

fn pod_with_claim(name: &str) -> Value {
    let mut pod = pod("p");
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    pod
}

/// Starts a node whose pod waits for the claim `c`. `period` is the driver's `nodeAllocatableUpdatePeriodSeconds`.
async fn with_failed_attachment(period: Option<u32>, code: tonic::Code) -> (FakeApi, Supervisor, tempfile::TempDir) {
    let (folder, pod) = (tempfile::tempdir().unwrap(), pod_with_claim("c"));
    // A driver on a socket does not work with the paused clock, so the test writes the record of the waiting volume.
    let record =
        json!({"podUID": "p", "specVolID": "v", "driverName": "d", "volumeHandle": "h", "attachRequired": true});
    let volume = folder.path().join("pods/p/volumes/kubernetes.io~csi/v");
    std::fs::create_dir_all(&volume).unwrap();
    std::fs::write(volume.join("vol_data.json"), record.to_string()).unwrap();
    let name = format!("csi-{}", hex::encode(Sha256::digest("hdn1")));
    let status = json!({"attached": false, "attachError": {"errorCode": code as i32}});
    let api = FakeApi::new([
        ("nodes", node()),
        ("pods", pod),
        ("csidrivers", json!({"metadata": {"name": "d"}, "spec": {"nodeAllocatableUpdatePeriodSeconds": period}})),
        ("volumeattachments", json!({"metadata": {"name": name}, "status": status})),
    ]);
    let (runtime, supervisor) = (Arc::new(FaultyRuntime::new()), Supervisor::new());
    start(api.client(), options(folder.path()).0, runtime, Duration::ZERO, &supervisor).await.unwrap();
    (api, supervisor, folder)
}

#[tokio::test(start_paused = true)]
async fn a_pod_fails_if_its_attachment_keeps_exceeding_the_limit_of_the_node() {
    use tonic::Code::{Internal, ResourceExhausted};
    for (period, code, fails) in
        [(None, ResourceExhausted, false), (Some(10), Internal, false), (Some(10), ResourceExhausted, true)]
    {
        let (api, supervisor, _folder) = with_failed_attachment(period, code).await;
        for expected in [None, fails.then(|| json!("VolumeAttachmentLimitExceeded"))] {
            let failed = api.until(|write| {
                (write.body["status"]["phase"] == "Failed").then(|| write.body["status"]["reason"].clone())
            });
            assert_eq!(
                tokio::time::timeout(Duration::from_secs(100), failed).await.ok(),
                expected,
                "{period:?} {code:?}"
            );
        }
        supervisor.shut_down();
    }
}

#[tokio::test(start_paused = true)]
async fn a_changing_error_does_not_postpone_the_failure_at_the_limit_of_attachments() {
    let (api, _supervisor, _folder) = with_failed_attachment(Some(10), tonic::Code::ResourceExhausted).await;
    let until_failed = || {
        let failed =
            api.until(|write| (write.body["status"]["reason"] == "VolumeAttachmentLimitExceeded").then_some(()));
        tokio::time::timeout(Duration::from_secs(100), failed)
    };
    until_failed().await.unwrap_err();
    // The error contains the name of the claim.
    api.change("pods", pod_with_claim("renamed"));
    until_failed().await.unwrap();
    assert!(api.writes().iter().any(|write| write.body.to_string().contains("/renamed")));
}
