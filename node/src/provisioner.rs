//! Creates and deletes PersistentVolumes that are folders of a node, like the local-path provisioner of k3s.
//!
//! It follows the protocol of external provisioners: the scheduler writes the selected node into a claim, the controller of
//! PersistentVolumes the name of the provisioner, and the process that runs the node creates the volume.

mod class;
mod plan;

use crate::container_setup::storage::make_folder;
use crate::files::tree;
use api_client::events::Level;
use api_client::volumes::{FINALIZER, claim_of, class_of_claim, node_of_volume, volume_name};
use api_client::worker::{self, Next};
use api_client::{Delta, Informer, Key, Queue, Recorder};
use daemon::Supervisor;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, PostParams, Preconditions, WatchParams};
use kube::{Api, Client};
use plan::{Removal, name_for, node_of_claim, removal};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use class::create_class;
pub use plan::NAME;

/// Workers per queue. Claims and removals have separate queues, so that slow removals do not block new claims.
const WORKERS: usize = 4;
/// Time after which the removal of a folder lets the other removals go first.
const REMOVAL_TURN: Duration = Duration::from_secs(10);
/// Time after which a removal checks again whether the claims have been listed.
const LIST_WAIT: Duration = Duration::from_secs(10);
/// Mode of the folder with all volumes. Only root may enter it: containers reach their volumes by mounts.
const ROOT_MODE: u32 = 0o700;
/// Mode of a volume. Every user of a container may write to it.
const VOLUME_MODE: u32 = 0o777;
/// Path of the volumes of simulated nodes, which have no files.
const SIMULATED: &str = "/simulated";

/// The nodes of this process, each with the folder of its volumes; `None` for a simulated node.
pub type Nodes = BTreeMap<String, Option<PathBuf>>;

/// Starts the provisioner. `client` needs the permissions of the ClusterRole `system:persistent-volume-provisioner`.
pub fn start(client: Client, nodes: Nodes, supervisor: &Supervisor) {
    let provisioner = Arc::new(Provisioner {
        claims: Informer::start(Api::all(client.clone()), WatchParams::default(), supervisor),
        volumes: Informer::start(Api::all(client.clone()), WatchParams::default(), supervisor),
        recorder: Recorder::start(client.clone(), NAME, supervisor),
        client,
        nodes,
    });
    let (claims, removals) = (Queue::new("local_path_provisioner"), Queue::new("local_path_removals"));
    let keys = claims.clone();
    provisioner.claims.on_change(move |delta| {
        if node_of_claim(delta.object()).is_some() {
            keys.add(Key::of(delta.object().as_ref()));
        }
    });
    let keys = claims.clone();
    provisioner.volumes.on_change(move |delta| {
        if let Delta::Deleted(volume) = delta
            && let Some(claim) = plan::waiting_claim(volume)
        {
            keys.add(claim);
        }
    });
    let keys = removals.clone();
    provisioner.volumes.on_change(move |delta| {
        if removal(delta.object()) != Removal::Keep {
            keys.add(Key::of(delta.object().as_ref()));
        }
    });
    for queue in [claims, removals] {
        let provisioner = Arc::clone(&provisioner);
        worker::start(&queue, WORKERS, supervisor, move |key| {
            let provisioner = Arc::clone(&provisioner);
            async move { provisioner.reconcile(key).await }
        });
    }
}

struct Provisioner {
    client: Client,
    claims: Arc<Informer<PersistentVolumeClaim>>,
    volumes: Arc<Informer<PersistentVolume>>,
    recorder: Recorder,
    nodes: Nodes,
}

impl Provisioner {
    /// `key` is that of a claim, or of a volume, which has no namespace.
    async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        if key.namespace.is_empty() {
            if let Some(volume) = self.volumes.index().get(&key) {
                return self.remove(&volume).await;
            }
        } else if let Some(claim) = self.claims.index().get(&key) {
            return self.provision(&claim).await;
        }
        Ok(Next::Wait)
    }

    async fn provision(&self, claim: &PersistentVolumeClaim) -> Result<Next, kube::Error> {
        let Some(node) = node_of_claim(claim) else { return Ok(Next::Wait) };
        let Some(root) = self.nodes.get(node) else { return Ok(Next::Wait) };
        let classes: Api<StorageClass> = Api::all(self.client.clone());
        let class = classes.get(class_of_claim(claim)).await?;
        if class.provisioner != NAME {
            // The annotation with the name of the provisioner was not written by the controller, but by a user.
            return Ok(Next::Wait);
        }
        let name = name_for(claim);
        let path = root.as_deref().unwrap_or(Path::new(SIMULATED)).join(&name);
        let prepared = async {
            // After a restore, the folder can have files that were written for another claim.
            let had_files = root.is_some() && has_files(&path).await.map_err(|error| error.to_string())?;
            let policy = if had_files { "Retain" } else { class.reclaim_policy.as_deref().unwrap_or("Delete") };
            let volume = plan::volume(claim, policy, node, &path)?;
            let is_new = self.make(root.as_deref(), &path).await.map_err(|error| error.to_string())?;
            Ok::<_, String>((volume, is_new, had_files))
        }
        .await;
        let (volume, is_new, had_files) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                let class = class.metadata.name.unwrap_or_default();
                let message = format!("failed to provision volume with StorageClass {class:?}: {error}");
                self.recorder.event(claim, Level::Warning, "ProvisioningFailed", message);
                return Ok(Next::Retry);
            }
        };
        let volume: PersistentVolume = serde_json::from_value(volume).map_err(kube::Error::SerdeError)?;
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        match volumes.create(&PostParams::default(), &volume).await {
            Ok(_) => {
                let message = format!("Successfully provisioned volume {name}");
                self.recorder.event(claim, Level::Normal, "ProvisioningSucceeded", message);
                if had_files {
                    let message =
                        format!("the folder of volume {name} already had files, so its reclaim policy is Retain");
                    self.recorder.event(claim, Level::Warning, "VolumeNotEmpty", message);
                }
                Ok(Next::Wait)
            }
            Err(kube::Error::Api(status)) if (400..500).contains(&status.code) => {
                // Nothing else removes a folder without a volume. The volume may exist from an earlier attempt, or on another node,
                // because the owner of a claim can change the selected node. An older folder can be from before a renaming of this node.
                let is_conflict = status.code == 409;
                let is_unused = |stored: kube::Result<Option<PersistentVolume>>| match stored {
                    Ok(None) => true,
                    Ok(Some(stored)) => is_new && node_of_volume(&stored).is_some_and(|owner| owner != node),
                    // An agent may not read the volumes of other nodes.
                    Err(error) => is_new && matches!(error, kube::Error::Api(status) if status.code == 403),
                };
                if root.is_some() && (is_new || !is_conflict) && is_unused(volumes.get_opt(&name).await) {
                    // Fails unless the folder is empty.
                    let _ = fs::remove_dir(&path);
                }
                if is_conflict { Ok(Next::Wait) } else { Err(kube::Error::Api(status)) }
            }
            // The folder stays, since the volume may still be stored.
            Err(error) => Err(error),
        }
    }

    /// Creates the folder of a volume. Returns true if it is new.
    async fn make(&self, root: Option<&Path>, path: &Path) -> io::Result<bool> {
        let Some(root) = root.map(Path::to_owned) else { return Ok(false) };
        let path = path.to_owned();
        let made = tokio::task::spawn_blocking(move || {
            fs::DirBuilder::new().recursive(true).mode(ROOT_MODE).create(root)?;
            let is_new = !path.try_exists()?;
            make_folder(&path, VOLUME_MODE, None)?;
            // Nothing creates the folder again once the volume object exists. `root` may be new too, so its parent is included.
            path.ancestors().take(3).try_for_each(|folder| fs::File::open(folder)?.sync_all())?;
            Ok(is_new)
        });
        made.await.map_err(io::Error::other)?
    }

    async fn remove(&self, volume: &PersistentVolume) -> Result<Next, kube::Error> {
        let Some(root) = node_of_volume(volume).and_then(|node| self.nodes.get(node)) else { return Ok(Next::Wait) };
        let decision = removal(volume);
        if decision == Removal::Keep {
            return Ok(Next::Wait);
        }
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        // The informer can be outdated, as after the restore of a backup. It queues the volume again when it has caught up.
        let agrees = |live: &PersistentVolume| live.metadata.uid == volume.metadata.uid && removal(live) == decision;
        let Some(live) = volumes.get_opt(name).await?.filter(agrees) else { return Ok(Next::Wait) };
        // An incomplete list of claims could lack the one that now has this volume.
        if !self.claims.is_current() {
            return Ok(Next::After(LIST_WAIT));
        }
        if self.is_claimed_again(&live) {
            return Ok(Next::Retry);
        }
        if let Some(root) = root.as_deref().filter(|_| decision == Removal::Delete) {
            match remove_folder(root, volume).await {
                Ok(true) => {}
                Ok(false) => return Ok(Next::After(Duration::ZERO)),
                Err(error) => {
                    self.recorder.event(volume, Level::Warning, "VolumeFailedDelete", error);
                    return Ok(Next::Retry);
                }
            }
        }
        let preconditions = Preconditions { uid: live.metadata.uid, resource_version: live.metadata.resource_version };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        // The object stays until the finalizer is removed.
        if !is_gone(volumes.delete(name, &parameters).await)? {
            let Some(mut live) = volumes.get_opt(name).await? else { return Ok(Next::Wait) };
            if live.metadata.uid == volume.metadata.uid {
                live.metadata.finalizers.iter_mut().for_each(|all| all.retain(|one| one != FINALIZER));
                is_gone(volumes.replace(name, &PostParams::default(), &live).await)?;
            }
        }
        Ok(Next::Wait)
    }

    /// True if an administrator has given a released volume to an existing claim, and its phase has not changed yet.
    fn is_claimed_again(&self, volume: &PersistentVolume) -> bool {
        let Some(reference) = claim_of(volume).filter(|_| volume.metadata.deletion_timestamp.is_none()) else {
            return false;
        };
        let key = Key::new(reference.namespace.clone().unwrap_or_default(), reference.name.clone().unwrap_or_default());
        self.claims.index().get(&key).is_some_and(|claim| {
            let wanted = volume_name(&claim);
            claim.metadata.uid == reference.uid
                && (wanted.is_empty() || volume.metadata.name.as_deref() == Some(wanted))
        })
    }
}

/// False for a folder that is missing or empty.
async fn has_files(folder: &Path) -> io::Result<bool> {
    match tokio::fs::read_dir(folder).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        entries => Ok(entries?.next_entry().await?.is_some()),
    }
}

/// True if the object does not exist.
fn is_gone<T>(outcome: Result<T, kube::Error>) -> Result<bool, kube::Error> {
    match outcome {
        Ok(_) => Ok(false),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(true),
        Err(error) => Err(error),
    }
}

/// Removes the folder of a volume with everything in it. The path follows from the name, because users who may write volume
/// objects must not be able to remove other folders. Returns false if [`REMOVAL_TURN`] was too short. The error is the message of the event.
async fn remove_folder(root: &Path, volume: &PersistentVolume) -> Result<bool, String> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let path = root.join(name);
    let own = volume.spec.as_ref().and_then(|spec| spec.local.as_ref()).map(|local| Path::new(&local.path));
    let is_plain = name.starts_with("pvc-") && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !is_plain || own != Some(path.as_path()) {
        return Err(format!("the path is not that of a volume from {NAME}"));
    }
    let removed = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        tree::remove_until(&path, &|| began.elapsed() > REMOVAL_TURN)
    });
    match removed.await.map_err(io::Error::other).flatten() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(false),
        Err(error) => Err(format!("failed to remove the folder: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;
    use api_client::volumes::{PROVISIONER, SELECTED_NODE};
    use axum::http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;
    use tower::{ServiceExt, service_fn};

    const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/c";
    const VOLUME: &str = "/api/v1/persistentvolumes/pvc-u1";

    /// Provisions a volume for a claim of the class `c`. Returns the result, and whether the folder exists afterwards.
    async fn provision(client: Client) -> (Result<Next, kube::Error>, bool) {
        let root = tempfile::tempdir().unwrap();
        provision_in(root.path(), client).await
    }

    fn provisioner(root: &Path, client: Client) -> Provisioner {
        Provisioner {
            client,
            claims: Informer::detached(),
            volumes: Informer::detached(),
            recorder: Recorder::disconnected(NAME),
            nodes: Nodes::from([("n1".to_owned(), Some(root.to_owned()))]),
        }
    }

    async fn provision_in(root: &Path, client: Client) -> (Result<Next, kube::Error>, bool) {
        let annotations = json!({PROVISIONER[0]: NAME, SELECTED_NODE: "n1"});
        let claim = json!({"metadata": {"name": "data", "namespace": "a", "uid": "u1", "annotations": annotations},
            "spec": {"storageClassName": "c", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        let outcome = provisioner(root, client).provision(&serde_json::from_value(claim).unwrap()).await;
        (outcome, root.join("pvc-u1").exists())
    }

    fn failure(code: u16) -> axum::http::Result<Response<Body>> {
        let status = json!({"kind": "Status", "status": "Failure", "reason": "", "message": "", "code": code});
        Response::builder().status(code).body(Body::from(status.to_string().into_bytes()))
    }

    #[tokio::test]
    async fn claims_of_other_classes_get_no_volume() {
        for (name, is_served) in [(NAME, true), ("example.com/disks", false)] {
            let server = Server::with([(CLASS, json!({"metadata": {"name": "c"}, "provisioner": name}))]);
            let (outcome, has_folder) = provision(server.client()).await;
            assert_eq!(outcome.unwrap(), Next::Wait);
            assert_eq!((server.get(VOLUME).is_some(), has_folder), (is_served, is_served), "{name}");
        }
    }

    #[tokio::test]
    async fn a_new_volume_retains_files_that_its_folder_already_had() {
        for (existing, policy) in [("pvc-u1", "Delete"), ("pvc-u1/data", "Retain")] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(existing)).unwrap();
            let server = Server::with([(CLASS, json!({"metadata": {"name": "c"}, "provisioner": NAME}))]);
            provision_in(root.path(), server.client()).await.0.unwrap();
            assert_eq!(server.get(VOLUME).unwrap()["spec"]["persistentVolumeReclaimPolicy"], policy);
        }
    }

    #[tokio::test]
    async fn a_folder_that_cannot_be_read_does_not_count_as_empty() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("folder");
        assert!(!has_files(&folder).await.unwrap());
        // Even root cannot open a link to itself.
        std::os::unix::fs::symlink(&folder, &folder).unwrap();
        has_files(&folder).await.unwrap_err();
    }

    #[tokio::test]
    async fn a_folder_is_kept_if_its_volume_may_exist() {
        for (code, is_stored, is_kept) in
            [(422, false, false), (429, true, true), (500, true, true), (504, false, true)]
        {
            let server = Server::with([(CLASS, json!({"metadata": {"name": "c"}, "provisioner": NAME}))]);
            let service = server.service();
            // Fails to create volumes. With `is_stored` the volume exists nevertheless.
            let failing = service_fn(move |request: Request<Body>| {
                let service = service.clone();
                async move {
                    if request.method() != Method::POST {
                        return service.oneshot(request).await;
                    }
                    if is_stored {
                        service.oneshot(request).await?;
                    }
                    Ok(failure(code)?)
                }
            });
            let (outcome, has_folder) = provision(Client::new(failing, "default")).await;
            assert!(matches!(outcome, Err(kube::Error::Api(status)) if status.code == code), "{code}");
            assert_eq!((server.get(VOLUME).is_some(), has_folder), (is_stored, is_kept), "{code}");
        }
    }

    #[tokio::test]
    async fn a_new_folder_is_removed_if_another_node_has_the_volume() {
        for (node, is_agent, is_old, is_kept) in [
            ("n1", false, false, true),
            ("n2", false, true, true),
            ("n2", false, false, false),
            ("n2", true, true, true),
            ("n2", true, false, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("pvc-u1");
            if is_old {
                fs::create_dir(&path).unwrap();
            }
            let claim = json!({"metadata": {"uid": "u1"}, "spec": {"resources": {"requests": {"storage": "1Gi"}}}});
            let volume = plan::volume(&serde_json::from_value(claim).unwrap(), "Delete", node, &path).unwrap();
            let class = json!({"metadata": {"name": "c"}, "provisioner": NAME});
            let service = Server::with([(CLASS, class), (VOLUME, volume)]).service();
            let restricted = service_fn(move |request: Request<Body>| {
                let service = service.clone();
                async move {
                    if is_agent && request.uri().path() == VOLUME {
                        return Ok(failure(403)?);
                    }
                    service.oneshot(request).await
                }
            });
            let (outcome, has_folder) = provision_in(root.path(), Client::new(restricted, "default")).await;
            assert_eq!((outcome.unwrap(), has_folder), (Next::Wait, is_kept), "{node} {is_agent} {is_old}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_gets_its_volume_while_removals_do_not_end() {
        let claim = |uid: usize| {
            let annotations = json!({PROVISIONER[0]: NAME, SELECTED_NODE: "n1"});
            json!({"metadata": {"name": "data", "namespace": "a", "uid": uid.to_string(), "annotations": annotations},
                "spec": {"storageClassName": "c", "resources": {"requests": {"storage": "1Gi"}}}})
        };
        let event = |object: Value| json!({"type": "ADDED", "object": object}).to_string() + "\n";
        let released = (0..WORKERS).map(|uid| {
            let claim = serde_json::from_value(claim(uid)).unwrap();
            let mut volume = plan::volume(&claim, "Delete", "n1", Path::new(SIMULATED)).unwrap();
            volume["status"] = json!({"phase": "Released"});
            event(volume)
        });
        let (volumes, claims) = (released.collect::<String>(), event(claim(WORKERS)));
        let (removing, created) = (CancellationToken::new(), CancellationToken::new());
        let state = (volumes, claims, removing, created.clone());
        // Shows the claim after the removals have begun, and never responds to a write.
        let service = service_fn(move |request: Request<Body>| {
            let (volumes, claims, removing, created) = state.clone();
            let (method, path) = (request.method().clone(), request.uri().path().to_owned());
            async move {
                let body: String = match (method.as_str(), path.as_str()) {
                    ("GET", CLASS) => json!({"provisioner": NAME}).to_string(),
                    ("GET", "/api/v1/persistentvolumes") => volumes,
                    ("GET", "/api/v1/persistentvolumeclaims") => {
                        removing.cancelled().await;
                        claims
                    }
                    ("POST", "/api/v1/persistentvolumes") => {
                        created.cancel();
                        std::future::pending().await
                    }
                    _ => {
                        removing.cancel();
                        std::future::pending().await
                    }
                };
                Ok::<_, io::Error>(Response::new(Body::from(body.into_bytes())))
            }
        });
        let supervisor = Supervisor::new();
        start(Client::new(service, "default"), Nodes::from([("n1".to_owned(), None)]), &supervisor);
        tokio::time::timeout(Duration::from_secs(60), created.cancelled()).await.unwrap();
        supervisor.shut_down();
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_that_is_deleted_before_its_binding_is_created_again() {
        let annotations = json!({PROVISIONER[0]: NAME, SELECTED_NODE: "n1"});
        // With a version, the claim counts as unchanged when the watch starts again.
        let claim = json!({
            "metadata": {"name": "data", "namespace": "a", "uid": "u1", "resourceVersion": "1", "annotations": annotations},
            "spec": {"storageClassName": "c", "resources": {"requests": {"storage": "1Gi"}}}});
        let typed = serde_json::from_value(claim.clone()).unwrap();
        let mut volume = plan::volume(&typed, "Delete", "n1", Path::new(SIMULATED)).unwrap();
        volume["status"] = json!({"phase": "Pending"});
        let recreated = CancellationToken::new();
        let state = (claim, volume, CancellationToken::new(), recreated.clone());
        let service = service_fn(move |request: Request<Body>| {
            let (claim, volume, created, recreated) = state.clone();
            let (method, path) = (request.method().clone(), request.uri().path().to_owned());
            let event = |kind: &str, object: &Value| json!({"type": kind, "object": object}).to_string() + "\n";
            async move {
                let body: String = match (method.as_str(), path.as_str()) {
                    ("GET", CLASS) => json!({"provisioner": NAME}).to_string(),
                    ("GET", "/api/v1/persistentvolumeclaims") => event("ADDED", &claim),
                    ("GET", "/api/v1/persistentvolumes") => {
                        created.cancelled().await;
                        [event("ADDED", &volume), event("DELETED", &volume)].concat()
                    }
                    ("POST", "/api/v1/persistentvolumes") => {
                        if created.is_cancelled() {
                            recreated.cancel();
                        }
                        created.cancel();
                        volume.to_string()
                    }
                    _ => std::future::pending().await,
                };
                Ok::<_, io::Error>(Response::new(Body::from(body.into_bytes())))
            }
        });
        let supervisor = Supervisor::new();
        start(Client::new(service, "default"), Nodes::from([("n1".to_owned(), None)]), &supervisor);
        tokio::time::timeout(Duration::from_secs(60), recreated.cancelled()).await.unwrap();
        supervisor.shut_down();
    }

    // proves: SV-01
    #[tokio::test]
    async fn only_the_folder_of_the_volume_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for name in ["pvc-1/data", "pvc-2", "other"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        std::os::unix::fs::symlink(at("other"), at("pvc-1/link")).unwrap();
        let remove = async |name: &str, path: PathBuf| {
            let volume = json!({"metadata": {"name": name}, "spec": {"local": {"path": path}}});
            remove_folder(root.path(), &serde_json::from_value(volume).unwrap()).await
        };
        for (name, path) in [("pvc-1", "pvc-2"), ("other", "other"), ("pvc-..", "pvc-.."), ("pvc-2", "../pvc-2")] {
            assert!(remove(name, at(path)).await.is_err(), "{name} {path}");
        }
        remove("pvc-1", at("pvc-1")).await.unwrap();
        remove("pvc-1", at("pvc-1")).await.unwrap();
        assert_eq!([at("pvc-1"), at("pvc-2"), at("other")].map(|path| path.exists()), [false, true, true]);
    }

    #[tokio::test]
    async fn the_folder_of_a_new_volume_survives_a_power_loss() {
        if crate::testing::skips_loop_devices() {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            std::process::Command::new("sh").args(["-ec", script]).current_dir(root.path()).status().unwrap().success()
        };
        let is_mounted =
            shell("truncate -s 4M image; mkfs.ext4 -q -b 1024 image; mkdir disk; mount -o loop image disk");
        assert!(is_mounted, "needs root, mkfs.ext4 and a loop device");
        let server = Server::with([(CLASS, json!({"metadata": {"name": "c"}, "provisioner": NAME}))]);
        let storage = root.path().join("disk/storage");
        let (outcome, _) = provision_in(&storage, server.client()).await;
        // The copy has only the data that has reached the disk.
        assert!(shell("cp image copy; umount --lazy disk; mount -o loop copy disk"));
        let is_kept = storage.join("pvc-u1").exists();
        assert!(shell("umount --lazy disk"));
        assert_eq!((outcome.unwrap(), is_kept), (Next::Wait, true));
    }

    #[tokio::test]
    async fn a_restored_volume_keeps_its_folder() {
        for (phase, is_kept) in [("Bound", true), ("Released", false)] {
            let root = tempfile::tempdir().unwrap();
            let server = Server::with([(CLASS, json!({"metadata": {"name": "c"}, "provisioner": NAME}))]);
            assert!(provision_in(root.path(), server.client()).await.1);
            let mut volume = server.get(VOLUME).unwrap();
            volume["status"] = json!({"phase": phase});
            server.put(VOLUME, volume.clone());
            volume["status"] = json!({"phase": "Released"});
            provisioner(root.path(), server.client()).remove(&serde_json::from_value(volume).unwrap()).await.unwrap();
            assert_eq!(root.path().join("pvc-u1").exists(), is_kept, "{phase}");
        }
    }

    #[tokio::test]
    async fn a_released_volume_that_was_given_to_an_existing_claim_keeps_its_data() {
        let claim = |uid: &str| -> PersistentVolumeClaim {
            let spec = json!({"resources": {"requests": {"storage": "1Gi"}}});
            serde_json::from_value(json!({"metadata": {"name": "data", "namespace": "a", "uid": uid}, "spec": spec}))
                .unwrap()
        };
        for (claim_uid, is_synced, is_kept) in [("new", true, true), ("u1", true, false), ("new", false, true)] {
            let root = tempfile::tempdir().unwrap();
            let folder = root.path().join("pvc-u1");
            fs::create_dir(&folder).unwrap();
            let mut volume = plan::volume(&claim("u1"), "Delete", "n1", &folder).unwrap();
            (volume["status"], volume["spec"]["claimRef"]["uid"]) = (json!({"phase": "Released"}), json!(claim_uid));
            let server = Server::with([(VOLUME, volume)]);
            let (mut provisioner, supervisor) = (provisioner(root.path(), server.client()), Supervisor::new());
            provisioner.claims.apply(claim("new"));
            if !is_synced {
                let failing = Server::default();
                failing.fail_requests(Some(500));
                provisioner.claims = Informer::start(Api::all(failing.client()), WatchParams::default(), &supervisor);
            }
            provisioner.remove(&serde_json::from_value(server.get(VOLUME).unwrap()).unwrap()).await.unwrap();
            assert_eq!(folder.exists(), is_kept, "{claim_uid} {is_synced}");
        }
    }
}
