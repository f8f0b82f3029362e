//! Computes the number of replicas that one metric asks for. Pure. All amounts are in thousandths.

use crate::objects::{is_terminating, name, phase, ready_condition, sidecars};
use api_machinery::quantity::{Format, Quantity};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{MetricTarget, MetricValueStatus};
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource;
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A pod's CPU use counts during this time only if it was measured while the pod was ready (kube-controller-manager:
/// `--horizontal-pod-autoscaler-cpu-initialization-period`).
const CPU_INITIALIZATION_SECONDS: i64 = 300;
/// A pod that is unready since this early after its start has never been ready (`...-initial-readiness-delay`).
const INITIAL_READINESS_SECONDS: i64 = 30;

/// The scaled workload.
pub(super) struct Workload {
    pub(super) replicas: i32,
    /// `status.replicas` of its Scale.
    pub(super) existing: i32,
    pub(super) pods: Vec<Arc<Pod>>,
    /// Ratios of current to target value that cause no change.
    pub(super) tolerated: RangeInclusive<f64>,
    pub(super) now: Timestamp,
}

/// Value of a metric for one pod.
pub(super) struct Sample {
    pub(super) value: f64,
    /// Start of the measurement, in seconds since the epoch.
    pub(super) since_seconds: i64,
}

/// A number of replicas, and the current value for the status.
pub(super) type Proposal = (i32, MetricValueStatus);

/// Sums over pods. A pod weighs 100 for a target value, and its request for a target utilization.
#[derive(Default)]
struct Sum {
    pods: f64,
    weight: f64,
    value: f64,
}

impl Workload {
    /// Proposal for a metric with a sample per pod. `resource` is empty for a custom metric.
    pub(super) fn by_pods(
        &self,
        samples: &HashMap<String, Sample>,
        target: &MetricTarget,
        resource: &str,
        container: Option<&str>,
    ) -> Result<Proposal, String> {
        let percent = target.average_utilization.filter(|_| target.average_value.is_none());
        let wanted = percent.map_or_else(|| positive(target.average_value.as_ref()), |percent| Ok(percent.into()))?;
        let (mut measured, mut missing, mut unready) = (Sum::default(), Sum::default(), Sum::default());
        for pod in self.selected()?.iter().filter(|pod| !is_terminating(&pod.metadata) && phase(pod) != "Failed") {
            let sample = samples.get(name(&pod.metadata));
            let sum = match sample {
                _ if phase(pod) == "Pending" => &mut unready,
                None => &mut missing,
                Some(sample) if resource == "cpu" && self.is_starting(pod, sample) => &mut unready,
                Some(_) => &mut measured,
            };
            sum.pods += 1.0;
            sum.weight += if percent.is_some() { request(pod, resource, container)? } else { 100.0 };
            sum.value += sample.map_or(0.0, |sample| sample.value);
        }
        if measured.weight == 0.0 {
            return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
        }
        let current = MetricValueStatus {
            average_utilization: percent.map(|_| measured.level() as i32),
            average_value: quantity(measured.value / measured.pods, resource),
            value: None,
        };
        // Pods without a usable sample count with the value that dampens the change.
        let grows = measured.level() > wanted;
        let (mut all, is_complete) = (measured, missing.pods == 0.0 && (!grows || unready.pods == 0.0));
        if grows {
            all.assume(&missing, 0.0);
            all.assume(&unready, 0.0);
        } else {
            all.assume(&missing, if percent.is_some() { wanted.max(100.0) } else { wanted });
        }
        let ratio = all.level() / wanted;
        let replicas = self.scale(ratio, all.pods);
        let is_reversed = (ratio > 1.0) != grows || (replicas > self.replicas) != grows;
        Ok((if !is_complete && is_reversed { self.replicas } else { replicas }, current))
    }

    /// Proposal for a metric with one value for the whole workload.
    pub(super) fn by_total(&self, value: f64, target: &MetricTarget) -> Result<Proposal, String> {
        if target.average_value.is_some() {
            let (needed, existing) = (value / positive(target.average_value.as_ref())?, f64::from(self.existing));
            let replicas =
                if self.tolerated.contains(&(needed / existing)) { self.existing } else { needed.ceil() as i32 };
            let average_value = quantity((value / existing.max(1.0)).ceil(), "");
            return Ok((replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() }));
        }
        let ratio = value / positive(target.value.as_ref())?;
        let is_ready = |pod: &&Arc<Pod>| phase(pod) == "Running" && ready_condition(pod).is_some();
        let replicas = match self.replicas {
            0 => ratio.ceil() as i32,
            _ => self.scale(ratio, self.selected()?.iter().filter(is_ready).count() as f64),
        };
        Ok((replicas, MetricValueStatus { value: quantity(value, ""), ..MetricValueStatus::default() }))
    }

    fn selected(&self) -> Result<&[Arc<Pod>], &'static str> {
        if self.pods.is_empty() {
            Err("no pods returned by selector while calculating replica count")
        } else {
            Ok(&self.pods)
        }
    }

    fn scale(&self, ratio: f64, pods: f64) -> i32 {
        if self.tolerated.contains(&ratio) { self.replicas } else { (ratio * pods).ceil() as i32 }
    }

    /// True if the sample may show the cost of the pod's start instead of its load.
    fn is_starting(&self, pod: &Pod, sample: &Sample) -> bool {
        let Some(status) = &pod.status else { return true };
        let ready = status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready");
        let (Some(ready), Some(start)) = (ready, &status.start_time) else { return true };
        let changed = ready.last_transition_time.as_ref().unwrap_or(start).0.as_second();
        if self.now.as_second() < start.0.as_second() + CPU_INITIALIZATION_SECONDS {
            return ready.status == "False" || sample.since_seconds < changed;
        }
        ready.status == "False" && changed < start.0.as_second() + INITIAL_READINESS_SECONDS
    }
}

impl Sum {
    /// Average value, or utilization in percent.
    fn level(&self) -> f64 {
        (self.value * 100.0 / self.weight).floor()
    }

    fn assume(&mut self, others: &Self, level: f64) {
        self.pods += others.pods;
        self.weight += others.weight;
        self.value += others.weight * level / 100.0;
    }
}

/// Request of one container, or of the whole pod with its sidecars.
fn request(pod: &Pod, resource: &str, only: Option<&str>) -> Result<f64, String> {
    let (Some(spec), pod) = (&pod.spec, name(&pod.metadata)) else { return Ok(0.0) };
    let amount =
        |resources: &Option<ResourceRequirements>| millis(&resources.as_ref()?.requests.as_ref()?.get(resource)?.0);
    if let (Some(amount), None) = (amount(&spec.resources), only) {
        // kube-controller-manager adds the overhead only to a request of the whole pod.
        let overhead = spec.overhead.as_ref().and_then(|overhead| millis(&overhead.get(resource)?.0));
        return Ok(amount + overhead.unwrap_or(0.0));
    }
    let containers =
        spec.containers.iter().chain(sidecars(spec)).filter(|one| only.is_none_or(|only| one.name == only));
    if let (Some(only), None) = (only, containers.clone().next()) {
        return Err(format!("container {only} not found in Pod {pod}"));
    }
    let missing = |container: &str| format!("missing request for {resource} in container {container} of Pod {pod}");
    containers.map(|container| amount(&container.resources).ok_or_else(|| missing(&container.name))).sum()
}

pub(super) fn millis(quantity: &str) -> Option<f64> {
    Some(quantity.parse::<Quantity>().ok()?.milli_value() as f64)
}

fn positive(target: Option<&resource::Quantity>) -> Result<f64, &'static str> {
    target
        .and_then(|target| millis(&target.0))
        .filter(|target| *target > 0.0)
        .ok_or("the metric has no positive target")
}

/// Memory has binary units, as in the responses of metrics-server. `resource` is empty for other metrics.
fn quantity(millis: f64, resource: &str) -> Option<resource::Quantity> {
    let mut amount = Quantity::from_millis(millis as i64);
    if resource == "memory" && amount.is_whole() {
        amount = Quantity::from_units(amount.value(), Format::BinarySi);
    }
    Some(resource::Quantity(amount.to_string()))
}
