//! Metrics of priority levels and flow schemas, with the names and labels of kube-apiserver. The labels contain names that
//! only administrators can choose.

use api_machinery::flowcontrol::Rejection;
use api_machinery::flowcontrol::demand::Observed;
use api_machinery::flowcontrol::shares::Limits;
use prometheus::core::Collector;
use prometheus::{Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge};
use prometheus::{IntGaugeVec, Opts};
use std::sync::LazyLock;
use std::time::Duration;

const LEVEL: &[&str] = &["priority_level"];
const FLOW: &[&str] = &["priority_level", "flow_schema"];
/// kube-apiserver's buckets for durations.
const SECONDS: &[f64] = &[0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
const QUEUE_LENGTHS: &[f64] = &[0.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0];
const SEATS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 100.0];
const WATCHES: &[f64] = &[0.0, 1.0, 10.0, 100.0, 1000.0, 10_000.0];

struct Families {
    rejected: IntCounterVec,
    dispatched: IntCounterVec,
    queued_requests: IntGaugeVec,
    queued_seats: IntGaugeVec,
    running_requests: IntGaugeVec,
    running_seats: IntGaugeVec,
    queue_length: HistogramVec,
    wait_seconds: HistogramVec,
    execution_seconds: HistogramVec,
    estimated_seats: HistogramVec,
    watches: HistogramVec,
    nominal_seats: IntGaugeVec,
    lowest_seats: IntGaugeVec,
    highest_seats: IntGaugeVec,
    current_seats: IntGaugeVec,
    demand_highest: GaugeVec,
    demand_average: GaugeVec,
    demand_deviation: GaugeVec,
    demand_smoothed: GaugeVec,
    target_seats: GaugeVec,
    fair_part: Gauge,
}

static FAMILIES: LazyLock<Families> = LazyLock::new(|| Families {
    rejected: counters("rejected_requests_total", "Rejected requests by reason.", &[FLOW, &["reason"]].concat()),
    dispatched: counters("dispatched_requests_total", "Requests that got their seats.", FLOW),
    queued_requests: gauges("current_inqueue_requests", "Requests that wait for seats.", FLOW),
    queued_seats: gauges("current_inqueue_seats", "Seats that requests wait for.", FLOW),
    running_requests: gauges(
        "current_executing_requests",
        "Requests that are handled; watches only until they have begun.",
        FLOW,
    ),
    running_seats: gauges("current_executing_seats", "Seats of the requests that are handled.", FLOW),
    queue_length: histograms(
        "request_queue_length_after_enqueue",
        "Requests in the queue after another one began to wait.",
        QUEUE_LENGTHS,
        FLOW,
    ),
    wait_seconds: histograms(
        "request_wait_duration_seconds",
        "Seconds that requests waited for seats.",
        SECONDS,
        &[FLOW, &["execute"]].concat(),
    ),
    execution_seconds: histograms(
        "request_execution_seconds",
        "Seconds that requests occupied their seats.",
        SECONDS,
        &[FLOW, &["type"]].concat(),
    ),
    estimated_seats: histograms("work_estimated_seats", "Estimated seats of requests.", SEATS, FLOW),
    watches: histograms("watch_count_samples", "Watches that get the event of a write.", WATCHES, FLOW),
    nominal_seats: gauges("nominal_limit_seats", "Configured seats.", LEVEL),
    lowest_seats: gauges("lower_limit_seats", "Seats that are never lent to other levels.", LEVEL),
    highest_seats: gauges("upper_limit_seats", "Configured and borrowed seats at most.", LEVEL),
    current_seats: gauges("current_limit_seats", "Seats until the next adjustment.", LEVEL),
    demand_highest: levels("demand_seats_high_watermark", "Highest demand for seats in the last period."),
    demand_average: levels("demand_seats_average", "Average demand for seats in the last period."),
    demand_deviation: levels("demand_seats_stdev", "Standard deviation of the demand for seats in the last period."),
    demand_smoothed: levels("demand_seats_smoothed", "Smoothed demand for seats."),
    target_seats: levels("target_seats", "Seats that the level should have."),
    fair_part: registered(Gauge::new(name("seat_fair_frac"), "The part of its target that an unlimited level gets.")),
});

fn name(name: &str) -> String {
    format!("apiserver_flowcontrol_{name}")
}

fn registered<C: Collector + Clone + 'static>(metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("names and labels are constants");
    if let Err(error) = daemon::metrics::registry().register(Box::new(metric.clone())) {
        tracing::debug!(%error, "failed to register a metric");
    }
    metric
}

fn counters(metric: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    registered(IntCounterVec::new(Opts::new(name(metric), help), labels))
}

fn gauges(metric: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    registered(IntGaugeVec::new(Opts::new(name(metric), help), labels))
}

fn levels(metric: &str, help: &str) -> GaugeVec {
    registered(GaugeVec::new(Opts::new(name(metric), help), LEVEL))
}

fn histograms(metric: &str, help: &str, buckets: &[f64], labels: &[&str]) -> HistogramVec {
    registered(HistogramVec::new(HistogramOpts::new(name(metric), help).buckets(buckets.to_vec()), labels))
}

/// Sets the part of its target that an unlimited level gets.
pub(super) fn fair_part(part: f64) {
    FAMILIES.fair_part.set(part);
}

/// Metrics with the labels of one flow schema.
pub(super) struct FlowMetrics {
    rejected: [IntCounter; 3],
    dispatched: IntCounter,
    queued_requests: IntGauge,
    queued_seats: IntGauge,
    running_requests: IntGauge,
    running_seats: IntGauge,
    queue_length: Histogram,
    wait_seconds: Histogram,
    rejected_wait_seconds: Histogram,
    execution_seconds: Histogram,
    watch_seconds: Histogram,
    estimated_seats: Histogram,
    watches: Histogram,
}

impl FlowMetrics {
    pub(super) fn new(level: &str, flow: &str) -> Self {
        let (all, labels) = (&*FAMILIES, [level, flow]);
        let third = |value| [level, flow, value];
        let reasons = ["concurrency-limit", "queue-full", "time-out"];
        Self {
            rejected: reasons.map(|reason| all.rejected.with_label_values(&third(reason))),
            dispatched: all.dispatched.with_label_values(&labels),
            queued_requests: all.queued_requests.with_label_values(&labels),
            queued_seats: all.queued_seats.with_label_values(&labels),
            running_requests: all.running_requests.with_label_values(&labels),
            running_seats: all.running_seats.with_label_values(&labels),
            queue_length: all.queue_length.with_label_values(&labels),
            wait_seconds: all.wait_seconds.with_label_values(&third("true")),
            rejected_wait_seconds: all.wait_seconds.with_label_values(&third("false")),
            execution_seconds: all.execution_seconds.with_label_values(&third("regular")),
            watch_seconds: all.execution_seconds.with_label_values(&third("watch")),
            estimated_seats: all.estimated_seats.with_label_values(&labels),
            watches: all.watches.with_label_values(&labels),
        }
    }

    pub(super) fn rejected(&self, reason: Rejection) {
        let [concurrency_limit, queue_full, time_out] = &self.rejected;
        let counter = match reason {
            Rejection::ConcurrencyLimit => concurrency_limit,
            Rejection::QueueFull => queue_full,
            Rejection::TimeOut => time_out,
        };
        counter.inc();
    }

    /// Counts a request that waits in a queue of this length.
    pub(super) fn queue(&self, seats: u32, length: usize) {
        self.queue_length.observe(length as f64);
        self.queued_requests.inc();
        self.queued_seats.add(i64::from(seats));
    }

    /// Ends the wait of a request, which either runs now or is rejected.
    pub(super) fn leave_queue(&self, seats: u32, waited: Duration, runs: bool) {
        self.queued_requests.dec();
        self.queued_seats.sub(i64::from(seats));
        let histogram = if runs { &self.wait_seconds } else { &self.rejected_wait_seconds };
        histogram.observe(waited.as_secs_f64());
    }

    /// Counts a request that did not have to wait.
    pub(super) fn skip_queue(&self) {
        self.wait_seconds.observe(0.0);
    }

    /// Counts the watches that get the event of a write.
    pub(super) fn watches(&self, count: u32) {
        self.watches.observe(f64::from(count));
    }

    pub(super) fn run(&self, seats: u32) {
        self.dispatched.inc();
        self.estimated_seats.observe(f64::from(seats));
        self.running_requests.inc();
        self.running_seats.add(i64::from(seats));
    }

    pub(super) fn finish(&self, seats: u32, took: Duration, is_watch: bool) {
        self.running_requests.dec();
        self.running_seats.sub(i64::from(seats));
        let histogram = if is_watch { &self.watch_seconds } else { &self.execution_seconds };
        histogram.observe(took.as_secs_f64());
    }
}

/// Sets the configured seats of a priority level.
pub(super) fn limits(level: &str, limits: &Limits) {
    let set = |gauges: &IntGaugeVec, seats: u32| gauges.with_label_values(&[level]).set(i64::from(seats));
    set(&FAMILIES.nominal_seats, limits.nominal);
    set(&FAMILIES.lowest_seats, limits.lowest);
    set(&FAMILIES.highest_seats, limits.highest);
}

/// Sets the demand and the seats of a priority level after an adjustment.
pub(super) fn adjustment(level: &str, observed: &Observed, smoothed: f64, target: f64, seats: u32) {
    let set = |gauges: &GaugeVec, value: f64| gauges.with_label_values(&[level]).set(value);
    set(&FAMILIES.demand_highest, observed.highest);
    set(&FAMILIES.demand_average, observed.average);
    set(&FAMILIES.demand_deviation, observed.deviation);
    set(&FAMILIES.demand_smoothed, smoothed);
    set(&FAMILIES.target_seats, target);
    FAMILIES.current_seats.with_label_values(&[level]).set(i64::from(seats));
}
