//! Access to private images, images as volumes, and removal of unused ones.

use super::*;
use crate::testing::plugin::{Plugin, respond};

/// A server with the pod `p` of the namespace `a`, which pulls its image with credentials.
fn api_with_private_image() -> FakeApi {
    let mut owner = pod("p");
    owner["spec"]["enableServiceLinks"] = json!(false);
    owner["spec"]["imagePullSecrets"] = json!([{"name": "s"}]);
    FakeApi::new([("nodes", node()), ("pods", owner), ("secrets", pull_secret("1", "p"))])
}

fn pull_secret(uid: &str, password: &str) -> Value {
    let config = json!({"docker.io": {"username": "u", "password": password}}).to_string();
    let credentials = k8s_openapi::ByteString(config.into_bytes());
    json!({"metadata": {"name": "s", "uid": uid}, "type": "kubernetes.io/dockercfg", "data": {".dockercfg": credentials}})
}

/// A pod with the name of its namespace that never pulls its image.
fn pod_without_pull(namespace: &str) -> Value {
    let mut pod = pod(namespace);
    pod["metadata"]["namespace"] = json!(namespace);
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");
    pod
}

/// Waits until the container of a pod is `running` or has `ErrImageNeverPull`.
async fn outcome_without_pull(api: &FakeApi, name: &str) -> &'static str {
    let outcome = |write: &Write| {
        let state = write.body["status"]["containerStatuses"][0]["state"].to_string();
        let is_own = write.path.ends_with(&format!("/pods/{name}/status"));
        ["running", "ErrImageNeverPull"].into_iter().find(|word| is_own && state.contains(word))
    };
    api.until(outcome).await
}

#[tokio::test(start_paused = true)]
async fn a_private_image_is_not_available_to_other_namespaces() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_private_image());
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    api.change("pods", pod_without_pull("b"));
    assert_eq!(outcome_without_pull(&api, "b").await, "ErrImageNeverPull");
}

#[tokio::test(start_paused = true)]
async fn a_private_image_stays_private_if_its_tag_moves_right_after_the_pull() {
    let (mut runtime, api) = (FaultyRuntime::new(), api_with_private_image());
    runtime.moved_tag = Some(("web", "newer"));
    runtime.inner.pull_image("newer", None).await.unwrap();
    let (folder, first) = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    first.shut_down();
    first.wait(Duration::from_secs(600)).await;

    runtime.moved_tag = None;
    let (api, second) = (FakeApi::new([("nodes", node()), ("pods", pod_without_pull("b"))]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &second).await.unwrap();
    assert_eq!(outcome_without_pull(&api, "b").await, "ErrImageNeverPull");
}

#[tokio::test(start_paused = true)]
async fn a_private_image_needs_the_secret_or_the_credentials_of_its_pull() {
    for (case, namespace, secret, wanted) in [
        ("deleted", "a", json!({}), "ErrImageNeverPull"),
        ("replaced", "a", pull_secret("2", "other"), "ErrImageNeverPull"),
        ("rotated", "a", pull_secret("1", "other"), "running"),
        ("copied", "b", pull_secret("2", "p"), "running"),
    ] {
        let (runtime, api) = (FaultyRuntime::new(), api_with_private_image());
        let (folder, first) = start_real_node(&api, &runtime).await;
        until(|| has_container(&runtime, 0)).await;
        first.shut_down();
        first.wait(Duration::from_secs(600)).await;

        let mut pod = pod_without_pull(namespace);
        pod["spec"]["imagePullSecrets"] = json!([{"name": "s"}]);
        let (api, second) = (FakeApi::new([("nodes", node()), ("pods", pod), ("secrets", secret)]), Supervisor::new());
        start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &second).await.unwrap();
        assert_eq!(outcome_without_pull(&api, namespace).await, wanted, "{case}");
        second.shut_down();
        second.wait(Duration::from_secs(600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_has_the_image_name_and_the_log_folder_that_cri_o_needs() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_private_image());
    let (folder, _agent) = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    assert_eq!(runtime.created()[0].image_reference, "web");
    assert!(folder.path().join("logs/a_p_p/c").is_dir());
}

#[tokio::test(start_paused = true)]
async fn a_private_image_stays_private_if_the_agent_ends_during_its_pull() {
    let (runtime, api) = (FaultyRuntime::new(), api_with_private_image());
    runtime.inject("pull_image", Fault::Hangs);
    let (folder, first) = start_real_node(&api, &runtime).await;
    until(|| runtime.was_called("pull_image")).await;
    runtime.inner.pull_image("web", None).await.unwrap();
    first.shut_down();
    first.wait(Duration::from_secs(600)).await;

    let (api, second) = (FakeApi::new([("nodes", node()), ("pods", pod_without_pull("b"))]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &second).await.unwrap();
    assert_eq!(outcome_without_pull(&api, "b").await, "ErrImageNeverPull");
}

// The clock is not paused, because the time limit of the plugin would end at once.
// proves: KL-18
#[tokio::test]
async fn an_image_that_is_pulled_with_credentials_of_the_node_is_available_to_all_namespaces() {
    let with_image = |mut pod: Value, policy: &str| {
        pod["spec"]["containers"][0] = json!({"name": "c", "image": "a.registry.test/web", "imagePullPolicy": policy});
        pod
    };
    let auth = json!({"a.registry.test": {"username": "robot", "password": "p"}});
    let plugin = Plugin::new(&respond(json!({"cacheKeyType": "Image", "auth": auth})));
    let (folder, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    let (options, mut real) = options(folder.path());
    real.credential_providers = Arc::new(plugin.providers(json!({})).unwrap());
    let api = FakeApi::new([("nodes", node()), ("pods", with_image(pod_without_pull("a"), "IfNotPresent"))]);
    let options = Options { real: Some(real), ..options };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| has_container(&runtime, 0)).await;
    assert_eq!(runtime.pull_users.lock().clone(), ["robot"]);
    api.change("pods", with_image(pod_without_pull("b"), "Never"));
    assert_eq!(outcome_without_pull(&api, "b").await, "running");
}

#[tokio::test(start_paused = true)]
async fn a_slow_pull_tries_no_further_credentials_after_an_hour() {
    let mut owner = pod("p");
    owner["spec"]["enableServiceLinks"] = json!(false);
    owner["spec"]["containers"][0]["image"] = json!("missing");
    owner["spec"]["imagePullSecrets"] = json!([{"name": "1"}, {"name": "2"}, {"name": "3"}]);
    let [first, second, third] = ["1", "2", "3"].map(|name| {
        let mut secret = pull_secret(name, name);
        secret["metadata"]["name"] = json!(name);
        ("secrets", secret)
    });
    let api = FakeApi::new([("nodes", node()), ("pods", owner), first, second, third]);
    let runtime = FaultyRuntime::new();
    runtime.inject("pull_image", Fault::Takes(Duration::from_secs(31 * 60)));
    let _node = start_real_node(&api, &runtime).await;
    api.until(|write| write.body["status"].to_string().contains("ErrImagePull").then_some(())).await;
    assert_eq!(runtime.pull_users.lock().len(), 2);
}

/// Starts a node whose pull of the private image `web` never ends.
async fn start_endless_pull() -> (FaultyRuntime, FakeApi, (tempfile::TempDir, Supervisor)) {
    let (runtime, api) = (FaultyRuntime::new(), api_with_private_image());
    runtime.inject("pull_image", Fault::Hangs);
    let node = start_real_node(&api, &runtime).await;
    until(|| runtime.was_called("pull_image")).await;
    (runtime, api, node)
}

/// Deletes the pod that pulls, and lets a minute pass.
async fn abandon_pull(api: &FakeApi) {
    api.remove("pods", pod("p"));
    tokio::time::sleep(Duration::from_secs(60)).await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_pull_does_not_lock_an_image_that_is_imported_later() {
    let (runtime, api, _node) = start_endless_pull().await;
    abandon_pull(&api).await;
    runtime.inner.pull_image("web", None).await.unwrap();
    api.change("pods", pod_without_pull("b"));
    assert_eq!(outcome_without_pull(&api, "b").await, "running");
}

#[tokio::test(start_paused = true)]
async fn a_pull_that_cannot_be_recorded_locks_only_its_own_image() {
    let (runtime, api, (folder, _supervisor)) = start_endless_pull().await;
    // No record can be written below a file, as on a full disk.
    let records = folder.path().join("pulled-images");
    std::fs::remove_dir_all(&records).unwrap();
    std::fs::write(&records, "").unwrap();
    runtime.inner.pull_image("web", None).await.unwrap();
    abandon_pull(&api).await;
    runtime.inner.pull_image("imported", None).await.unwrap();
    for (namespace, image, wanted) in [("b", "imported", "running"), ("c", "web", "ErrImageNeverPull")] {
        let mut pod = pod_without_pull(namespace);
        pod["spec"]["containers"][0]["image"] = json!(image);
        api.change("pods", pod);
        let outcome = tokio::time::timeout(Duration::from_secs(600), outcome_without_pull(&api, namespace));
        assert_eq!(outcome.await, Ok(wanted));
    }
}

/// Starts an agent that removes images after a minute without use, and waits for the container of its pod `a`.
async fn start_collecting(root: &std::path::Path, runtime: &FaultyRuntime, supervisor: &Supervisor) -> FakeApi {
    let (mut options, mut real) = options(root);
    real.kubelet = kubelet_config("cgroupsPerQOS: false\nevictionHard: {}\nimageMaximumGCAge: 1m").unwrap().into();
    options.real = Some(real);
    let api = FakeApi::new([("nodes", node()), ("pods", pod_without_pull("a"))]);
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, supervisor).await.unwrap();
    until(|| has_container(runtime, 0)).await;
    api
}

/// The fake runtime reports no digests, like containerd for an image with a manifest of schema 1.
#[tokio::test(start_paused = true)]
async fn a_pulled_image_without_a_digest_is_collected_and_an_imported_one_is_not() {
    let (folder, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    for image in ["web", "imported"] {
        runtime.inner.pull_image(image, None).await.unwrap();
    }
    let api = start_collecting(folder.path(), &runtime, &supervisor).await;
    let mut pulling = pod_without_pull("b");
    pulling["spec"]["containers"][0] = json!({"name": "c", "image": "pulled"});
    api.change("pods", pulling.clone());
    assert_eq!(outcome_without_pull(&api, "b").await, "running");
    api.remove("pods", pulling);
    let is_present = |image: &str| runtime.inner.image_status(image).now_or_never().unwrap().unwrap().is_some();
    until(|| !is_present("pulled")).await;
    assert!(is_present("imported"));
}

#[tokio::test(start_paused = true)]
async fn the_image_of_a_mounted_volume_is_not_collected_although_no_pod_names_it() {
    let (folder, runtime, supervisor) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), Supervisor::new());
    runtime.inner.pull_image("web", None).await.unwrap();
    let api = start_collecting(folder.path(), &runtime, &supervisor).await;
    let mut pulling = pod_without_pull("b");
    pulling["spec"]["containers"] = json!([{"name": "c", "image": "mounted"}, {"name": "d", "image": "unused"}]);
    api.change("pods", pulling.clone());
    let id = |image: &str| runtime.inner.image_status(image).now_or_never().unwrap().unwrap().map(|image| image.id);
    until(|| id("mounted").is_some() && id("unused").is_some()).await;
    // As after the tag in the pod has moved to another image.
    let pod = std::fs::read_dir(folder.path().join("pods")).unwrap().flatten().map(|entry| entry.path()).min().unwrap();
    let volumes = pod.join("volumes/kubernetes.io~image");
    std::fs::create_dir_all(&volumes).unwrap();
    std::fs::write(volumes.join("v.id"), id("mounted").unwrap()).unwrap();
    api.remove("pods", pulling);
    until(|| id("unused").is_none()).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(id("mounted").is_some());
}

#[tokio::test(start_paused = true)]
async fn the_access_to_an_image_is_checked_for_the_id_that_the_container_gets() {
    use sha2::{Digest, Sha256};
    let (runtime, api) = (FaultyRuntime::new(), FakeApi::new([("nodes", node()), ("pods", pod_without_pull("b"))]));
    let id = runtime.inner.pull_image("web", None).await.unwrap();
    runtime.inject("image_status", Fault::Takes(Duration::from_secs(30)));
    let (folder, _agent) = start_real_node(&api, &runtime).await;
    until(|| api.writes().iter().any(|write| write.body["reason"] == "Pulled")).await;
    // From now on the name leads to a private image, as after a pull by another namespace.
    std::fs::create_dir_all(folder.path().join(format!("pulled-images/{}", hex::encode(Sha256::digest(id))))).unwrap();
    assert_eq!(outcome_without_pull(&api, "b").await, "ErrImageNeverPull");
}

#[tokio::test(start_paused = true)]
async fn a_private_image_is_pulled_while_images_cannot_be_listed() {
    let runtime = FaultyRuntime::new();
    runtime.inner.pull_image("web", None).await.unwrap();
    let api = FakeApi::new([("nodes", node()), ("pods", pod_without_pull("b")), ("secrets", pull_secret("1", "p"))]);
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 0)).await;
    runtime.inject("list_images", Fault::KeepsFailing);
    runtime.inject("pull_image", Fault::Hangs);
    let mut owner = pod("p");
    owner["spec"]["containers"][0]["image"] = json!("private");
    owner["spec"]["imagePullSecrets"] = json!([{"name": "s"}]);
    api.change("pods", owner);
    until(|| runtime.was_called("pull_image")).await;
    runtime.inner.pull_image("private", None).await.unwrap();
    for (namespace, image, wanted) in [("c", "web", "running"), ("d", "private", "ErrImageNeverPull")] {
        let mut pod = pod_without_pull(namespace);
        pod["spec"]["containers"][0]["image"] = json!(image);
        api.change("pods", pod);
        assert_eq!(outcome_without_pull(&api, namespace).await, wanted);
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_mount_of_an_image_volume_is_repeated() {
    use crate::volumes::{mounts, volume_folder};
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    for is_complete in [true, false] {
        let (root, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
        pod["spec"]["enableServiceLinks"] = json!(false);
        pod["spec"]["volumes"] = json!([{"name": "i", "image": {"reference": "web"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "i", "mountPath": "/i"}]);
        let folder = volume_folder(root.path(), "p", "image", "i");
        std::fs::create_dir_all(&folder).unwrap();
        mounts::memory(&folder, 0o700, None, None).unwrap();
        if is_complete {
            std::fs::write(folder.with_added_extension("id"), "web").unwrap();
        }
        let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
        let options = options(root.path()).0;
        start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        until(|| !runtime.created().is_empty()).await;
        supervisor.shut_down();
        mounts::unmount_all(&folder).unwrap();
        assert_eq!(runtime.was_called("mount_image"), !is_complete);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_does_not_fail_while_the_image_of_its_container_is_replaced() {
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["enableServiceLinks"] = json!(false);
    run_containers(&runtime, "p", &["c"], "old").await;
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _node = start_real_node(&api, &runtime).await;
    until(|| has_container(&runtime, 1)).await;
    assert!(api.writes().iter().all(|write| write.body["status"]["phase"] != "Failed"));
}
