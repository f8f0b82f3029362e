//! Prometheus metrics of a member, with etcd's names, so that dashboards and alerts made for etcd work.
//!
//! Each member has a registry of its own, which its listeners serve. The first member of a process is also in the registry of the
//! process. Counters and histograms are updated by the measured code; gauges are read from the member at each request.

mod collector;
mod disk;
mod network;

use collector::Gauges;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{Encoder, Histogram, HistogramOpts, IntCounter, IntGauge, Registry, TextEncoder};
use std::sync::{Arc, Weak};

pub(crate) use disk::MeteredDisk;
pub(crate) use network::{MeteredTransport, NetworkMetrics};

use crate::raft::Replica;
use crate::rpc::call_metrics::CallMetrics;

/// etcd's buckets for what the disk does: 1 ms, doubled 13 times.
const DISK_BUCKETS: (f64, f64, usize) = (0.001, 2.0, 14);

/// The counters of one member. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Metrics {
    inner: Arc<Inner>,
}

struct Inner {
    registry: Registry,
    /// Collectors of this member in the process's registry, to be removed when it stops.
    shared: Mutex<Vec<Box<dyn Collector>>>,
    fsync_seconds: Histogram,
    commit_seconds: Histogram,
    leader_changes: IntCounter,
    proposals_failed: IntCounter,
    proposals_pending: IntGauge,
    watch_streams: IntGauge,
    calls: CallMetrics,
    network: NetworkMetrics,
}

/// Increments a gauge until it is dropped.
pub(crate) struct GaugeGuard {
    gauge: IntGauge,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let disk_buckets = {
            let (start, factor, count) = DISK_BUCKETS;
            prometheus::exponential_buckets(start, factor, count).expect("start and factor are in range")
        };
        let histogram = |name: &str, help: &str| {
            let options = HistogramOpts::new(name, help).buckets(disk_buckets.clone());
            Histogram::with_opts(options).expect("the name is valid")
        };
        let counter = |name: &str, help: &str| IntCounter::new(name, help).expect("the name is valid");
        let inner = Inner {
            registry: Registry::new(),
            shared: Mutex::default(),
            fsync_seconds: histogram(
                "etcd_disk_wal_fsync_duration_seconds",
                "Seconds that one durable write of the log took.",
            ),
            commit_seconds: histogram(
                "etcd_disk_backend_commit_duration_seconds",
                "Seconds that writing one applied entry to the backend took.",
            ),
            leader_changes: counter(
                "etcd_server_leader_changes_seen_total",
                "Number of leader changes that this member has seen.",
            ),
            proposals_failed: counter(
                "etcd_server_proposals_failed_total",
                "Number of proposals without an outcome: no leader, a change of leader, or a timeout.",
            ),
            proposals_pending: collector::gauge(
                "etcd_server_proposals_pending",
                "Number of proposals that wait for their outcome.",
            ),
            watch_streams: collector::gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
            calls: CallMetrics::new(),
            network: NetworkMetrics::new(),
        };
        let metrics = Self { inner: Arc::new(inner) };
        let inner = &metrics.inner;
        metrics.register(&inner.fsync_seconds);
        metrics.register(&inner.commit_seconds);
        metrics.register(&inner.leader_changes);
        metrics.register(&inner.proposals_failed);
        metrics.register(&inner.proposals_pending);
        metrics.register(&inner.watch_streams);
        metrics.register(inner.calls.started());
        metrics.register(inner.calls.handled());
        inner.network.register(&metrics);
        metrics
    }

    /// Adds the gauges that are read from the member.
    pub(crate) fn observe(&self, replica: Weak<Replica>) {
        self.register(&Gauges::new(replica));
    }

    /// Adds the gauge of the quota. `quota_bytes` is 0 for no limit, which etcd reports as a negative number.
    pub(crate) fn register_quota(&self, quota_bytes: u64) {
        let gauge = collector::gauge("etcd_server_quota_backend_bytes", "Quota of the state in bytes; -1 for none.");
        gauge.set(if quota_bytes == 0 { -1 } else { i64::try_from(quota_bytes).unwrap_or(i64::MAX) });
        self.register(&gauge);
    }

    fn register<C: Collector + Clone + 'static>(&self, collector: &C) {
        let own = self.inner.registry.register(Box::new(collector.clone()));
        own.expect("the names of one member's metrics differ");
        // Fails if another member of this process has registered these names.
        if daemon::metrics::registry().register(Box::new(collector.clone())).is_ok() {
            self.inner.shared.lock().push(Box::new(collector.clone()));
        }
    }

    /// Removes the member from the registry of the process, so that the next one can be registered.
    pub(crate) fn unregister(&self) {
        self.inner.unregister();
    }

    /// All metrics of this member, in Prometheus text format 0.0.4.
    pub(crate) fn render(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&self.inner.registry.gather(), &mut out) {
            tracing::error!(%error, "failed to encode metrics");
        }
        out
    }

    pub(crate) fn fsync_seconds(&self) -> &Histogram {
        &self.inner.fsync_seconds
    }

    pub(crate) fn commit_seconds(&self) -> &Histogram {
        &self.inner.commit_seconds
    }

    /// Calls from clients.
    pub(crate) fn calls(&self) -> &CallMetrics {
        &self.inner.calls
    }

    pub(crate) fn network(&self) -> &NetworkMetrics {
        &self.inner.network
    }

    pub(crate) fn leader_changed(&self) {
        self.inner.leader_changes.inc();
    }

    pub(crate) fn proposal_failed(&self) {
        self.inner.proposals_failed.inc();
    }

    /// Counts a proposal until the guard is dropped.
    pub(crate) fn proposal(&self) -> GaugeGuard {
        GaugeGuard::new(&self.inner.proposals_pending)
    }

    /// Counts a watch stream until the guard is dropped.
    pub(crate) fn watch_stream(&self) -> GaugeGuard {
        GaugeGuard::new(&self.inner.watch_streams)
    }
}

impl Inner {
    fn unregister(&self) {
        for collector in self.shared.lock().drain(..) {
            if let Err(error) = daemon::metrics::registry().unregister(collector) {
                tracing::debug!(%error, "failed to unregister a metric");
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.unregister();
    }
}

impl GaugeGuard {
    fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self { gauge: gauge.clone() }
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}
