//! Metrics with the names, labels and buckets of kube-scheduler.

use crate::framework::{ExtensionPoint, PluginRejection, Profile};
use prometheus::core::Collector;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, exponential_buckets,
};
use std::sync::OnceLock;
use tokio::time::Instant;

pub struct Metrics {
    /// `scheduler_schedule_attempts_total` by result.
    pub attempts: IntCounterVec,
    /// `scheduler_scheduling_attempt_duration_seconds` by result, from the queue to the end of the binding.
    pub attempt_seconds: HistogramVec,
    /// `scheduler_scheduling_algorithm_duration_seconds`.
    pub algorithm_seconds: Histogram,
    /// `scheduler_framework_extension_point_duration_seconds` by point and status.
    pub point_seconds: HistogramVec,
    /// `scheduler_pending_pods` by queue.
    pub pending: IntGaugeVec,
    /// `scheduler_queue_incoming_pods_total` by queue and event.
    pub incoming: IntCounterVec,
    /// `scheduler_pod_scheduling_attempts`: attempts until a pod was scheduled.
    pub pod_attempts: Histogram,
    /// `scheduler_unschedulable_pods` by the plugin that rejected them.
    pub unschedulable: IntGaugeVec,
    /// `scheduler_scheduler_cache_size` by type.
    pub cache_size: IntGaugeVec,
    /// `scheduler_preemption_attempts_total`.
    pub preemption_attempts: IntCounter,
    /// `scheduler_preemption_victims`.
    pub preemption_victims: Histogram,
}

impl Metrics {
    /// Counts an attempt that began at `since` and ends now.
    pub fn attempt(&self, profile: &str, result: &str, since: Instant) {
        self.attempts.with_label_values(&[profile, result]).inc();
        self.attempt_seconds.with_label_values(&[profile, result]).observe(since.elapsed().as_secs_f64());
    }
}

/// The gauges of `scheduler_pending_pods` and `scheduler_scheduler_cache_size`, which are set after every change.
pub(crate) struct Lengths {
    pub(crate) pending: [IntGauge; 4],
    pub(crate) cache: [IntGauge; 3],
}

impl Default for Lengths {
    fn default() -> Self {
        let Metrics { pending, cache_size, .. } = metrics();
        Self {
            pending: ["active", "backoff", "unschedulable", "gated"].map(|name| pending.with_label_values(&[name])),
            cache: ["nodes", "pods", "assumed_pods"].map(|name| cache_size.with_label_values(&[name])),
        }
    }
}

/// The histograms of a profile for the status `Success`, by extension point. Each is looked up at its first use.
#[derive(Debug, Default)]
pub(crate) struct Successes([OnceLock<Histogram>; ExtensionPoint::ALL.len()]);

/// Measures one run of all plugins at an extension point.
pub(crate) struct Point<'a> {
    profile: &'a Profile,
    /// `None` for `Unreserve`, which has the plugins of `Reserve`.
    point: Option<ExtensionPoint>,
    since: Instant,
}

impl<'a> Point<'a> {
    pub(crate) fn start(profile: &'a Profile, point: ExtensionPoint) -> Self {
        Self { profile, point: Some(point), since: Instant::now() }
    }

    pub(crate) fn unreserve(profile: &'a Profile) -> Self {
        Self { profile, point: None, since: Instant::now() }
    }

    pub(crate) fn end(self, status: &str) {
        let seconds = self.since.elapsed().as_secs_f64();
        let look_up = || {
            let name = self.point.map_or_else(|| "Unreserve".to_owned(), |point| format!("{point:?}"));
            metrics().point_seconds.with_label_values(&[&name, self.profile.name, status])
        };
        match self.point.filter(|_| status == "Success") {
            Some(point) => self.profile.successes().0[point as usize].get_or_init(look_up).observe(seconds),
            None => look_up().observe(seconds),
        }
    }

    /// Ends the measurement with the status of `outcome`, which is returned.
    pub(crate) fn end_with<T>(self, outcome: Result<T, PluginRejection>) -> Result<T, PluginRejection> {
        self.end(match &outcome {
            Ok(_) => "Success",
            Err((_, rejection)) if rejection.is_final => "UnschedulableAndUnresolvable",
            Err(_) => "Unschedulable",
        });
        outcome
    }
}

pub fn metrics() -> &'static Metrics {
    static METRICS: OnceLock<Metrics> = OnceLock::new();
    METRICS.get_or_init(|| {
        let metrics = Metrics {
            attempts: IntCounterVec::new(
                options(
                    "schedule_attempts_total",
                    "Number of attempts to schedule pods, by the result. 'unschedulable' means a pod could not be scheduled, while 'error' means an internal scheduler problem.",
                ),
                &["profile", "result"],
            )
            .expect(VALID),
            attempt_seconds: histograms(
                "scheduling_attempt_duration_seconds",
                "Scheduling attempt latency in seconds (scheduling algorithm + binding)",
                (0.001, 2.0, 15),
                &["profile", "result"],
            ),
            algorithm_seconds: histogram(
                "scheduling_algorithm_duration_seconds",
                "Scheduling algorithm latency in seconds",
                (0.001, 2.0, 15),
            ),
            point_seconds: histograms(
                "framework_extension_point_duration_seconds",
                "Latency for running all plugins of a specific extension point.",
                (0.0001, 2.0, 12),
                &["extension_point", "profile", "status"],
            ),
            pending: IntGaugeVec::new(
                options("pending_pods", "Number of pending pods, by the queue type."),
                &["queue"],
            )
            .expect(VALID),
            incoming: IntCounterVec::new(
                options(
                    "queue_incoming_pods_total",
                    "Number of pods added to scheduling queues by event and queue type.",
                ),
                &["event", "queue"],
            )
            .expect(VALID),
            pod_attempts: histogram(
                "pod_scheduling_attempts",
                "Number of attempts to successfully schedule a pod.",
                (1.0, 2.0, 5),
            ),
            unschedulable: IntGaugeVec::new(
                options("unschedulable_pods", "The number of unschedulable pods broken down by plugin name."),
                &["plugin", "profile"],
            )
            .expect(VALID),
            cache_size: IntGaugeVec::new(
                options("scheduler_cache_size", "Number of nodes, pods, and assumed (bound) pods in the scheduler cache."),
                &["type"],
            )
            .expect(VALID),
            preemption_attempts: IntCounter::with_opts(options("preemption_attempts_total", "Number of attempts to preempt pods."))
                .expect(VALID),
            preemption_victims: histogram("preemption_victims", "Number of victims per preemption.", (1.0, 2.0, 7)),
        };
        let collectors: [Box<dyn Collector>; 11] = [
            Box::new(metrics.preemption_attempts.clone()),
            Box::new(metrics.preemption_victims.clone()),
            Box::new(metrics.attempts.clone()),
            Box::new(metrics.attempt_seconds.clone()),
            Box::new(metrics.algorithm_seconds.clone()),
            Box::new(metrics.point_seconds.clone()),
            Box::new(metrics.pending.clone()),
            Box::new(metrics.incoming.clone()),
            Box::new(metrics.pod_attempts.clone()),
            Box::new(metrics.unschedulable.clone()),
            Box::new(metrics.cache_size.clone()),
        ];
        for collector in collectors {
            if let Err(error) = daemon::metrics::registry().register(collector) {
                tracing::warn!(%error, "failed to register a metric");
            }
        }
        metrics
    })
}

const VALID: &str = "the name, labels and buckets are literals";

fn options(name: &str, help: &str) -> Opts {
    Opts::new(format!("scheduler_{name}"), help)
}

/// Buckets: start, factor, count.
fn histogram_options(name: &str, help: &str, (start, factor, count): (f64, f64, usize)) -> HistogramOpts {
    let buckets = exponential_buckets(start, factor, count).expect(VALID);
    HistogramOpts::new(format!("scheduler_{name}"), help).buckets(buckets)
}

fn histogram(name: &str, help: &str, buckets: (f64, f64, usize)) -> Histogram {
    Histogram::with_opts(histogram_options(name, help, buckets)).expect(VALID)
}

fn histograms(name: &str, help: &str, buckets: (f64, f64, usize), labels: &[&str]) -> HistogramVec {
    HistogramVec::new(histogram_options(name, help, buckets), labels).expect(VALID)
}
