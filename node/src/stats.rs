//! Measures the node, its pods and their containers, and serves the kubelet's endpoints for statistics.
//!
//! One task takes a sample every few seconds. Requests only format the last one, so they wait neither for the runtime nor for
//! a disk.

mod claims;
pub(crate) mod machine;
mod metrics;
mod summary;

use crate::cgroups::{Cgroups, Usage};
use crate::container_setup::usage;
use crate::pods::observed::{reported, uid};
use crate::pods::worker::Shared;
use crate::tasks::blocking;
use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::routing::get;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use machine::{FileSystem, Interface, Level};
use node_cri::ImageStore;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time between two samples, as in cAdvisor.
const PERIOD: Duration = Duration::from_secs(10);
/// Time before the second sample, which is the first one with rates.
const FIRST_PERIOD: Duration = Duration::from_secs(1);
/// Time between two measurements of the pods' files (kubelet: `volumeStatsAggPeriod`).
const DISK_PERIOD: Duration = Duration::from_secs(60);
/// The pause after such a measurement is at least this many times as long as the time spent on files and layers.
const DISK_PAUSE_FACTOR: u32 = 10;
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The last sample of a node. Simulated nodes never have one.
#[derive(Clone, Default)]
pub struct Samples(watch::Sender<Option<Arc<Sample>>>);

struct Sample {
    time: Timestamp,
    node_name: String,
    booted_at: Timestamp,
    milli_cpu: u64,
    node: Measured,
    /// The cgroup of all pods.
    all_pods: Option<Measured>,
    interfaces: Vec<Interface>,
    pids: Option<Level>,
    node_fs: Option<FileSystem>,
    image_fs: Option<FileSystem>,
    pods: Vec<PodSample>,
    disk: Arc<Disk>,
}

struct PodSample {
    pod: Arc<Pod>,
    total: Option<Measured>,
    containers: Vec<ContainerSample>,
    interfaces: Vec<Interface>,
}

struct ContainerSample {
    name: String,
    id: String,
    image: String,
    started_at: Timestamp,
    measured: Measured,
}

struct Measured {
    usage: Usage,
    /// CPU time per second since the previous sample.
    nano_cores: Option<u64>,
}

/// The values that are costly to measure.
#[derive(Default)]
struct Disk {
    images: Option<ImageStore>,
    /// By pod UID.
    pods: HashMap<String, usage::Usage>,
    /// By pod UID.
    claims: HashMap<String, Vec<claims::Usage>>,
}

impl Samples {
    pub(crate) fn routes(&self) -> Router {
        let route = |media_type: &'static str, format: fn(&Sample, &str) -> String| {
            get(move |State(samples): State<Self>, RawQuery(query): RawQuery| async move {
                let sample = samples.0.borrow().clone();
                let body = sample.map(|sample| format(&sample, &query.unwrap_or_default()));
                let response = body.map(|body| ([(CONTENT_TYPE, media_type)], body));
                response.ok_or((StatusCode::SERVICE_UNAVAILABLE, "the node has no statistics"))
            })
        };
        Router::new()
            .route("/stats/summary", route("application/json", summary::summary))
            .route("/metrics/resource", route(PROMETHEUS_TEXT, |sample, _| metrics::resource(sample)))
            .route("/metrics/cadvisor", route(PROMETHEUS_TEXT, |sample, _| metrics::cadvisor(sample)))
            .with_state(self.clone())
    }

    /// Takes samples until the future is dropped.
    pub(crate) async fn collect(self, shared: Arc<Shared>) {
        let Some(setup) = &shared.setup else { return };
        let disk = watch::Sender::new(Arc::new(Disk::default()));
        let files = async {
            let mut meter = claims::Meter::default();
            loop {
                let mut time_spent = Duration::ZERO;
                let mut next = Disk { images: shared.runtime.image_store().await.ok().flatten(), ..Disk::default() };
                for pod in shared.roster.active() {
                    let (used, spent) = setup.measure_pod(&pod, &shared.runtime).await;
                    time_spent += spent;
                    next.pods.insert(uid(&pod).to_owned(), used);
                    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                    for (claim, path) in setup.claim_paths(&pod) {
                        let measured = meter.measure(namespace, claim.volume, claim.claim, path).await;
                        next.claims.entry(uid(&pod).to_owned()).or_default().extend(measured);
                    }
                }
                disk.send_replace(Arc::new(next));
                tokio::time::sleep(DISK_PERIOD.max(time_spent * DISK_PAUSE_FACTOR)).await;
            }
        };
        let counters = async {
            loop {
                let (shared, disk, previous) = (Arc::clone(&shared), disk.borrow().clone(), self.0.borrow().clone());
                let pause = if previous.is_some() { PERIOD } else { FIRST_PERIOD };
                let sample = blocking(move || Ok(Sample::take(&shared, disk, previous.as_deref()))).await;
                self.0.send_replace(sample.ok().map(Arc::new));
                tokio::time::sleep(pause).await;
            }
        };
        tokio::join!(files, counters);
    }
}

impl Sample {
    fn take(shared: &Shared, disk: Arc<Disk>, previous: Option<&Self>) -> Self {
        let time = Timestamp::now();
        let before = previous.iter().flat_map(|previous| previous.usages());
        let before: HashMap<&str, u64> = before.map(|usage| (usage.path.as_str(), usage.cpu_nanoseconds)).collect();
        let rate = |usage: &Usage| {
            let used = usage.cpu_nanoseconds.checked_sub(*before.get(usage.path.as_str())?)?;
            let elapsed = time.duration_since(previous?.time).as_nanos();
            u64::try_from((i128::from(used) * 1_000_000_000).checked_div(elapsed)?).ok()
        };
        let measure = |usage| Measured { nano_cores: rate(&usage), usage };
        let cgroups = shared.cgroups.as_ref();
        let pods = shared.roster.active().into_iter().filter_map(|pod| PodSample::take(pod, cgroups?, measure));
        Self {
            time,
            node_name: shared.options.node_name.clone(),
            booted_at: machine::booted_at(),
            milli_cpu: shared.options.capacity.milli_cpu,
            node: measure(machine::usage()),
            all_pods: cgroups.and_then(Cgroups::usage).map(measure),
            interfaces: machine::interfaces("self"),
            pids: machine::pids(),
            node_fs: shared.options.real.as_ref().and_then(|real| FileSystem::read(&real.root)),
            image_fs: disk.images.as_ref().and_then(|images| FileSystem::read(&images.path)),
            pods: pods.collect(),
            disk,
        }
    }

    fn usages(&self) -> impl Iterator<Item = &Usage> {
        let pods = self.pods.iter().flat_map(|pod| pod.containers.iter().map(|one| &one.measured).chain(&pod.total));
        pods.chain(&self.all_pods).chain([&self.node]).map(|measured| &measured.usage)
    }
}

impl PodSample {
    /// Returns `None` for a pod without running containers.
    fn take(pod: Arc<Pod>, cgroups: &Cgroups, measure: impl Fn(Usage) -> Measured) -> Option<Self> {
        let containers = reported(&pod).filter_map(|(id, status)| {
            Some(ContainerSample {
                name: status.name.clone(),
                id: id.to_owned(),
                image: status.image.clone(),
                started_at: status.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0,
                measured: measure(cgroups.usage_of(&pod, Some(id))?),
            })
        });
        let containers: Vec<ContainerSample> = containers.collect();
        let process = containers.first()?.measured.usage.process;
        let interfaces = process.map(|id| machine::interfaces(&id.to_string())).unwrap_or_default();
        Some(Self { total: cgroups.usage_of(&pod, None).map(measure), containers, interfaces, pod })
    }
}
