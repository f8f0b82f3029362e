//! Metrics of the service proxy.

use prometheus::core::Collector;
use prometheus::{Histogram, HistogramOpts, IntCounter};
use std::sync::LazyLock;

/// Named as in kube-proxy.
pub(crate) static SYNC_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    let name = "kubeproxy_sync_proxy_rules_duration_seconds";
    register(Histogram::with_opts(HistogramOpts::new(name, "Time to apply changes of Services and endpoints")))
});

pub(crate) static FAILURES: LazyLock<IntCounter> = LazyLock::new(|| {
    register(IntCounter::new("kubeproxy_sync_proxy_rules_failures_total", "Failed attempts to change the rules"))
});

fn register<M: Collector + Clone + 'static>(metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("the name is a literal");
    if let Err(error) = daemon::metrics::registry().register(Box::new(metric.clone())) {
        tracing::warn!(%error, "a metric was registered twice");
    }
    metric
}
