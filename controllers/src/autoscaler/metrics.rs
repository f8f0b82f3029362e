//! Reads metrics from the APIs metrics.k8s.io, custom.metrics.k8s.io and external.metrics.k8s.io.

use super::replicas::{Proposal, Sample, Workload, millis};
use crate::discover::{self, Kind};
use crate::objects::{error_message, selector_text};
use api_client::lists;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, ObjectMetricSource,
};
use kube::Client;
use kube::core::ApiResource;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Reads the metrics of one autoscaler. Errors are messages.
pub(super) struct Reader<'a> {
    pub(super) client: &'a Client,
    pub(super) kinds: &'a [Kind],
    pub(super) namespace: &'a str,
    /// Label selector of the workload's pods.
    pub(super) selector: &'a str,
    pub(super) workload: Workload,
    pub(super) deadline: Instant,
    /// The list from metrics.k8s.io, which is the same for all resources and containers.
    pub(super) pod_metrics: OnceCell<Result<Vec<Value>, String>>,
}

pub(super) struct Measurement {
    pub(super) replicas: i32,
    /// The metric as messages name it.
    pub(super) description: String,
    pub(super) status: MetricStatus,
}

impl Reader<'_> {
    pub(super) async fn measure(&self, spec: &MetricSpec) -> Result<Measurement, String> {
        let unit = |target: &MetricTarget| {
            if target.average_value.is_some() { "" } else { " utilization (percentage of request)" }
        };
        let (field, description, (replicas, current)) = if let Some(source) = &spec.resource {
            let description = format!("{} resource{}", source.name, unit(&source.target));
            ("resource", description, self.resource(&source.name, None, &source.target).await?)
        } else if let Some(source) = &spec.container_resource {
            let description = format!("{} container resource{}", source.name, unit(&source.target));
            (
                "containerResource",
                description,
                self.resource(&source.name, Some(&source.container), &source.target).await?,
            )
        } else if let Some(source) = &spec.pods {
            ("pods", format!("pods metric {}", source.metric.name), self.pods(&source.metric, &source.target).await?)
        } else if let Some(source) = &spec.object {
            (
                "object",
                format!("{} metric {}", source.described_object.kind, source.metric.name),
                self.object(source).await?,
            )
        } else if let Some(source) = &spec.external {
            let selector = selector_text(source.metric.selector.as_ref());
            (
                "external",
                format!("external metric {}({selector})", source.metric.name),
                self.external(&source.metric, &source.target).await?,
            )
        } else {
            return Err(format!("unknown metric source type {:?}", spec.type_));
        };
        // The status of a metric is its spec with `current` in the place of `target`.
        let mut status = json!(spec);
        status[field]["current"] = json!(current);
        Ok(Measurement {
            replicas,
            description,
            status: serde_json::from_value(status).map_err(|error| error.to_string())?,
        })
    }

    async fn resource(&self, resource: &str, only: Option<&str>, target: &MetricTarget) -> Result<Proposal, String> {
        let sample = |pod: &Value| {
            let containers =
                pod["containers"].as_array()?.iter().filter(|one| only.is_none_or(|only| one["name"] == only));
            let values = containers.map(|container| millis(container["usage"][resource].as_str()?));
            let value = values.reduce(|sum, value| Some(sum? + value?))??;
            let window = api_machinery::duration::parse(pod["window"].as_str()?)?;
            let since_seconds =
                pod["timestamp"].as_str()?.parse::<Timestamp>().ok()?.checked_sub(window).ok()?.as_second();
            Some((pod["metadata"]["name"].as_str()?.to_owned(), Sample { value, since_seconds }))
        };
        let list = async || {
            let path = format!("pods?labelSelector={}", escape(self.selector));
            self.list("resource", "metrics.k8s.io/v1beta1", &path).await
        };
        let items = self.pod_metrics.get_or_init(list).await.as_ref();
        let measure = if target.average_value.is_some() { "usage" } else { "utilization" };
        items
            .map_err(|error| format!("unable to get metrics for resource {resource}: {error}"))
            .and_then(|items| self.workload.by_pods(&items.iter().filter_map(sample).collect(), target, resource, only))
            .map_err(|error| format!("failed to get {resource} {measure}: {error}"))
    }

    async fn pods(&self, metric: &MetricIdentifier, target: &MetricTarget) -> Result<Proposal, String> {
        let sample = |item: &Value| {
            Some((
                item["describedObject"]["name"].as_str()?.to_owned(),
                Sample { value: value(item).ok()?, since_seconds: 0 },
            ))
        };
        let items = self.custom("pods/*", metric, self.selector).await;
        let items = items.map_err(|error| format!("unable to get metric {}: {error}", metric.name))?;
        self.workload.by_pods(&items.iter().filter_map(sample).collect(), target, "", None)
    }

    async fn object(&self, source: &ObjectMetricSource) -> Result<Proposal, String> {
        let (kind, name) = (find_kind(self.kinds, &source.described_object)?, escape(&source.described_object.name));
        let object = match (kind.group.as_str(), kind.plural.as_str()) {
            // An autoscaler reads only the metrics of its own namespace.
            ("", "namespaces") => "metrics".to_owned(),
            ("", plural) => format!("{plural}/{name}"),
            (group, plural) => format!("{plural}.{group}/{name}"),
        };
        let (metric, described) = (&source.metric.name, &source.described_object);
        let items = self.custom(&object, &source.metric, "").await.map_err(|error| {
            format!(
                "unable to get metric {metric}: {} on {} {}/{error}",
                described.kind, self.namespace, described.name
            )
        });
        // The target of an object may have both values. Then its type decides.
        let mut target = source.target.clone();
        if target.type_ == "Value" {
            target.average_value = None;
        }
        let proposal = items.and_then(|items| self.workload.by_total(value(&items[0])?, &target));
        match target.average_value {
            Some(_) => proposal.map_err(|error| format!("failed to get {metric} object metric: {error}")),
            None => proposal,
        }
    }

    async fn external(&self, metric: &MetricIdentifier, target: &MetricTarget) -> Result<Proposal, String> {
        let (name, selector) = (&metric.name, selector_text(metric.selector.as_ref()));
        let path = format!("{}?labelSelector={}", escape(name), series(metric)?);
        let items = self.list("external", "external.metrics.k8s.io/v1beta1", &path).await;
        items
            .map_err(|error| format!("unable to get external metric {}/{name}/{selector}: {error}", self.namespace))
            .and_then(|items| self.workload.by_total(items.iter().map(value).sum::<Result<_, _>>()?, target))
            .map_err(|error| match target.average_value {
                Some(_) => format!("failed to get {name} external metric: {error}"),
                None => format!("failed to get external metric {name}: {error}"),
            })
    }

    async fn custom(&self, objects: &str, metric: &MetricIdentifier, selector: &str) -> Result<Vec<Value>, String> {
        let query = format!("labelSelector={}&metricLabelSelector={}", escape(selector), series(metric)?);
        let path = format!("{objects}/{}?{query}", escape(&metric.name));
        let mut items = self.list("custom", "custom.metrics.k8s.io/v1beta2", &path).await;
        if items.is_err() {
            // Many adapters serve only the older version.
            items = self.list("custom", "custom.metrics.k8s.io/v1beta1", &path).await.or(items);
        }
        items
    }

    /// Returns at least one item.
    async fn list(&self, api: &str, api_version: &str, path: &str) -> Result<Vec<Value>, String> {
        let failed = |error: String| format!("unable to fetch metrics from {api} metrics API: {error}");
        let request = http::Request::get(format!("/apis/{api_version}/namespaces/{}/{path}", self.namespace));
        let request = request.body(Vec::new()).map_err(|error| failed(error.to_string()))?;
        let mut items = Vec::new();
        let list = lists::for_each(self.client, request, |mut item: Value| {
            // The metrics of a pod include all of its labels, which can be large and are not needed.
            api_machinery::value::remove(&mut item, &["metadata", "labels"]);
            items.push(item);
        });
        let response = tokio::time::timeout_at(self.deadline, list).await;
        response.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error_message(&error)))?;
        if items.is_empty() { Err(format!("no metrics returned from {api} metrics API")) } else { Ok(items) }
    }
}

/// The error of [`Reader::measure`] with the metric that it belongs to.
pub(super) fn failure_message(spec: &MetricSpec, error: &str) -> String {
    let metric = match spec {
        MetricSpec { resource: Some(source), .. } => format!("{} resource", source.name),
        MetricSpec { container_resource: Some(source), .. } => format!("{} container", source.container),
        MetricSpec { external: Some(source), .. } => format!("{} external", source.metric.name),
        _ => spec.type_.to_lowercase(),
    };
    format!("failed to get {metric} metric value: {error}")
}

pub(super) fn find_kind<'a>(
    kinds: &'a [Kind],
    reference: &CrossVersionObjectReference,
) -> Result<&'a ApiResource, String> {
    discover::find(kinds, reference.api_version.as_deref().unwrap_or_default(), &reference.kind)
}

/// The selector of a metric's time series, for a query.
fn series(metric: &MetricIdentifier) -> Result<String, String> {
    let Some(selector) = &metric.selector else { return Ok(String::new()) };
    Ok(escape(&LabelSelector::from_object(Some(&json!(selector)))?.to_string()))
}

fn value(item: &Value) -> Result<f64, &'static str> {
    item["value"].as_str().and_then(millis).ok_or("the value of the metric is not a quantity")
}

/// Encodes a user's text for a path segment or a query.
///
/// These URLs are built by hand. Without this, a name such as `?watch=1` or `web/proxy/PATH` would change the request.
fn escape(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
