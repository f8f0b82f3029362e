//! The metrics API, which `kubectl top` and the autoscaler read.
//!
//! Kubelets are asked only when a client asks, so the API costs nothing while it is not used. Nodes that do not respond are left
//! out. A node can report only on itself and on the pods that are bound to it.

mod summary;

use super::Call;
use super::computed::ComputedList;
use super::kubelets::{Endpoint, Kubelets};
use super::pace::Pace;
use crate::http::Body;
use crate::registry::Object;
use ::http::{Response, StatusCode};
use api_machinery::status::Status;
use api_machinery::time;
use api_machinery::value::items_at;
use api_storage::{ListOptions, ListRevision, ReadRevision, ResourceStore, Stored};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use summary::Summary;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Time for which the result of a node is used, also a failure. The kubelet measures at this interval.
const KEPT: Duration = Duration::from_secs(10);
/// Time limit for the summary of one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a request gets the results that have arrived.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Summaries that the server reads at the same time; further ones wait.
const READS_MAX: usize = 32;
/// A longer summary is a failure. That of a node with 250 pods has less than 500 KB.
const SUMMARY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The result of a node, which concurrent requests share.
type Reading = Shared<BoxFuture<'static, Option<Arc<Summary>>>>;
/// The read of a node. The cell is empty until the read starts, and holds `None` if the node is not reachable.
type Started = Arc<OnceCell<Option<Reading>>>;

/// The recent summaries of nodes.
pub(super) struct Summaries {
    recent: Mutex<HashMap<String, (Instant, Started)>>,
    reads: Arc<Semaphore>,
}

impl Call<'_> {
    pub(super) async fn resource_metrics(&self) -> Result<Response<Body>, Status> {
        let store =
            |resource| self.registry().kinds().stored("", resource).ok_or_else(Status::unknown_resource)?.store();
        let (namespace, predicate) = (self.scope().map(str::to_owned), self.predicate()?);
        let options = ListOptions { namespace, predicate, revision: ListRevision::Any, ..ListOptions::default() };
        let listed = store(self.cx.info.resource())?.list(options).await;
        let listed = listed.map_err(|error| self.kind.status(&error, self.name()))?.items;
        let nodes = listed.iter().map(|object| node_of(object).to_owned()).collect();
        let summaries = self.handlers.summaries.of(nodes, store("nodes")?, self.kubelets()?).await;
        let metrics = |object: &Stored| self.metrics_of(object, summaries.get(node_of(object))?);
        // The metrics include all labels of the object, which can be as much work as parsing it.
        if self.name().is_empty() {
            let (mut list, mut pace) = (ComputedList::new(self)?, Pace::new(self.kind, Some(self)));
            for object in &listed {
                pace.before(object, list.bytes()).await;
                if let Some(item) = metrics(object) {
                    list.push(item)?;
                }
            }
            return list.finish().await;
        }
        let not_found = || Status::not_found(self.kind.resource(), self.name());
        let object = listed.first().ok_or_else(not_found)?;
        self.registry().wait_to_parse(&self.cx.user, object).await;
        self.object(StatusCode::OK, &Object::Unstored(metrics(object).ok_or_else(not_found)?))
    }

    fn metrics_of(&self, object: &Stored, summary: &Summary) -> Option<Value> {
        let mut metrics = match object.namespace() {
            Some(namespace) => summary.pod(namespace, object.name())?,
            None => summary.node()?,
        };
        let labels: Map<String, Value> = object.labels().map(|(key, value)| (key.into(), value.into())).collect();
        let now = time::format_seconds(jiff::Timestamp::now());
        metrics["kind"] = self.kind.info.kind.as_str().into();
        metrics["apiVersion"] = self.kind.api_version.as_str().into();
        metrics["metadata"] = json!({"name": object.name(), "labels": labels, "creationTimestamp": now});
        if let Some(namespace) = object.namespace() {
            metrics["metadata"]["namespace"] = namespace.into();
        }
        Some(metrics)
    }
}

/// The name of a node, or of the node of a pod.
fn node_of(object: &Stored) -> &str {
    if object.namespace().is_some() { object.field("spec.nodeName").unwrap_or_default() } else { object.name() }
}

impl Summaries {
    pub(super) fn new() -> Self {
        Self { recent: Mutex::default(), reads: Arc::new(Semaphore::new(READS_MAX)) }
    }

    async fn of(
        &self,
        names: HashSet<String>,
        nodes: &ResourceStore,
        kubelets: &Kubelets,
    ) -> HashMap<String, Arc<Summary>> {
        self.recent.lock().retain(|_, (since, _)| since.elapsed() < KEPT);
        let reads = futures::stream::iter(names).map(|name| self.one(name, nodes, kubelets).boxed());
        let results = reads.buffer_unordered(READS_MAX).take_until(tokio::time::sleep(TOTAL_TIMEOUT));
        results.filter_map(std::future::ready).collect().boxed().await
    }

    async fn one(&self, name: String, nodes: &ResourceStore, kubelets: &Kubelets) -> Option<(String, Arc<Summary>)> {
        let node = nodes.get(None, &name, ReadRevision::Any).await.ok()?;
        let shared =
            Arc::clone(&self.recent.lock().entry(name.clone()).or_insert_with(|| (Instant::now(), Arc::default())).1);
        let started = shared.get_or_init(|| async {
            let kubelet = reachable_kubelet(&node)?;
            let slot = Arc::clone(&self.reads).acquire_owned().await.ok()?;
            Some(start_read(kubelets.clone(), kubelet, slot))
        });
        let reading = started.await.clone()?;
        Some((name, reading.await?))
    }
}

/// Reads a summary in a task. Otherwise a client could cancel the read that others wait for, and start it again at any rate.
fn start_read(kubelets: Kubelets, kubelet: Endpoint, slot: OwnedSemaphorePermit) -> Reading {
    let mut task = JoinSet::<Option<Arc<Summary>>>::new();
    task.spawn(async move {
        let _slot = slot;
        let outcome = tokio::time::timeout(NODE_TIMEOUT, read(&kubelets, &kubelet)).await;
        let outcome = outcome.unwrap_or_else(|late| Err(late.to_string()));
        let node = kubelet.node.as_str();
        outcome.inspect_err(|error| tracing::debug!(node, error, "failed to read statistics")).ok()
    });
    async move { task.join_next().await.and_then(Result::ok).flatten() }.boxed().shared()
}

/// `None` for a node that has stopped reporting, so that requests do not wait for it.
fn reachable_kubelet(node: &Stored) -> Option<Endpoint> {
    let node = node.decode().ok()?;
    let is_lost = items_at(&node, &["status", "conditions"])
        .iter()
        .any(|one| one["type"] == "Ready" && one["status"] == "Unknown");
    Endpoint::of(&node).filter(|_| !is_lost)
}

async fn read(kubelets: &Kubelets, kubelet: &Endpoint) -> Result<Arc<Summary>, String> {
    // All users share the result, so it has no owner.
    let response = kubelets.get("", kubelet, "/stats/summary?only_cpu_and_memory=true", None).await;
    let response = response.map_err(|error| error.to_string())?;
    if response.status() != StatusCode::OK {
        return Err(response.status().to_string());
    }
    let body = api_streams::body::read(response.into_body(), SUMMARY_BYTES_MAX)
        .boxed()
        .await
        .map_err(|error| error.to_string())?;
    Summary::parse(&body).map(Arc::new).map_err(|error| error.to_string())
}
