//! Metrics of admission webhooks and policies. Their names are chosen by administrators.

use super::{counters, registered};
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec};
use std::sync::LazyLock;
use std::time::Duration;

static DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let options = HistogramOpts::new(
        "apiserver_admission_webhook_admission_duration_seconds",
        "Seconds of calls of admission webhooks.",
    )
    .buckets(vec![0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0]);
    registered(daemon::metrics::registry(), HistogramVec::new(options, &["name", "type", "operation", "rejected"]))
});

static FAILED_OPEN: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help = "Failed calls of admission webhooks that were ignored.";
    counters(daemon::metrics::registry(), "apiserver_admission_webhook_fail_open_count", help, &["name", "type"])
});

static POLICY_CHECKS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let (name, help) =
        ("apiserver_validating_admission_policy_check_total", "Failed validations of admission policies.");
    counters(daemon::metrics::registry(), name, help, &["policy", "policy_binding", "enforcement_action"])
});

pub(crate) fn webhook(name: &str, is_mutating: bool, operation: &str, is_rejected: bool, time: Duration) {
    let rejected = if is_rejected { "true" } else { "false" };
    DURATIONS.with_label_values(&[name, phase(is_mutating), operation, rejected]).observe(time.as_secs_f64());
}

pub(crate) fn failed_open(name: &str, is_mutating: bool) {
    FAILED_OPEN.with_label_values(&[name, phase(is_mutating)]).inc();
}

pub(crate) fn policy_failed(policy: &str, binding: &str, action: &str) {
    POLICY_CHECKS.with_label_values(&[policy, binding, &action.to_ascii_lowercase()]).inc();
}

fn phase(is_mutating: bool) -> &'static str {
    if is_mutating { "admit" } else { "validating" }
}
