//! Creates and updates the volumes of pods. The submodules mount them in containers and remove them.

mod container_mounts;
mod devices;
#[cfg(test)]
mod disk_tests;
mod local;
mod nested;
pub(super) mod read_only;
mod remote;
mod removal;
#[cfg(test)]
mod tests;

use super::sources::{FetchError, Kind, Sources, requests_for};
use super::{ContainerSetup, fields};
use crate::api_request::API_MAX;
use crate::csi;
use crate::memory::huge_pages;
use crate::pods::ephemeral;
use crate::pods::observed::{containers, uid};
use crate::pods::resources::Size;
use crate::volumes::certificates::{Certificates, Requester};
use crate::volumes::claims::{Bound, Found, Remote};
use crate::volumes::mounts::is_mounted;
use crate::volumes::ownership::Ownership;
use crate::volumes::tokens::Tokens;
use crate::volumes::trust_bundles::TrustBundles;
use crate::volumes::{claims, exclusive, in_volumes, on_node, payload, users, volume_folder};
use api_client::volumes::{PodClaim, claims_of_pod};
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EphemeralContainer, Pod, Volume};
use k8s_openapi::apimachinery::pkg::api::resource;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

pub(super) use container_mounts::{absolute, mounts};
pub(super) use devices::devices;
pub(crate) use local::make_folder;
pub(crate) use removal::Folder;

/// Time between two updates of the files from ConfigMaps, secrets, tokens and certificates (kubelet: `syncFrequency`).
pub const REFRESH: Duration = Duration::from_secs(60);
/// The ConfigMap in the volume that the API server adds for the token of the service account.
const ROOT_CA: &str = "kube-root-ca.crt";
/// Time limit for reading it alone. It is short because an API server that hangs has already delayed the pod's containers.
const ROOT_CA_MAX: Duration = Duration::from_secs(2);
/// Claims that may fail before the further ones of a pod are skipped. A pod can name thousands that do not exist.
const FAILED_CLAIMS_MAX: usize = 16;
const EMPTY_DIR: &str = "empty-dir";
const NFS: &str = "nfs";
/// Folder of the image volumes. Beside each of them is a file `NAME.id` with the ID of its image.
pub(crate) const IMAGE: &str = "image";
/// Folder of the mounted PersistentVolumes.
const CLAIM: &str = "local-volume";

/// State of the volumes of one pod.
#[derive(Debug, Default)]
pub struct State {
    tokens: Tokens,
    pub(crate) certificates: Certificates,
    made_at: Option<Instant>,
    made_from: Metadata,
    /// Number of ephemeral containers at that time. A new one can mount further volumes.
    debuggers: usize,
    /// Names of the volumes at that time.
    made: BTreeSet<String>,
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

    /// True if all volumes of the container have been created, even if a later update has failed.
    pub(crate) fn is_made_for(&self, debugger: &EphemeralContainer) -> bool {
        debugger.volume_mounts.iter().flatten().all(|mount| self.made.contains(&mount.name))
            && debugger.volume_devices.iter().flatten().all(|device| self.made.contains(&device.name))
    }
}

impl ContainerSetup {
    /// The claims of a pod, each with the path on which its volume is mounted once the pod runs.
    pub(crate) fn claim_paths<'a>(&self, pod: &'a Pod) -> Vec<(PodClaim<'a>, PathBuf)> {
        let root = &self.settings().root;
        let with_path = |claim: PodClaim<'a>| {
            let name = claim.volume;
            let published = csi::published_path(root, uid(pod), name);
            (claim, published.unwrap_or_else(|| volume_folder(root, uid(pod), CLAIM, name)))
        };
        claims_of_pod(pod).map(with_path).collect()
    }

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
        let pod = &with_mounted_volumes(pod, self.options().allocatable().memory_bytes);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (mut bound, mut remote) = (BTreeMap::new(), BTreeMap::new());
        let mut errors = Vec::new();
        let (tokens, bundles) = (payload::token_projections(pod), payload::trust_bundle_projections(pod));
        // One token does not count, because nearly all pods need one.
        self.rates
            .wait(
                namespace,
                state.tokens.requests_for(&tokens).saturating_sub(1) + TrustBundles::requests_for(&bundles),
            )
            .await;
        let fetched = async {
            let failed = state.tokens.ensure(self.client(), pod, tokens).await;
            errors.extend(failed.into_iter().map(|(volume, error)| of_volume(&volume, error)));
            // The volumes of claims stay mounted. Those of CSI drivers can grow.
            let wanted =
                claims_of_pod(pod).filter(|claim| !is_complete || state.published.contains(claim.volume)).collect();
            let (found, error) = self.fetch_claims(pod, wanted).await;
            errors.extend(error);
            for (name, source) in found {
                match source {
                    Bound::OnNode(source) => drop(bound.insert(name, source)),
                    Bound::Remote(source) => drop(remote.insert(name, source)),
                }
            }
            TrustBundles::fetch(self.client(), bundles).await
        };
        let requester = Requester { client: self.client(), node_name: &self.options().node_name, pod };
        let certified = state.certificates.ensure(&requester, payload::certificate_projections(pod), Timestamp::now());
        let (fetched, failed) = tokio::join!(tokio::time::timeout(API_MAX, fetched), certified);
        let trust_bundles = fetched.map_err(no_response)?;
        let sources = self.fetch_sources(pod, &mut errors).await?;
        errors.extend(failed.into_iter().map(|(volume, error)| of_volume(&volume, error)));
        let addresses = self.addresses(pod, pod_ips);
        let inputs = payload::Inputs {
            pod,
            sources: &sources,
            tokens: &state.tokens.values(),
            certificates: &state.certificates,
            trust_bundles: &trust_bundles,
            common_user: payload::common_user(pod),
            maps: &fields::maps(pod),
            addresses: &addresses,
            capacity: &self.options().allocatable(),
        };
        let mut slot = None;
        if !sources.has_slot() && payload::is_large(&inputs) {
            slot = Some(self.fetcher().slot(namespace).await.map_err(fetch_failed)?);
        }
        let group = Ownership::of(pod).map(|ownership| ownership.group);
        let page_sizes = huge_pages::requested_page_sizes(pod);
        let mut jobs = Vec::new();
        // The old files of a volume count until they are replaced, which can fail.
        let mut free_bytes = payload::FILES_BYTES_MAX.saturating_sub(state.bytes.values().sum());
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let allowed_bytes = free_bytes + state.bytes.get(&volume.name).unwrap_or(&0);
            // As in the kubelet, a path that was removed on the node is not created again for a running pod.
            if volume.host_path.is_some() && state.made.contains(&volume.name) {
                continue;
            }
            let mut left_bytes = allowed_bytes;
            let files = payload::payload(&inputs, volume, &mut left_bytes).transpose();
            match files.and_then(|files| huge_pages::with_page_size(&page_sizes, volume).map(|copy| (copy, files))) {
                Ok((copy, files)) => jobs.push((copy, files, allowed_bytes - left_bytes)),
                Err(error) => errors.push(of_volume(&volume.name, error)),
            }
            free_bytes = free_bytes.min(left_bytes);
        }
        let (root, in_memory, uid) = (self.settings().root.clone(), self.settings().may_mount, uid(pod).to_owned());
        let memory_folders = local::memory_folders(&root, pod);
        let outcomes = in_volumes(pod, false, move |abandoned| {
            let memory = local::check_memory(&memory_folders);
            let jobs = jobs.into_iter().take_while(|_| !abandoned.is_cancelled());
            let outcomes = jobs.map(|(volume, files, bytes)| {
                let made = if matches!(kind(&volume), CLAIM | IMAGE | NFS) || volume.csi.is_some() {
                    Ok(())
                } else if memory.is_err() && local::is_in_memory(&volume) {
                    memory.clone()
                } else {
                    local::make(&root, &uid, &volume, files.as_ref(), in_memory, group)
                };
                (volume.name, made.map(|()| bytes))
            });
            Ok(outcomes.collect::<Vec<_>>())
        });
        for (name, outcome) in outcomes.await.map_err(|error| error.to_string())? {
            match outcome {
                Ok(bytes) => drop(state.bytes.insert(name, bytes)),
                Err(error) => errors.push(of_volume(&name, error)),
            }
        }
        // A driver or an `fsGroup` can take minutes, during which other pods need the slot for long ConfigMaps.
        drop((sources, trust_bundles, slot));
        errors.extend(mount_claims(&self.settings().root, pod, bound).await);
        errors.extend(self.ensure_remote(pod, remote, state).await.err());
        if let Some(first) = errors.into_iter().next() {
            return Err(first);
        }
        (state.made_at, state.made_from, state.debuggers) = (Some(Instant::now()), metadata(pod), debuggers);
        state.made = volumes_by_name(pod).into_keys().map(str::to_owned).collect();
        Ok(())
    }

    /// Fetches the ConfigMaps and Secrets of all volumes. If that fails, it adds the error and fetches only the one that the volume with
    /// the service account's token needs, so that the token is still renewed.
    async fn fetch_sources(&self, pod: &Pod, errors: &mut Vec<String>) -> Result<Sources, String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let fetch = async |wanted: BTreeSet<_>, limit| {
            let fetched = tokio::time::timeout(limit, self.fetcher().fetch_for_volumes(namespace, &wanted)).await;
            fetched.map_err(no_response)?.map_err(fetch_failed)
        };
        let wanted = payload::references(pod);
        let root_ca = wanted.get(&(Kind::ConfigMap, ROOT_CA.to_owned())).cloned();
        // Nearly all pods need the root CA, and their new tokens are written only after it is read.
        self.rates.wait(namespace, requests_for(&wanted).saturating_sub(usize::from(root_ca.is_some()))).await;
        let root_ca = root_ca.filter(|_| wanted.len() > 1);
        match (fetch(wanted, API_MAX).await, root_ca) {
            (Err(error), Some(root_ca)) => {
                errors.insert(0, error);
                let mut sources = fetch([root_ca].into(), ROOT_CA_MAX).await?;
                sources.is_partial = true;
                Ok(sources)
            }
            (outcome, _) => outcome,
        }
    }

    /// Returns the volumes that the pod may mount, by their names in the pod, and the first error.
    ///
    /// Volumes with `ReadWriteOncePod` are reserved together, and only if all claims were read. Otherwise two pods could each get one
    /// and wait for the other. Earlier reservations stay, since the pod may be running.
    async fn fetch_claims(&self, pod: &Pod, wanted: Vec<PodClaim<'_>>) -> (Vec<(String, Bound)>, Option<String>) {
        let root = &self.settings().root;
        let (mut usable, mut waiting, mut unreserved) = (Vec::new(), Vec::new(), BTreeSet::new());
        let mut first_error: Option<String> = None;
        // Thousands of volumes can name the same claim.
        let mut fetched = BTreeMap::new();
        let mut failures = 0;
        for claim in wanted {
            if failures == FAILED_CLAIMS_MAX {
                break;
            }
            let name = claim.volume.to_owned();
            let found = match fetched.entry((claim.claim.clone(), claim.is_ephemeral)) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let found = claims::fetch(self.client(), &self.options().node_name, pod, &claim).await;
                    failures += usize::from(found.is_err());
                    entry.insert(found)
                }
            };
            match found.clone().and_then(|found| check_usable(root, pod, &name, &found).map(|()| found)) {
                Ok(Found { source, exclusive: Some(volume), .. })
                    if !exclusive::is_reserved_for(root, pod, &volume) =>
                {
                    unreserved.insert(volume);
                    waiting.push((name, source));
                }
                Ok(Found { source, .. }) => usable.push((name, source)),
                Err(error) => first_error = first_error.or_else(|| Some(of_volume(&name, error))),
            }
        }
        if first_error.is_none() && !unreserved.is_empty() {
            match exclusive::reserve(root, pod, unreserved).await {
                Ok(()) => usable.extend(waiting),
                Err(error) => first_error = Some(format!("MountVolume.SetUp failed: {error}")),
            }
        }
        (usable, first_error)
    }
}

/// Mounts the volumes of claims that are on the node. `bound` has their sources by their names in the pod. Returns the errors.
async fn mount_claims(root: &Path, pod: &Pod, mut bound: BTreeMap<String, claims::Source>) -> Vec<String> {
    if bound.is_empty() {
        return Vec::new();
    }
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let jobs: Vec<_> = volumes.filter_map(|volume| Some((bound.remove(&volume.name)?, volume.clone()))).collect();
    let (root, uid, ownership) = (root.to_owned(), uid(pod).to_owned(), Ownership::of(pod));
    let errors = in_volumes(pod, true, move |abandoned| {
        // Thousands of volumes can name the same claim.
        let mut changed = BTreeSet::new();
        let jobs = jobs.into_iter().take_while(|_| !abandoned.is_cancelled());
        let errors = jobs.filter_map(|(source, volume)| {
            let ownership = ownership.filter(|_| !is_read_only(&volume) && changed.insert(source.clone()));
            let error = mount_claim(&root, &uid, &volume, source, ownership, &abandoned).err()?;
            Some(of_volume(&volume.name, error))
        });
        Ok(errors.collect())
    });
    errors.await.unwrap_or_else(|error| vec![error.to_string()])
}

/// Mounts the volume of a claim that is on the node.
fn mount_claim(
    root: &Path,
    uid: &str,
    volume: &Volume,
    mut source: claims::Source,
    ownership: Option<Ownership>,
    abandoned: &CancellationToken,
) -> Result<(), String> {
    if !is_read_only(volume) {
        source.allow_formatting();
    }
    // As in the kubelet, skip the `fsGroup` if another pod uses the volume. That pod could lose access to its files, or reject their modes.
    let ownership = ownership.filter(|_| !users::has_other(root, uid, CLAIM, &source));
    claims::mount(&source, &volume_folder(root, uid, CLAIM, &volume.name), is_read_only(volume), ownership, abandoned)?;
    users::add(root, uid, &volume.name, &source, abandoned).map_err(|error| error.to_string())
}

/// Fails if the claim was replaced by one with another type of volume, or has the wrong volume mode.
fn check_usable(root: &Path, pod: &Pod, name: &str, found: &Found) -> Result<(), String> {
    // Containers get the path of a CSI volume as soon as it has a record, even if nothing is mounted there.
    let is_replaced = if matches!(found.source, Bound::Remote(Remote::Csi(_))) {
        let other = volume_folder(root, uid(pod), CLAIM, name);
        // In this order, because an access to a mounted volume can hang.
        is_mounted(&other).unwrap_or(false) || other.exists()
    } else {
        csi::published_path(root, uid(pod), name).is_some()
    };
    if is_replaced {
        return Err(claims::REPLACED.to_owned());
    }
    claims::check_mode(pod, name, found.is_block)
}

/// Returns the pod without the volumes that no container mounts. The kubelet ignores those, even if their sources are
/// missing. Volumes in memory get the memory limit of the pod: the kernel counts their files for the container that wrote them,
/// but no longer after its end, so a pod that restarts could fill the memory of the node. As under the kubelet, they get at most
/// the node's allocatable memory.
fn with_mounted_volumes(pod: &Pod, allocatable_bytes: u64) -> Pod {
    // The size 0 would mean no limit.
    let limits = [Size::of_pod(pod).memory_limit, Some(allocatable_bytes).filter(|bytes| *bytes > 0)];
    let memory_limit = limits.into_iter().flatten().min().map(u64::cast_signed);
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

fn volumes_by_name(pod: &Pod) -> BTreeMap<&str, &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.map(|volume| (volume.name.as_str(), volume)).collect()
}

/// Returns the path of a volume on the host, and true if it is read-only. Volumes that are generated from API objects are.
fn volume_path(root: &Path, uid: &str, volume: &Volume) -> (PathBuf, bool) {
    if let Some(source) = &volume.host_path {
        return (on_node(root, Path::new(&source.path)), false);
    }
    let path = csi::published_path(root, uid, &volume.name);
    (path.unwrap_or_else(|| volume_folder(root, uid, kind(volume), &volume.name)), is_read_only(volume))
}

/// True if an access to a volume of the pod may wait for a server.
fn may_have_remote_volumes(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| matches!(kind(volume), CLAIM | NFS) || volume.csi.is_some())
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

fn no_response(_: tokio::time::error::Elapsed) -> String {
    "MountVolume.SetUp failed: the API server does not respond".to_owned()
}

fn fetch_failed(error: FetchError) -> String {
    format!("MountVolume.SetUp failed: {error}")
}

fn of_volume(name: &str, error: String) -> String {
    format!("MountVolume.SetUp failed for volume {name:?} : {error}")
}

pub(crate) fn empty_dir_folder(root: &Path, uid: &str, name: &str) -> PathBuf {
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
