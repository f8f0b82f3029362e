//! Metrics of the traffic with other members and with clients (`etcd_network_*`).

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Metrics;
use crate::peer::{CallError, Handler, Method, Target, Transport};

/// etcd's buckets for round trips: 0.1 ms, doubled 15 times.
const ROUND_TRIP_BUCKETS: (f64, f64, usize) = (0.0001, 2.0, 16);

/// The traffic of one member.
pub(crate) struct NetworkMetrics {
    pub(crate) client_sent_bytes: IntCounter,
    pub(crate) client_received_bytes: IntCounter,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    sent_failures: IntCounterVec,
    round_trip_seconds: HistogramVec,
    /// By member id. Only members have series, so that a caller cannot create labels by the id that it claims.
    peers: RwLock<BTreeMap<u64, PeerSeries>>,
}

/// The series of one other member.
pub(crate) struct PeerSeries {
    pub(crate) sent_bytes: IntCounter,
    pub(crate) received_bytes: IntCounter,
    pub(crate) round_trip_seconds: Histogram,
    sent_failures: IntCounter,
}

/// A transport that counts the bytes and failures of its calls.
pub(crate) struct MeteredTransport {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) metrics: Metrics,
    pub(crate) own_id: u64,
}

impl NetworkMetrics {
    pub(super) fn new() -> Self {
        let counter = |name, help| IntCounter::new(name, help).expect("the name is valid");
        let counters =
            |name, label, help| IntCounterVec::new(Opts::new(name, help), &[label]).expect("the names are valid");
        let (start, factor, count) = ROUND_TRIP_BUCKETS;
        let round_trips = HistogramOpts::new(
            "etcd_network_peer_round_trip_time_seconds",
            "Seconds until a member responded to a heartbeat of this leader.",
        )
        .buckets(prometheus::exponential_buckets(start, factor, count).expect("start and factor are in range"));
        Self {
            client_sent_bytes: counter(
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes sent to clients over HTTP/2.",
            ),
            client_received_bytes: counter(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes received from clients over HTTP/2.",
            ),
            sent_bytes: counters("etcd_network_peer_sent_bytes_total", "To", "Bytes sent to a member."),
            received_bytes: counters("etcd_network_peer_received_bytes_total", "From", "Bytes received from a member."),
            sent_failures: counters(
                "etcd_network_peer_sent_failures_total",
                "To",
                "Number of calls to a member that got no response.",
            ),
            round_trip_seconds: HistogramVec::new(round_trips, &["To"]).expect("the names are valid"),
            peers: RwLock::default(),
        }
    }

    pub(super) fn register(&self, metrics: &Metrics) {
        metrics.register(&self.client_sent_bytes);
        metrics.register(&self.client_received_bytes);
        metrics.register(&self.sent_bytes);
        metrics.register(&self.received_bytes);
        metrics.register(&self.sent_failures);
        metrics.register(&self.round_trip_seconds);
    }

    /// Updates the series of a member. Does nothing for an id that is not in the cluster.
    pub(crate) fn update_peer(&self, id: u64, update: impl FnOnce(&PeerSeries)) {
        if let Some(series) = self.peers.read().get(&id) {
            update(series);
        }
    }

    /// Creates the series of these members, and removes all others.
    fn set_peers(&self, ids: &[u64]) {
        let mut peers = self.peers.write();
        for (id, _) in peers.extract_if(.., |id, _| !ids.contains(id)) {
            let label = [format!("{id:x}")];
            // A removal fails only if the series does not exist.
            for counters in [&self.sent_bytes, &self.received_bytes, &self.sent_failures] {
                let _ = counters.remove_label_values(&label);
            }
            let _ = self.round_trip_seconds.remove_label_values(&label);
        }
        for &id in ids {
            peers.entry(id).or_insert_with(|| {
                let label = [format!("{id:x}")];
                PeerSeries {
                    sent_bytes: self.sent_bytes.with_label_values(&label),
                    received_bytes: self.received_bytes.with_label_values(&label),
                    round_trip_seconds: self.round_trip_seconds.with_label_values(&label),
                    sent_failures: self.sent_failures.with_label_values(&label),
                }
            });
        }
    }
}

#[async_trait]
impl Transport for MeteredTransport {
    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        let request_bytes = request.len() as u64;
        let outcome = self.inner.call(target, method, request, limit).await;
        self.metrics.network().update_peer(target.id, |series| match &outcome {
            Ok(_) | Err(CallError::Rejected(_)) => {
                series.sent_bytes.inc_by(request_bytes);
                series.received_bytes.inc_by(outcome.as_ref().map_or(0, Bytes::len) as u64);
            }
            Err(CallError::NotConnected(_) | CallError::Unreachable(_) | CallError::Timeout) => {
                series.sent_failures.inc();
            }
        });
        outcome
    }

    async fn is_refused(&self, target: &Target, limit: Duration) -> bool {
        self.inner.is_refused(target, limit).await
    }

    fn serve(&self, member_id: u64, handler: Weak<dyn Handler>) {
        self.inner.serve(member_id, handler);
    }

    fn reconnect(&self) {
        self.inner.reconnect();
    }

    fn retain_members(&self, ids: &[u64]) {
        let others: Vec<u64> = ids.iter().copied().filter(|&id| id != self.own_id).collect();
        self.metrics.network().set_peers(&others);
        self.inner.retain_members(ids);
    }
}
