//! Removes unused images when their disk is almost full, or when they reach `imageMaximumGCAge`.
//!
//! Unlike the kubelet, the agent keeps images that have a tag but no digest of a registry, unless it has pulled them. They were
//! imported from a file, and could not be pulled again.

use crate::eviction::Amount;
use crate::kubelet_config::Fields;
use crate::pods::image_name;
use crate::pods::observed::containers;
use crate::pods::worker::Shared;
use crate::stats::machine::{FileSystem, Level};
use k8s_openapi::api::core::v1::Pod;
use node_cri::image::PAUSE_IMAGE;
use node_cri::{Error, ErrorKind, Image, Runtime};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Time between two collections, as in the kubelet. A lower maximum age shortens it.
const PERIOD: Duration = Duration::from_secs(5 * 60);
const AGE_MIN: Duration = Duration::from_secs(2 * 60);
/// Upper bounds for the default thresholds, so that a large disk that is mostly full keeps its images.
const START_BYTES_MAX: u64 = 4 << 30;
const TARGET_BYTES_MAX: u64 = 6 << 30;
/// Maximum number of image names of one pod that are resolved. Each takes a call of the runtime, which delays evictions for
/// disk space. Further images count as used only while a container of them exists.
const NAMES_PER_POD_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// A collection starts when less space is free, and ends at `target`.
    start: Amount,
    target: Amount,
    age_min: Duration,
    age_max: Option<Duration>,
}

pub(crate) struct Collector {
    shared: Arc<Shared>,
    policy: Policy,
    folder: OnceLock<PathBuf>,
    /// By image ID.
    history: Mutex<BTreeMap<String, Seen>>,
}

#[derive(Clone, Copy)]
struct Seen {
    first_at: Instant,
    used_at: Instant,
}

impl Policy {
    pub(crate) fn from_fields(fields: &mut Fields) -> Result<Self, String> {
        let (high, low) =
            (fields.take::<u8>("imageGCHighThresholdPercent")?, fields.take("imageGCLowThresholdPercent")?);
        let free = |used: u8, bound| Amount::Share {
            percent: 100.0 - f64::from(used),
            units_max: if high.or(low).is_none() { bound } else { u64::MAX },
        };
        let (high, low) = (high.unwrap_or(85), low.unwrap_or(80));
        if low >= high || high > 100 {
            return Err(
                "imageGCLowThresholdPercent: must be less than imageGCHighThresholdPercent (1 to 100)".to_owned()
            );
        }
        Ok(Self {
            start: free(high, START_BYTES_MAX),
            target: free(low, TARGET_BYTES_MAX),
            age_min: fields.duration("imageMinimumGCAge")?.unwrap_or(AGE_MIN),
            age_max: fields.duration("imageMaximumGCAge")?,
        })
    }

    fn bytes_to_free(&self, Level { available, capacity }: Level) -> u64 {
        if available < self.start.of(capacity) { self.target.of(capacity).saturating_sub(available) } else { 0 }
    }

    /// Selects among unused images those that are too old, and the least recently used ones with a size of `bytes`.
    fn select<'a>(
        &self,
        mut unused: Vec<(&'a Image, Seen)>,
        mut bytes: u64,
        now: Instant,
        was_pulled: impl Fn(&str) -> bool,
    ) -> Vec<&'a Image> {
        unused.sort_by_key(|(_, seen)| seen.used_at);
        let mut selected = Vec::new();
        for (image, seen) in unused {
            // containerd also reports no digest if the registry has sent a manifest of schema 1.
            let is_imported = image.digests.is_empty() && !image.tags.is_empty() && !was_pulled(&image.id);
            let is_needed = image.pinned || is_imported || image.tags.iter().any(|tag| tag == PAUSE_IMAGE);
            let has_expired = self.age_max.is_some_and(|age| now - seen.used_at > age);
            if !is_needed && now - seen.first_at >= self.age_min && (has_expired || bytes > 0) {
                bytes = bytes.saturating_sub(image.size_bytes);
                selected.push(image);
            }
        }
        selected
    }
}

impl Collector {
    pub(crate) fn new(shared: Arc<Shared>, policy: Policy) -> Self {
        Self { shared, policy, folder: OnceLock::new(), history: Mutex::default() }
    }

    /// Collects images until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            if let Ok(Some(store)) = self.shared.runtime.image_store().await {
                self.folder.get_or_init(|| store.path);
            }
            let disk = self.folder.get().and_then(|folder| FileSystem::read(folder));
            self.free(disk.map_or(0, |disk| self.policy.bytes_to_free(disk.bytes))).await;
            tokio::time::sleep(self.policy.age_max.unwrap_or(PERIOD).clamp(Duration::from_secs(1), PERIOD)).await;
        }
    }

    /// The runtime's folder for images, once it is known.
    pub(crate) fn folder(&self) -> Option<PathBuf> {
        self.folder.get().cloned()
    }

    /// Tries to free this much space. Returns the number of removed images.
    pub(crate) async fn free(&self, bytes: u64) -> usize {
        self.try_to_free(bytes).await.unwrap_or_else(|error| {
            self.shared.recorder.node_warning("ImageGCFailed", format!("failed to find unused images: {error}"));
            0
        })
    }

    async fn try_to_free(&self, bytes: u64) -> Result<usize, Error> {
        let mut history = self.history.lock().await;
        let images = self.shared.runtime.list_images().await?;
        self.shared.setup.iter().for_each(|setup| setup.pulled.set_listed(&images));
        let used = self.used().await?;
        let (now, mut unused) = (Instant::now(), Vec::new());
        history.retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in &images {
            let seen = history.entry(image.id.clone()).or_insert(Seen { first_at: now, used_at: now });
            match image.digests.iter().chain([&image.id]).any(|name| used.contains(name)) {
                true => seen.used_at = now,
                false => unused.push((image, *seen)),
            }
        }
        let mut removed = 0;
        let was_pulled = |id: &str| self.shared.setup.as_ref().is_some_and(|setup| setup.pulled.has_record(id));
        for image in self.policy.select(unused, bytes, now, was_pulled) {
            tracing::info!(image = image.id, tags = ?image.tags, "removing an unused image");
            match self.shared.runtime.remove_image(&image.id).await {
                Ok(()) => {
                    self.shared.setup.iter().for_each(|setup| setup.pulled.forget(&image.id));
                    removed += 1;
                }
                Err(error) => tracing::warn!(image = image.id, %error, "failed to remove an unused image"),
            }
        }
        Ok(removed)
    }

    /// IDs or digests of the images of all containers, of containers that have not started yet, and of volumes.
    async fn used(&self) -> Result<BTreeSet<String>, Error> {
        let runtime = &self.shared.runtime;
        let mut used: BTreeSet<_> = runtime.list_containers(None).await?.into_iter().map(|one| one.image_ref).collect();
        used.extend(self.shared.mounted_images());
        let mut names = BTreeSet::new();
        for pod in self.shared.roster.active() {
            names.extend(image_names(&pod).into_iter().map(str::to_owned));
        }
        for name in names {
            used.extend(image_id(runtime.as_ref(), &name).await?);
        }
        Ok(used)
    }
}

async fn image_id(runtime: &dyn Runtime, name: &str) -> Result<Option<String>, Error> {
    match runtime.image_status(name).await {
        Ok(image) => Ok(image.map(|image| image.id)),
        // A pod with an invalid name of an image must not prevent the collection. An error that quotes a long name can break the call.
        Err(_) if image_name::check(name).is_err() => Ok(None),
        Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => Err(error),
        Err(_) => Ok(None),
    }
}

/// The first distinct images of a pod's volumes and containers.
fn image_names(pod: &Pod) -> Vec<&str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let of_volumes = volumes.filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    let all = of_volumes.chain(containers(pod).filter_map(|container| container.image.as_deref()));
    let mut seen = BTreeSet::new();
    all.filter(|name| seen.insert(*name)).take(NAMES_PER_POD_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use serde_json::{Value, json};

    // proves: KL-18
    #[test]
    fn the_least_recently_used_images_are_removed_until_enough_space_is_free() {
        let now = Instant::now() + Duration::from_secs(3600);
        let images =
            [("new", 1), ("b", 20), ("a", 30), ("c", 10), ("imported", 40), ("pinned", 50)].map(|(id, minutes)| {
                let (tags, at) = (vec![id.to_owned()], now - Duration::from_secs(60 * minutes));
                let digests = if id == "imported" { Vec::new() } else { tags.clone() };
                let image = Image {
                    id: id.into(),
                    tags,
                    digests,
                    size_bytes: 2 << 30,
                    pinned: id == "pinned",
                    ..Image::default()
                };
                (image, Seen { first_at: at, used_at: at })
            });
        let check = |config: &str, free_gib: u64| {
            let policy = kubelet_config(config).unwrap().image_gc;
            let bytes = policy.bytes_to_free(Level { available: free_gib << 30, capacity: 1000 << 30 });
            let unused = images.iter().map(|(image, seen)| (image, *seen)).collect();
            let selected = policy.select(unused, bytes, now, |_| false);
            selected.iter().map(|image| image.id.as_str()).collect::<String>()
        };
        assert_eq!(check("", 10), "");
        assert_eq!(check("", 3), "ab");
        assert_eq!(check("imageGCHighThresholdPercent: 85", 10), "abc");
        assert_eq!(check("imageMaximumGCAge: 25m", 900), "a");
    }

    #[test]
    fn only_the_first_images_of_a_pod_are_resolved() {
        let containers: Value = (0..1000).map(|number| json!({"image": format!("i{}", number / 2)})).collect();
        let spec = json!({"containers": containers, "volumes": [{"image": {"reference": "v"}}]});
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
        let names = image_names(&pod);
        assert_eq!(names.len(), NAMES_PER_POD_MAX);
        assert_eq!(names[..3], ["v", "i0", "i1"]);
    }

    #[tokio::test]
    async fn an_image_does_not_count_as_unused_while_the_runtime_is_unavailable() {
        for (fault, is_error) in [(Fault::Unavailable, true), (Fault::Fails, false)] {
            let runtime = FaultyRuntime::new();
            runtime.inject("image_status", fault);
            assert_eq!(image_id(&runtime, "web").await.is_err(), is_error);
            runtime.inject("image_status", fault);
            assert_eq!(image_id(&runtime, &"long".repeat(100_000)).await, Ok(None));
        }
    }
}
