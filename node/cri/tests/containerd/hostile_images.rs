//! Images from the registry of an attacker.

use super::remove_sandbox;
use node_cri::image::{Importer, PAUSE_IMAGE, tar};
use node_cri::{Client, ContainerConfig, ContainerState, Runtime, SandboxConfig};
use parking_lot::Mutex;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

pub(super) async fn the_folder_of_a_volume_in_an_image_is_known(client: &Client, pod: &SandboxConfig) {
    let (registry, sandbox) = (Registry::start(), client.run_pod_sandbox(pod).await.unwrap());
    let image = client.pull_image(&registry.tag("volume", &registry.image("", "TERM")), None).await.unwrap();
    let id = run(client, &sandbox, pod, "volume", image).await;
    client.exec_sync(&id, &["/bin/busybox", "touch", "/data/file"].map(str::to_owned), super::STEP_MAX).await.unwrap();
    let volumes = client.volumes_folder(&id).unwrap();
    assert!(std::fs::read_dir(volumes).unwrap().any(|volume| volume.unwrap().path().join("file").exists()));
    assert!(client.sandbox_folder(&sandbox).unwrap().join("hostname").exists());
    remove_sandbox(client, &sandbox).await;
}

pub(super) async fn deeply_nested_folders_are_removed_with_their_container(
    client: &Client,
    pod: &SandboxConfig,
    directory: &Path,
) {
    // With fewer file descriptors than levels, containerd cannot remove the folders itself.
    let socket = UnixStream::connect(directory.join("containerd.sock")).unwrap();
    let containerd = Some(socket_peercred(socket).unwrap().pid);
    prlimit(containerd, Resource::Nofile, Rlimit { current: Some(1024), ..getrlimit(Resource::Nofile) }).unwrap();
    let (registry, sandbox) = (Registry::start(), client.run_pod_sandbox(pod).await.unwrap());
    let image = client.pull_image(&registry.tag("deep", &registry.image("", "TERM")), None).await.unwrap();
    let [layer, volume] = ["/nested", "/data/nested"].map(|top| top.to_owned() + &"/d".repeat(1200));
    let nest = ["/bin/busybox", "mkdir", "-p", &layer, &volume].map(str::to_owned);
    let ids = [run(client, &sandbox, pod, "a", image.clone()).await, run(client, &sandbox, pod, "b", image).await];
    for id in &ids {
        assert_eq!(client.exec_sync(id, &nest, super::STEP_MAX).await.unwrap().exit_code, 0);
    }
    let count = || {
        let found = Command::new("find").arg(directory.join("root")).args(["-name", "nested", "-prune"]).output();
        found.unwrap().stdout.lines().count()
    };
    client.stop_pod_sandbox(&sandbox).await.unwrap();
    assert_eq!(count(), 4);
    assert_eq!((client.remove_container(&ids[0]).await.is_ok(), count()), (true, 2));
    assert_eq!((client.remove_pod_sandbox(&sandbox).await.is_ok(), count()), (true, 0));
}

pub(super) async fn an_invalid_stop_signal_does_not_keep_a_container_running(client: &Client, pod: &SandboxConfig) {
    let (registry, sandbox) = (Registry::start(), client.run_pod_sandbox(pod).await.unwrap());
    let mut states = Vec::new();
    for (name, signal) in [("name", "NOPE"), ("number", "999"), ("long", &"X".repeat(20_000))] {
        let image = client.pull_image(&registry.tag(name, &registry.image("", signal)), None).await.unwrap();
        let id = run(client, &sandbox, pod, name, image).await;
        let _ = client.stop_container(&id, Duration::from_secs(1)).await;
        states.push(client.container_status(&id).await.unwrap().state);
    }
    remove_sandbox(client, &sandbox).await;
    assert_eq!(states, [ContainerState::Exited; 3]);
}

pub(super) async fn a_moved_tag_does_not_replace_the_files_of_another_image(
    client: &Client,
    pod: &SandboxConfig,
    directory: &Path,
) {
    let registry = Registry::start();
    let good = registry.image("good", "TERM");
    let victim = registry.tag("victim", &good);
    let image = client.pull_image(&victim, None).await.unwrap();
    let mut ctr = Command::new("ctr");
    ctr.arg("-a").arg(directory.join("containerd.sock")).args([
        "-n",
        "k8s.io",
        "images",
        "tag",
        "--force",
        &victim,
        PAUSE_IMAGE,
    ]);
    assert!(ctr.status().unwrap().success());
    super::until(|| async { client.image_status(PAUSE_IMAGE).await.unwrap().filter(|pause| pause.id == image) })
        .await
        .unwrap();

    client.pull_image(&registry.tag("attacker", &good), None).await.unwrap();
    let evil = registry.incomplete_index(&registry.image("evil", "TERM"));
    let _ = client.pull_image(&registry.tag("attacker", &evil), None).await;

    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    let container = run(client, &sandbox, pod, "victim", image.clone()).await;
    let tasks = directory.join("state/io.containerd.runtime.v2.task/k8s.io");
    let contents =
        [&sandbox, &container].map(|id| std::fs::read_to_string(tasks.join(id).join("rootfs/content")).unwrap());
    let reported = client.container_status(&container).await.unwrap().image_ref;
    remove_sandbox(client, &sandbox).await;
    assert_eq!(contents, ["good", "good"]);

    let digest = victim.replace(":victim", &format!("@{}", good["digest"].as_str().unwrap()));
    assert_eq!(reported, digest);
    assert_eq!(client.image_status(&image).await.unwrap().unwrap().digests, [digest]);
    client.remove_image(&image).await.unwrap();
    assert!(client.image_status(&image).await.unwrap().is_none());
}

pub(super) async fn a_failed_pull_does_not_block_an_image_without_a_pin(
    client: &Client,
    pod: &SandboxConfig,
    directory: &Path,
) {
    let (registry, without_pins) = (Registry::start(), Client::connect(&directory.join("containerd.sock")));
    let manifest = registry.image("unpinned", "TERM");
    let image = without_pins.pull_image(&registry.tag("victim", &manifest), None).await.unwrap();
    let _ = client.pull_image(&registry.tag("attacker", &registry.incomplete_index(&manifest)), None).await;
    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    run(client, &sandbox, pod, "victim", image).await;
    remove_sandbox(client, &sandbox).await;
}

/// The `ctr` of this test adds no names. For the client, that is the same as a blocked event loop in CRI.
pub(super) async fn without_a_pin_a_container_starts_only_with_the_files_of_its_image(
    client: &Client,
    importer: &Importer,
    pod: &SandboxConfig,
) {
    let ctr = importer.socket.with_file_name("ctr-without-tag");
    let script = format!("#!/bin/sh\n[ \"$6\" = tag ] || exec {} \"$@\"\n", importer.ctr.display());
    std::fs::write(&ctr, script).unwrap();
    std::fs::set_permissions(&ctr, std::fs::Permissions::from_mode(0o755)).unwrap();
    let (registry, without_pins) = (Registry::start(), Client::connect(&importer.socket));
    let blocked = without_pins.clone().supervised(Importer { ctr, ..importer.clone() }, |_| Ok(()));
    let mut configs = Vec::new();
    for name in ["intact", "replaced"] {
        let image = without_pins.pull_image(&registry.tag(name, &registry.image(name, "TERM")), None).await.unwrap();
        configs.push(ContainerConfig { name: name.to_owned(), image, ..ContainerConfig::default() });
    }
    let evil = registry.incomplete_index(&registry.image("foreign", "TERM"));
    let _ = without_pins.pull_image(&registry.tag("replaced", &evil), None).await;

    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    let create = |number: usize| blocked.create_container(&sandbox, &configs[number], pod);
    let (intact, replaced) = tokio::join!(create(0), create(1));
    let created = client.list_containers(Some(&pod.uid)).await.unwrap();
    remove_sandbox(client, &sandbox).await;
    assert_eq!(Vec::from_iter(created.into_iter().map(|container| container.id)), [intact.unwrap()]);
    assert!(replaced.unwrap_err().message.contains("files of another image"));
}

pub(super) async fn a_forged_manifest_does_not_block_an_image_volume(client: &Client, directory: &Path) {
    let (registry, target) = (Registry::start(), directory.join("volume"));
    let image = client.pull_image(&registry.tag("victim", &registry.image("mounted", "TERM")), None).await.unwrap();
    let mut forged: Value = serde_json::from_slice(&registry.blobs.lock()["victim"].1).unwrap();
    forged["layers"].as_array_mut().unwrap().push(registry.blob("unknown", "a"));
    let _ = client
        .pull_image(&registry.tag("attacker", &registry.blob("manifest.v1+json", forged.to_string())), None)
        .await;
    std::fs::create_dir(&target).unwrap();
    client.mount_image(&image, &target).await.unwrap();
    assert_eq!(std::fs::read_to_string(target.join("content")).unwrap(), "mounted");
    client.unmount_image(&target).await.unwrap();
}

async fn run(client: &Client, sandbox: &str, pod: &SandboxConfig, name: &str, image: String) -> String {
    let config = ContainerConfig { name: name.to_owned(), image, ..ContainerConfig::default() };
    let id = client.create_container(sandbox, &config, pod).await.unwrap();
    client.start_container(&id).await.unwrap();
    id
}

/// A descriptor and its content.
type Blob = (Value, Vec<u8>);

/// A registry with one repository. It runs until the process ends.
#[derive(Clone)]
struct Registry {
    port: u16,
    /// By digest and by tag.
    blobs: Arc<Mutex<HashMap<String, Blob>>>,
}

impl Registry {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = Self { port: listener.local_addr().unwrap().port(), blobs: Arc::default() };
        let served = registry.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let served = served.clone();
                std::thread::spawn(move || served.respond(&stream));
            }
        });
        registry
    }

    fn respond(&self, mut stream: &TcpStream) -> std::io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        // Some versions of containerd try TLS first.
        if reader.fill_buf()?.first().is_some_and(u8::is_ascii_uppercase) {
            while reader.read_line(&mut head)? > "\r\n".len() {}
        }
        let name = head.split([' ', '?']).nth(1).and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let Some((descriptor, content)) = self.blobs.lock().get(name).cloned() else {
            return stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n");
        };
        let [kind, digest] = ["mediaType", "digest"].map(|key| descriptor[key].as_str().unwrap());
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Type: {kind}\r\nDocker-Content-Digest: {digest}\r\n")?;
        write!(stream, "Content-Length: {}\r\n\r\n", content.len())?;
        stream.write_all(if head.starts_with("GET") { &content } else { &[] })
    }

    /// Adds a blob and returns its descriptor.
    fn blob(&self, kind: &str, content: impl Into<Vec<u8>>) -> Value {
        let content = content.into();
        let digest =
            Sha256::digest(&content).iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"));
        let descriptor =
            json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": content.len()});
        self.blobs.lock().insert(digest, (descriptor.clone(), content));
        descriptor
    }

    /// Adds an image with the file `/content`, and returns the descriptor of its manifest.
    fn image(&self, content: &str, stop_signal: &str) -> Value {
        let mut layer = tar::Writer::default();
        layer.file("bin/busybox", &std::fs::read("/bin/busybox").unwrap(), 0o755).unwrap();
        layer.file("content", content.as_bytes(), 0o644).unwrap();
        let layer = self.blob("layer.v1.tar", layer.finish());
        let config = json!({"architecture": std::env::consts::ARCH, "os": "linux",
            "config": {"Entrypoint": ["/bin/busybox", "sleep", "600"], "StopSignal": stop_signal, "Volumes": {"/data": {}}},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}});
        let config = self.blob("config.v1+json", config.to_string());
        self.blob("manifest.v1+json", json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string())
    }

    /// An index for which containerd changes the names of images, and then fails to compute the size.
    fn incomplete_index(&self, manifest: &Value) -> Value {
        let mut missing = manifest.clone();
        missing["digest"] = format!("sha256:{}", "1".repeat(64)).into();
        missing["platform"] = json!({"os": "linux", "architecture": "s390x"});
        self.blob("index.v1+json", json!({"schemaVersion": 2, "manifests": [missing, manifest]}).to_string())
    }

    /// Points a tag to a blob, and returns the name to pull.
    fn tag(&self, tag: &str, descriptor: &Value) -> String {
        let mut blobs = self.blobs.lock();
        let blob = blobs[descriptor["digest"].as_str().unwrap()].clone();
        blobs.insert(tag.to_owned(), blob);
        format!("localhost:{}/images:{tag}", self.port)
    }
}
