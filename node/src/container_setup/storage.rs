//! Creates, updates, mounts and removes the volumes of pods.

mod devices;
mod nested;
mod remote;

use super::environment::expand;
use super::{API_MAX, ContainerSetup};
use crate::csi;
use crate::logs::folders;
use crate::pods::ephemeral;
use crate::pods::observed::{containers, uid};
use crate::pods::resources::Size;
use crate::tasks::blocking;
use crate::volumes::claims::Bound;
use crate::volumes::ownership::Ownership;
use crate::volumes::payload::{self, Payload};
use crate::volumes::tokens::Tokens;
use crate::volumes::{
    SUB_PATHS, VOLUMES, atomic, claims, host_path, mounts, on_node, pod_folder, sub_path, volume_folder,
};
use api_client::volumes::claims_of_pod;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, Pod, Volume, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource;
use node_cri::{Mount, Propagation};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) use devices::devices;

/// Time between two updates of the files from ConfigMaps, secrets and tokens (kubelet: `syncFrequency`).
pub const REFRESH: Duration = Duration::from_secs(60);
const EMPTY_DIR: &str = "empty-dir";
const NFS: &str = "nfs";
/// Folder of the image volumes. Beside each of them is a file `NAME.id` with the ID of its image.
pub(crate) const IMAGE: &str = "image";
/// Folder of the mounted PersistentVolumes.
const CLAIM: &str = "local-volume";
/// Mode of a volume's folder: every user may write to it.
const FOLDER_MODE: u32 = 0o777;
/// Mode of a memory file system, as the kernel's default. With the sticky bit, users cannot remove files of others.
const MEMORY_FOLDER_MODE: u32 = 0o1777;
/// Permissions of the pod's `fsGroup` in an emptyDir.
const GROUP_MODE: u32 = 0o770;
/// New files get the group of their folder.
const SET_GID: u32 = 0o2000;
/// The kernel accepts no longer path.
const PATH_BYTES_MAX: usize = 4096;

/// A folder of a pod, by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Folder {
    /// That of its volumes and other files.
    Pod(String),
    Logs(String),
}

impl Folder {
    pub(crate) fn pod_uid(&self) -> &str {
        match self {
            Self::Pod(uid) => uid,
            Self::Logs(name) => folders::pod_uid(name),
        }
    }
}

/// State of the volumes of one pod.
#[derive(Debug, Default)]
pub struct State {
    tokens: Tokens,
    made_at: Option<Instant>,
    made_from: Metadata,
    /// Number of ephemeral containers at that time. A new one can mount further volumes.
    debuggers: usize,
    /// Names of the volumes that a CSI driver has published.
    published: BTreeSet<String>,
    /// Size of the generated files, by volume.
    bytes: BTreeMap<String, usize>,
}

/// Labels and annotations of a pod. These are the parts of the object that can change and that volumes can contain.
type Metadata = [Option<BTreeMap<String, String>>; 2];

fn metadata(pod: &Pod) -> Metadata {
    [pod.metadata.labels.clone(), pod.metadata.annotations.clone()]
}

impl State {
    /// The time until the next update of the volumes; `None` if they never change.
    pub fn refresh_in(&self, pod: &Pod) -> Option<Duration> {
        let changes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(has_generated_files);
        let changes = changes || !self.published.is_empty();
        changes.then(|| self.made_at.map_or(Duration::ZERO, |at| REFRESH.saturating_sub(at.elapsed())))
    }

    /// True after all volumes have been created.
    pub fn is_made(&self) -> bool {
        self.made_at.is_some()
    }
}

impl ContainerSetup {
    /// Creates the missing volumes and updates files that changed.
    ///
    /// # Errors
    /// A volume cannot be created; the others are still updated, so that tokens do not expire. This is the message of the event.
    pub async fn ensure_volumes(&self, pod: &Pod, pod_ips: &[String], state: &mut State) -> Result<(), String> {
        let is_current = match state.refresh_in(pod) {
            // Changed labels and annotations are written at once, as by the kubelet.
            Some(left) => !left.is_zero() && state.made_from == metadata(pod),
            None => state.is_made(),
        };
        let debuggers = ephemeral::all(pod).count();
        let is_complete = state.is_made() && state.debuggers == debuggers;
        if is_current && is_complete {
            return Ok(());
        }
        let pod = &with_mounted_volumes(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (mut bound, mut remote) = (BTreeMap::new(), BTreeMap::new());
        let mut errors = Vec::new();
        let fetched = async {
            for (volume, projection) in payload::token_projections(pod) {
                let one = [(volume, projection)];
                let got = state.tokens.ensure(self.client(), pod, &one).await;
                errors.extend(got.err().map(|error| of_volume(&one[0].0, error)));
            }
            // The volumes of claims stay mounted. Those of CSI drivers can grow.
            for claim in claims_of_pod(pod).filter(|claim| !is_complete || state.published.contains(claim.volume)) {
                let name = claim.volume.to_owned();
                match claims::fetch(self.client(), &self.options().node_name, pod, &claim).await {
                    Ok(Bound::OnNode(source)) => drop(bound.insert(name, source)),
                    Ok(Bound::Remote(source)) => drop(remote.insert(name, source)),
                    Err(error) => errors.push(of_volume(&name, error)),
                }
            }
            let sources = self.fetcher().fetch(namespace, &payload::references(pod)).await;
            sources.map_err(|error| format!("MountVolume.SetUp failed: {error}"))
        };
        let no_response = |_| "MountVolume.SetUp failed: the API server does not respond".to_owned();
        let sources = tokio::time::timeout(API_MAX, fetched).await.map_err(no_response)??;
        let addresses = self.addresses(pod, pod_ips);
        let inputs = payload::Inputs {
            pod,
            sources: &sources,
            tokens: &state.tokens.values(),
            addresses: &addresses,
            capacity: &self.options().allocatable(),
        };
        let ownership = Ownership::of(pod);
        let group = ownership.map(|ownership| ownership.group);
        let mut jobs = Vec::new();
        // The old files of a volume count until they are replaced, which can fail.
        let mut free_bytes = payload::FILES_BYTES_MAX.saturating_sub(state.bytes.values().sum());
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let allowed_bytes = free_bytes + state.bytes.get(&volume.name).unwrap_or(&0);
            let mut left_bytes = allowed_bytes;
            match payload::payload(&inputs, volume, &mut left_bytes).transpose() {
                Ok(files) => jobs.push((volume.clone(), files, allowed_bytes - left_bytes, bound.remove(&volume.name))),
                Err(error) => errors.push(of_volume(&volume.name, error)),
            }
            free_bytes = free_bytes.min(left_bytes);
        }
        let (root, in_memory, uid) =
            (self.settings().root.clone(), self.settings().secrets_in_memory, uid(pod).to_owned());
        let outcomes = tokio::task::spawn_blocking(move || {
            let outcomes = jobs.into_iter().map(|(volume, files, bytes, source)| {
                let made = match source {
                    Some(source) => {
                        let ownership = ownership.filter(|_| !is_read_only(&volume));
                        claims::mount(&source, &volume_folder(&root, &uid, CLAIM, &volume.name), ownership)
                    }
                    None if matches!(kind(&volume), CLAIM | IMAGE | NFS) || volume.csi.is_some() => Ok(()),
                    None => make(&root, &uid, &volume, files.as_ref(), in_memory, group),
                };
                (volume.name, made.map(|()| bytes))
            });
            outcomes.collect::<Vec<_>>()
        });
        for (name, outcome) in outcomes.await.map_err(|error| error.to_string())? {
            match outcome {
                Ok(bytes) => drop(state.bytes.insert(name, bytes)),
                Err(error) => errors.push(of_volume(&name, error)),
            }
        }
        // A driver can take minutes, during which other pods need the slot for long ConfigMaps.
        drop(sources);
        errors.extend(self.ensure_remote(pod, remote, state).await.err());
        if let Some(first) = errors.into_iter().next() {
            return Err(first);
        }
        (state.made_at, state.made_from, state.debuggers) = (Some(Instant::now()), metadata(pod), debuggers);
        Ok(())
    }

    /// Unmounts and removes all files of a pod, including its logs.
    ///
    /// # Errors
    /// A mount remains, or a file cannot be removed.
    pub async fn remove(&self, pod: &Pod) -> io::Result<()> {
        self.remove_folder(Folder::Pod(uid(pod).to_owned())).await?;
        self.remove_folder(Folder::Logs(folders::name(pod))).await
    }

    /// As [`Self::remove`], for one folder.
    pub(crate) async fn remove_folder(&self, folder: Folder) -> io::Result<()> {
        let settings = self.settings().clone();
        let remove = move || match folder {
            Folder::Pod(uid) => mounts::remove(&pod_folder(&settings.root, &uid)),
            Folder::Logs(name) => settings.logs().remove(&name),
        };
        blocking(remove).await
    }

    /// Unmounts and removes the volumes of a pod that has ended. Its logs and termination messages stay.
    ///
    /// # Errors
    /// As [`Self::remove`].
    pub async fn remove_volumes(&self, pod: &Pod) -> io::Result<()> {
        let folder = pod_folder(&self.settings().root, uid(pod));
        let removed = tokio::task::spawn_blocking(move || {
            // These are mounts of parts of the volumes.
            mounts::remove(&folder.join(SUB_PATHS))?;
            mounts::remove(&folder.join(VOLUMES))
        });
        removed.await.map_err(io::Error::other)?
    }

    /// Lists the folders of all pods of this node.
    pub(crate) async fn folders(&self) -> Vec<Folder> {
        let (pods, logs) = (pod_folder(&self.settings().root, ""), self.settings().logs());
        let list = move || {
            let entries = fs::read_dir(pods).into_iter().flatten().flatten();
            let uids = entries.filter_map(|entry| entry.file_name().into_string().ok());
            uids.map(Folder::Pod).chain(logs.list().into_iter().map(Folder::Logs)).collect::<Vec<_>>()
        };
        tokio::task::spawn_blocking(list).await.unwrap_or_default()
    }
}

/// Returns the pod without the volumes that no container mounts. The kubelet ignores those, even if their sources are
/// missing. Volumes in memory get the memory limit of the pod: the kernel counts their files for the container that wrote them,
/// but no longer after its end, so a pod that restarts could fill the memory of the node.
fn with_mounted_volumes(pod: &Pod) -> Pod {
    let memory_limit = Size::of_pod(pod).memory_limit.map(u64::cast_signed);
    let lists = containers(pod).map(|one| (&one.volume_mounts, &one.volume_devices));
    let mut mounted = BTreeSet::new();
    for (mounts, devices) in lists.chain(ephemeral::all(pod).map(|one| (&one.volume_mounts, &one.volume_devices))) {
        mounted.extend(mounts.iter().flatten().map(|mount| &mount.name));
        mounted.extend(devices.iter().flatten().map(|device| &device.name));
    }
    let mut pod = pod.clone();
    let Some(spec) = &mut pod.spec else { return pod };
    spec.volumes.iter_mut().for_each(|volumes| volumes.retain(|volume| mounted.contains(&volume.name)));
    let Some(memory_bytes) = memory_limit else { return pod };
    let sources = spec.volumes.iter_mut().flatten().filter_map(|volume| volume.empty_dir.as_mut());
    for source in sources.filter(|source| source.medium.as_deref() == Some("Memory")) {
        let own = source.size_limit.as_ref().and_then(|limit| limit.0.parse().ok()).map(Quantity::value);
        if own.is_none_or(|own| own <= 0 || own > memory_bytes) {
            source.size_limit = Some(resource::Quantity(memory_bytes.to_string()));
        }
    }
    pod
}

/// Returns the volume mounts of a container.
///
/// # Errors
/// A mount refers to an unknown volume, or its path leads out of the volume. This is the message of
/// `CreateContainerConfigError`.
pub async fn mounts(
    root: &Path,
    pod: &Pod,
    container: &Container,
    lookup: impl Fn(&str) -> Option<String> + Copy,
) -> Result<Vec<Mount>, String> {
    let (mut list, mut generated) = (Vec::new(), BTreeSet::new());
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        let volume = volumes.clone().find(|volume| volume.name == mount.name);
        let volume = volume.ok_or_else(|| format!("volume {:?} is not in the pod", mount.name))?;
        let (mut host, is_read_only) = volume_path(root, uid(pod), volume);
        let (part, mut image) = (requested_sub_path(mount, lookup)?, None);
        if volume.image.is_some() && !mounts::is_mounted(&host).map_err(|error| error.to_string())? {
            // The runtime mounts the image.
            let id = fs::read_to_string(host.with_added_extension("id")).map_err(|error| error.to_string())?;
            (host, image) = (PathBuf::new(), Some((id, part.unwrap_or_default())));
        } else if let Some(part) = part {
            let target = pod_folder(root, uid(pod)).join(SUB_PATHS).join(&mount.name);
            let target = target.join(&container.name).join(index.to_string());
            // Only the log has the cause: the pod's user must not learn which files exist on the host.
            let failed = |step: &str, error: &dyn std::fmt::Display| {
                let failed =
                    format!("failed to {step} for volumeMount {:?} of container {:?}", mount.name, container.name);
                tracing::warn!(pod = pod.metadata.name, %error, "{failed}");
                failed
            };
            let (volume, bound) = (host.clone(), target.clone());
            let prepared = tokio::task::spawn_blocking(move || {
                // Remove the mount of the previous container: the volume may have another file at this path by now.
                mounts::remove(&bound)?;
                Ok::<_, io::Error>(sub_path::open(&volume, &part).and_then(|part| sub_path::bind(&part, &bound)))
            });
            let prepared = prepared.await.map_err(io::Error::other).flatten();
            let mounted = prepared.map_err(|error| failed("prepare subPath", &error))?;
            mounted.map_err(|error| failed(error.step, &error))?;
            host = target;
        }
        if has_generated_files(volume) {
            generated.insert(absolute(&mount.mount_path));
        }
        list.push(Mount {
            container_path: absolute(&mount.mount_path),
            host_path: host.to_string_lossy().into_owned(),
            readonly: mount.read_only == Some(true) || is_read_only,
            image,
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => Propagation::HostToContainer,
                Some("Bidirectional") => Propagation::Bidirectional,
                _ => Propagation::Private,
            },
        });
    }
    let all = list.clone();
    let created = tokio::task::spawn_blocking(move || nested::create_mount_points(all, &generated));
    created.await.map_err(|error| error.to_string())?;
    Ok(list)
}

/// Makes a path in a container absolute; the kubelet accepts relative ones, too.
pub(super) fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Returns the `subPath` of a mount, if any, with expanded variables.
fn requested_sub_path(mount: &VolumeMount, lookup: impl Fn(&str) -> Option<String>) -> Result<Option<String>, String> {
    if let Some(expression) = mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) {
        let missing = RefCell::new(BTreeSet::new());
        let text = expand(expression, |name| {
            let found = lookup(name).filter(|value| !value.is_empty());
            if found.is_none() {
                missing.borrow_mut().insert(name.to_owned());
            }
            found
        });
        let text = text.map_err(|error| format!("subPathExpr is {error}"))?;
        if text.len() > PATH_BYTES_MAX {
            return Err(format!(
                "subPathExpr is longer than {PATH_BYTES_MAX} bytes after its references were replaced"
            ));
        }
        let missing = Vec::from_iter(missing.into_inner()).join(", ");
        return if missing.is_empty() { Ok(Some(text)) } else { Err(format!("missing value for {missing}")) };
    }
    Ok(mount.sub_path.clone().filter(|path| !path.is_empty()))
}

/// Returns the path of a volume on the host, and true if it is read-only. Volumes that are generated from API objects are.
fn volume_path(root: &Path, uid: &str, volume: &Volume) -> (PathBuf, bool) {
    if let Some(source) = &volume.host_path {
        return (on_node(root, Path::new(&source.path)), false);
    }
    let path = csi::published_path(root, uid, &volume.name);
    (path.unwrap_or_else(|| volume_folder(root, uid, kind(volume), &volume.name)), is_read_only(volume))
}

fn has_generated_files(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

fn is_read_only(volume: &Volume) -> bool {
    let of_claim = volume.persistent_volume_claim.as_ref().map(|claim| claim.read_only);
    let own =
        of_claim.or(volume.nfs.as_ref().map(|nfs| nfs.read_only)).or(volume.csi.as_ref().map(|csi| csi.read_only));
    own.map_or(!matches!(kind(volume), EMPTY_DIR | CLAIM), |own| own == Some(true))
}

fn of_volume(name: &str, error: String) -> String {
    format!("MountVolume.SetUp failed for volume {name:?} : {error}")
}

pub(super) fn empty_dir_folder(root: &Path, uid: &str, name: &str) -> PathBuf {
    volume_folder(root, uid, EMPTY_DIR, name)
}

fn kind(volume: &Volume) -> &'static str {
    if volume.config_map.is_some() {
        "configmap"
    } else if volume.secret.is_some() {
        "secret"
    } else if volume.projected.is_some() {
        "projected"
    } else if volume.downward_api.is_some() {
        "downward-api"
    } else if volume.nfs.is_some() {
        NFS
    } else if volume.image.is_some() {
        IMAGE
    } else if volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() {
        CLAIM
    } else {
        EMPTY_DIR
    }
}

fn make(
    root: &Path,
    uid: &str,
    volume: &Volume,
    files: Option<&Payload>,
    in_memory: bool,
    group: Option<u32>,
) -> Result<(), String> {
    if let Some(source) = &volume.host_path {
        return host_path::check(&on_node(root, Path::new(&source.path)), source.type_.as_deref().unwrap_or_default());
    }
    let folder = volume_folder(root, uid, kind(volume), &volume.name);
    let written = || -> io::Result<()> {
        let Some(files) = files else {
            return empty_dir(&folder, volume.empty_dir.as_ref(), group);
        };
        if in_memory && volume.config_map.is_none() {
            fs::create_dir_all(&folder)?;
            mounts::memory(&folder, MEMORY_FOLDER_MODE, None, None)?;
        } else {
            make_folder(&folder, FOLDER_MODE, None)?;
        }
        atomic::write(&folder, files, group)
    };
    written().map_err(|error| error.to_string())
}

fn empty_dir(folder: &Path, source: Option<&EmptyDirVolumeSource>, group: Option<u32>) -> io::Result<()> {
    let mode = source.and_then(|source| source.mode).and_then(|mode| u32::try_from(mode).ok());
    let for_group = if group.is_some() { GROUP_MODE | SET_GID } else { 0 };
    match source.and_then(|source| source.medium.as_deref()).unwrap_or_default() {
        "" => make_folder(folder, mode.unwrap_or(FOLDER_MODE) | for_group, group),
        "Memory" => {
            let limit = source.and_then(|source| source.size_limit.as_ref()?.0.parse().ok()).map(Quantity::value);
            let limit = limit.filter(|bytes| *bytes > 0).and_then(|bytes| u64::try_from(bytes).ok());
            fs::create_dir_all(folder)?;
            mounts::memory(folder, mode.unwrap_or(MEMORY_FOLDER_MODE) | for_group, group, limit)
        }
        // [`crate::pods::unsupported`] has already rejected other media.
        other => Err(io::Error::other(format!("unknown medium {other:?}"))),
    }
}

/// Creates the folder of a volume. An existing one keeps its mode and group, which containers may have changed.
pub(crate) fn make_folder(folder: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    // It is renamed when it is complete, so an interruption leaves no folder with the wrong mode.
    let new = folder.with_added_extension("new");
    mounts::remove(&new)?;
    fs::create_dir_all(&new)?;
    if group.is_some() {
        chown(&new, None, group)?;
    }
    fs::set_permissions(&new, Permissions::from_mode(mode))?;
    fs::rename(new, folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, api::FakeApi};
    use serde_json::{Value, json};
    use std::sync::Arc;

    fn pod(volumes: Value, mounts: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u1"},
            "spec": {"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": volumes}}))
        .unwrap()
    }

    #[tokio::test]
    async fn a_missing_source_matters_only_if_its_volume_is_mounted() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let volumes = json!([{"name": "cm", "configMap": {"name": "missing"}}, {"name": "e", "emptyDir": {}}]);
        let unused = pod(volumes.clone(), json!([{"name": "e", "mountPath": "/e"}]));
        setup.ensure_volumes(&unused, &[], &mut State::default()).await.unwrap();
        assert!(empty_dir_folder(root.path(), "u1", "e").exists());
        let used = pod(volumes, json!([{"name": "cm", "mountPath": "/cm"}]));
        let error = setup.ensure_volumes(&used, &[], &mut State::default()).await.unwrap_err();
        assert_eq!(error, "MountVolume.SetUp failed for volume \"cm\" : configmap \"missing\" not found");
    }

    #[test]
    fn a_volume_in_memory_is_no_larger_than_the_memory_limit_of_the_pod() {
        let size = |limits: [Value; 2], own: Value| {
            let mount = json!([{"name": "e", "mountPath": "/e"}]);
            let [one, other] =
                limits.map(|limits| json!({"name": "c", "volumeMounts": mount, "resources": {"limits": limits}}));
            let volume = json!({"name": "e", "emptyDir": {"medium": "Memory", "sizeLimit": own}});
            let pod = json!({"spec": {"containers": [one, other], "volumes": [volume]}});
            let pod = with_mounted_volumes(&serde_json::from_value(pod).unwrap());
            pod.spec.unwrap().volumes.unwrap().remove(0).empty_dir.unwrap().size_limit.map(|limit| limit.0)
        };
        let limits = || [json!({"memory": "1Ki"}), json!({"memory": "2Ki"})];
        assert_eq!(size(limits(), Value::Null).as_deref(), Some("3072"));
        assert_eq!(size(limits(), json!("1Gi")).as_deref(), Some("3072"));
        assert_eq!(size(limits(), json!("1k")).as_deref(), Some("1k"));
        assert_eq!(size([json!({"memory": "1Ki"}), json!({})], Value::Null), None);
    }

    #[tokio::test]
    async fn folders_of_volumes_and_logs_are_found_with_their_pods() {
        let root = tempfile::tempdir().unwrap();
        let made = ["pods/u1", "logs/n_p_u2"].map(|one| root.path().join(one));
        made.iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
        let (options, real) = testing::options(root.path());
        let found = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real).folders().await;
        assert_eq!(found, [Folder::Pod("u1".to_owned()), Folder::Logs("n_p_u2".to_owned())]);
        assert_eq!(Vec::from_iter(found.iter().map(Folder::pod_uid)), ["u1", "u2"]);
    }

    #[tokio::test]
    async fn mounts_refer_to_volumes_and_generated_volumes_are_read_only() {
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}},
                {"name": "h", "hostPath": {"path": "/srv"}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]),
            json!([{"name": "cm", "mountPath": "/a"}, {"name": "e", "mountPath": "b"}, {"name": "d", "mountPath": "/d"},
                {"name": "h", "mountPath": "/c", "readOnly": true, "mountPropagation": "HostToContainer"}]),
        );
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let list = mounts(Path::new("/r"), &pod, container, |_| None).await.unwrap();
        let text: Vec<String> = list
            .iter()
            .map(|one| format!("{} {} {} {:?}", one.container_path, one.host_path, one.readonly, one.propagation))
            .collect();
        assert_eq!(
            text,
            [
                "/a /r/pods/u1/volumes/kubernetes.io~configmap/cm true Private",
                "/b /r/pods/u1/volumes/kubernetes.io~empty-dir/e false Private",
                "/d /r/pods/u1/volumes/kubernetes.io~local-volume/d false Private",
                "/c /srv true HostToContainer",
            ]
        );
    }

    #[test]
    fn sub_paths_are_expanded_and_unknown_variables_are_rejected() {
        let mount = |key: &str, value: &str| -> VolumeMount {
            serde_json::from_value(json!({"name": "v", "mountPath": "/", key: value})).unwrap()
        };
        let lookup = |name: &str| (name == "A").then(|| "x".to_owned());
        assert_eq!(requested_sub_path(&mount("subPath", "$(A)"), lookup), Ok(Some("$(A)".to_owned())));
        assert_eq!(requested_sub_path(&mount("subPathExpr", "$(A)/y"), lookup), Ok(Some("x/y".to_owned())));
        assert!(requested_sub_path(&mount("subPathExpr", "$(A)"), |_| Some("x".repeat(5000))).is_err());
        assert_eq!(requested_sub_path(&mount("subPathExpr", "$(B)"), lookup), Err("missing value for B".to_owned()));
        assert_eq!(
            requested_sub_path(&mount("subPathExpr", "$(C)/$(B)"), lookup),
            Err("missing value for B, C".to_owned())
        );
    }

    #[test]
    fn a_volume_keeps_the_mode_that_a_container_has_set() {
        let root = tempfile::tempdir().unwrap();
        for volume in [json!({"name": "e", "emptyDir": {}}), json!({"name": "c", "configMap": {"name": "x"}})] {
            let volume: Volume = serde_json::from_value(volume).unwrap();
            let files = volume.config_map.as_ref().map(|_| Payload::new());
            let make = || make(root.path(), "u", &volume, files.as_ref(), false, None).unwrap();
            make();
            let folder = volume_folder(root.path(), "u", kind(&volume), &volume.name);
            fs::set_permissions(&folder, Permissions::from_mode(0o1750)).unwrap();
            make();
            assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o1750, "{}", volume.name);
        }
    }

    #[test]
    fn an_empty_dir_is_writable_for_every_user() {
        let root = tempfile::tempdir().unwrap();
        let volume: Volume = serde_json::from_value(json!({"name": "e", "emptyDir": {}})).unwrap();
        make(root.path(), "u", &volume, None, false, None).unwrap();
        let folder = volume_folder(root.path(), "u", "empty-dir", "e");
        assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o777);
        let unknown = serde_json::from_value(json!({"name": "u", "emptyDir": {"medium": "HugePages"}})).unwrap();
        assert_eq!(make(root.path(), "u", &unknown, None, false, None).unwrap_err(), "unknown medium \"HugePages\"");
    }

    #[tokio::test]
    async fn a_volume_of_another_node_is_not_mounted() {
        let root = tempfile::tempdir().unwrap();
        let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]);
        let pod = pod(volumes, json!([{"name": "d", "mountPath": "/d"}]));
        for (disk, wanted) in [("other", "does not match this node"), ("own", "does not exist")] {
            let term = json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": [disk]}]});
            let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"uid": "x1"},
                "local": {"path": root.path().join("missing")}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
            let claim = json!({"metadata": {"name": "x", "uid": "x1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
            let node = json!({"metadata": {"name": "n1", "labels": {"disk": "own"}}});
            let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim), ("nodes", node)]);
            let (options, real) = testing::options(root.path());
            let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
            let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
            assert!(error.ends_with(wanted), "{error}");
        }
    }

    #[tokio::test]
    async fn a_missing_config_map_does_not_prevent_updates_of_other_volumes() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let items = json!([{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]);
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "missing"}}, {"name": "d", "downwardAPI": {"items": items}}]),
            json!([{"name": "cm", "mountPath": "/cm"}, {"name": "d", "mountPath": "/d"}]),
        );
        setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
        assert_eq!(fs::read(volume_folder(root.path(), "u1", "downward-api", "d").join("name")).unwrap(), b"p");
    }

    #[tokio::test]
    async fn a_volume_can_be_mounted_inside_a_config_map() {
        let root = tempfile::tempdir().unwrap();
        let folder = volume_folder(root.path(), "u1", "configmap", "cm");
        fs::create_dir_all(&folder).unwrap();
        fs::write(root.path().join("file"), "").unwrap();
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}},
                {"name": "f", "hostPath": {"path": root.path().join("file")}}]),
            json!([{"name": "e", "mountPath": "/app/a/b"}, {"name": "cm", "mountPath": "/app/"},
                {"name": "e", "mountPath": "/app/a/b/c"}, {"name": "e", "mountPath": "/app-2"},
                {"name": "e", "mountPath": "/app/d"}, {"name": "f", "mountPath": "/app/f"}]),
        );
        mounts(root.path(), &pod, &pod.spec.as_ref().unwrap().containers[0], |_| None).await.unwrap();
        assert_eq!(["a/b", "d", "a/b/c", "f"].map(|path| folder.join(path).is_dir()), [true, true, false, false]);
    }

    #[tokio::test]
    async fn a_failed_remote_volume_does_not_prevent_updates_of_the_next_one() {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        // The server is rejected after the mount point has been created.
        let nfs = json!({"server": "-invalid", "path": "/"});
        let pod = pod(json!([{"name": "first", "nfs": nfs}, {"name": "next", "nfs": nfs}]), json!([]));
        for made_at in [None, Some(Instant::now())] {
            let mut state = State { made_at, ..State::default() };
            let error = setup.ensure_remote(&pod, BTreeMap::new(), &mut state).await.unwrap_err();
            assert!(error.contains("first"), "{error}");
            assert_eq!(volume_folder(root.path(), "u1", NFS, "next").exists(), made_at.is_some());
        }
    }
}
