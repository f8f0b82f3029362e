//! Metrics of the API server, with the names and labels of kube-apiserver.
//!
//! Labels never contain text that a client can choose: they are empty for paths and resources that are not served.

pub(crate) mod admission;
pub(crate) mod pod_security;

use crate::filters::request_info::{RequestInfo, Verb};
use crate::http::RequestContext;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    core::{Collector, MetricVec, MetricVecBuilder},
};
use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// kube-apiserver's buckets of `apiserver_request_duration_seconds`.
const DURATION_BUCKETS: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];

struct Metrics {
    requests: IntCounterVec,
    durations: HistogramVec,
    in_flight_read: IntGauge,
    in_flight_mutating: IntGauge,
    long_running: IntGaugeVec,
    terminations: IntCounterVec,
    handshake_errors: IntCounter,
    connections_closed: IntCounter,
    authentications: IntCounterVec,
    authenticated: IntCounter,
    allowed: IntCounter,
    denied: IntCounter,
    audit_levels: IntCounterVec,
    audit_errors: IntCounter,
    audit_rejections: IntCounter,
}

/// The labels that describe the target of a request. They are empty if the target is not served.
#[derive(Clone, Copy, Debug, Default)]
pub struct Labels<'a> {
    pub group: &'a str,
    pub version: &'a str,
    /// The plural, such as `pods`.
    pub resource: &'a str,
    /// The subresource or, for paths that are not resources, the first segment.
    pub subresource: &'a str,
}

fn metrics() -> &'static Metrics {
    static METRICS: OnceLock<Metrics> = OnceLock::new();
    METRICS.get_or_init(|| {
        let registry = daemon::metrics::registry();
        let in_flight = gauges(
            registry,
            "apiserver_current_inflight_requests",
            "Requests in flight by kind, without long-running ones.",
            &["request_kind"],
        );
        let authentications =
            counters(registry, "authentication_attempts", "Authentication attempts by result.", &["result"]);
        let authorizations = counters(
            registry,
            "apiserver_authorization_decisions_total",
            "Final authorization decisions by authorizer and decision.",
            &["type", "name", "decision"],
        );
        Metrics {
            requests: counters(
                registry,
                "apiserver_request_total",
                "Requests by verb, group, version, resource, subresource, scope and code.",
                &["verb", "dry_run", "group", "version", "resource", "subresource", "scope", "component", "code"],
            ),
            durations: registered(
                registry,
                HistogramVec::new(
                    HistogramOpts::new(
                        "apiserver_request_duration_seconds",
                        "Seconds from the headers of a request to those of its response, without long-running requests.",
                    )
                    .buckets(DURATION_BUCKETS.to_vec()),
                    &["verb", "dry_run", "group", "version", "resource", "subresource", "scope", "component"],
                ),
            ),
            in_flight_read: in_flight.with_label_values(&["readOnly"]),
            in_flight_mutating: in_flight.with_label_values(&["mutating"]),
            long_running: gauges(
                registry,
                "apiserver_longrunning_requests",
                "Long-running requests in flight, such as watches and logs.",
                &["verb", "group", "version", "resource", "subresource", "scope", "component"],
            ),
            terminations: counters(
                registry,
                "apiserver_request_terminations_total",
                "Requests that the server rejected or ended to protect itself, by code.",
                &["code", "component"],
            ),
            handshake_errors: registered(
                registry,
                IntCounter::new("apiserver_tls_handshake_errors_total", "TLS handshakes that failed or timed out."),
            ),
            connections_closed: registered(
                registry,
                IntCounter::new(
                    "raftsman_connections_closed_total",
                    "Connections closed because there were too many or because they occupied too much memory.",
                ),
            ),
            authenticated: authentications.with_label_values(&["success"]),
            authentications,
            audit_levels: counters(registry, "apiserver_audit_level_total", "Requests by audit level.", &["level"]),
            audit_errors: counters(registry, "apiserver_audit_error_total", "Audit events that were not written.", &["plugin"])
                .with_label_values(&["log"]),
            audit_rejections: registered(
                registry,
                IntCounter::new(
                    "apiserver_audit_requests_rejected_total",
                    "Requests that were rejected because their audit event could not be written.",
                ),
            ),
            allowed: authorizations.with_label_values(&["RBAC", "rbac", "allowed"]),
            denied: authorizations.with_label_values(&["RBAC", "rbac", "denied"]),
        }
    })
}

fn registered<C: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("names and labels are constants");
    if let Err(error) = registry.register(Box::new(metric.clone())) {
        tracing::debug!(%error, "failed to register a metric");
    }
    metric
}

fn counters(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    registered(registry, IntCounterVec::new(Opts::new(name, help), labels))
}

fn gauges(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    registered(registry, IntGaugeVec::new(Opts::new(name, help), labels))
}

/// The label `verb` as in kube-apiserver: the HTTP method, except for lists, watches and deletions of collections.
fn verb_label(verb: Verb) -> &'static str {
    match verb {
        Verb::Get | Verb::Head => "GET",
        Verb::List => "LIST",
        Verb::Watch => "WATCH",
        Verb::Create | Verb::Post => "POST",
        Verb::Update | Verb::Put => "PUT",
        Verb::Patch => "PATCH",
        Verb::Delete => "DELETE",
        Verb::DeleteCollection => "DELETECOLLECTION",
        Verb::Proxy => "PROXY",
        Verb::Options | Verb::Unknown => "OTHER",
    }
}

fn scope_label(info: &RequestInfo) -> &'static str {
    match (info.is_resource(), info.name().is_empty(), info.namespace().is_empty()) {
        (false, ..) => "",
        (true, false, _) => "resource",
        (true, true, false) => "namespace",
        (true, true, true) => "cluster",
    }
}

/// Counts a request that has ended with this code. As in kube-apiserver, only authorized requests have a `duration`. Otherwise
/// any user could create a histogram for each combination of verb, resource and scope.
pub fn request(info: &RequestInfo, labels: Labels<'_>, code: u16, duration: Option<Duration>) {
    let (verb, scope) = (verb_label(info.verb()), scope_label(info));
    let Labels { group, version, resource, subresource } = labels;
    // A proxied pod can respond with any code. Unknown ones are rounded down to limit the number of series.
    let is_known = ::http::StatusCode::from_u16(code).is_ok_and(|code| code.canonical_reason().is_some());
    let mut digits = itoa::Buffer::new();
    let code = digits.format(if is_known { code } else { code / 100 * 100 });
    let all = [verb, "", group, version, resource, subresource, scope, "apiserver", code];
    metrics().requests.with_label_values(&all).inc();
    if let Some(duration) = duration
        && !info.is_long_running()
    {
        metrics().durations.with_label_values(&all[..8]).observe(duration.as_secs_f64());
    }
}

/// A request without a response yet. Dropping it counts the request, also if its client has disconnected.
pub(crate) struct Pending<'a> {
    cx: &'a RequestContext,
    labels: Labels<'a>,
    started: Instant,
    code: Option<u16>,
}

impl<'a> Pending<'a> {
    pub(crate) fn new(cx: &'a RequestContext, labels: Labels<'a>, started: Instant) -> Self {
        Self { cx, labels, started, code: None }
    }

    /// Counts the request with the code of its response.
    pub(crate) fn finish(mut self, code: u16) {
        self.code = Some(code);
        drop(self);
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let code = match self.code {
            Some(code) => code,
            // Long-running requests normally end with a disconnect.
            None if self.cx.info.is_long_running() => 200,
            // kube-apiserver handles the disconnect of a client like a timeout.
            None => {
                terminated(504);
                504
            }
        };
        let duration = self.cx.is_authorized.load(Relaxed).then(|| self.started.elapsed());
        request(&self.cx.info, self.labels, code, duration);
    }
}

/// The gauge of long-running requests with these labels.
pub fn long_running(info: &RequestInfo, labels: Labels<'_>) -> IntGauge {
    let Labels { group, version, resource, subresource } = labels;
    let all = [verb_label(info.verb()), group, version, resource, subresource, scope_label(info), "apiserver"];
    metrics().long_running.with_label_values(&all)
}

/// Removes the metrics of a resource that is no longer served.
pub fn forget(group: &str, resource: &str) {
    fn remove<T: MetricVecBuilder>(all: &MetricVec<T>, group: &str, resource: &str) {
        for metric in all.collect().iter().flat_map(|family| family.get_metric()) {
            let labels: HashMap<&str, &str> =
                metric.get_label().iter().map(|label| (label.name(), label.value())).collect();
            if (labels["group"], labels["resource"]) == (group, resource) {
                let _ = all.remove(&labels);
            }
        }
    }
    remove(&metrics().requests, group, resource);
    remove(&metrics().durations, group, resource);
    remove(&metrics().long_running, group, resource);
    api_storage::metrics::forget(group, resource);
}

/// Counts a request that the server rejected or ended with this code to protect itself.
pub fn terminated(code: u16) {
    metrics().terminations.with_label_values(&[itoa::Buffer::new().format(code), "apiserver"]).inc();
}

/// The gauge of requests in flight.
pub fn in_flight(mutating: bool) -> &'static IntGauge {
    if mutating { &metrics().in_flight_mutating } else { &metrics().in_flight_read }
}

/// Counts a TLS handshake that failed or timed out.
pub fn tls_handshake_error() {
    metrics().handshake_errors.inc();
}

/// Counts a connection that was closed because a limit of the server was exceeded.
pub fn connection_closed() {
    metrics().connections_closed.inc();
}

/// Counts a successful authentication.
pub fn authenticated() {
    metrics().authenticated.inc();
}

/// Counts a failed authentication. `result` is `failure` (invalid credentials) or `error` (they could not be checked).
pub fn unauthenticated(result: &'static str) {
    metrics().authentications.with_label_values(&[result]).inc();
}

/// Counts a request by its audit level.
pub fn audit_level(level: &'static str) {
    metrics().audit_levels.with_label_values(&[level]).inc();
}

/// Counts an audit event that was not written.
pub fn audit_error() {
    metrics().audit_errors.inc();
}

/// Counts a request that was rejected because its audit event could not be written.
pub fn audit_rejected() {
    metrics().audit_rejections.inc();
}

/// Counts an authorization decision.
pub fn authorization(allowed: bool) {
    if allowed { metrics().allowed.inc() } else { metrics().denied.inc() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxied_pod_cannot_create_a_series_for_each_code() {
        let info = RequestInfo::from_parts(&::http::Method::GET, "/api/v1/namespaces/a/pods/p/proxy/", "").unwrap();
        (200..1000).for_each(|code| request(&info, Labels { resource: "codes", ..Labels::default() }, code, None));
        let all = metrics().requests.collect();
        let labels = all[0].get_metric().iter().flat_map(|series| series.get_label());
        assert!((50..100).contains(&labels.filter(|label| label.value() == "codes").count()));
    }
}
