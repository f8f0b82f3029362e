//! HorizontalPodAutoscaler of autoscaling/v1, which has fields for the use of CPU only. It is stored as v2; annotations contain
//! what v1 has no fields for.

mod metrics;

use super::v2::{self, cpu_metric, default_status};
use crate::registry::form::{Conversion, Form};
use crate::registry::strategy::{Column, KindInfo, Strategy};
use crate::resources::value::{
    child, default_absent, drop_zero, existing_mut, has, int, keep, list, remove, set, size, text,
};
use api_machinery::codec;
use api_machinery::field::ErrorList;
use api_machinery::schema::Schema;
use jiff::Timestamp;
use serde_json::{Value, json};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

/// Longer annotations are ignored: decoded, they need much more memory.
const ANNOTATION_BYTES_MAX: usize = 256 * 1024;
/// Annotations that need more memory when they are decoded are ignored too, because the memory of a request does not include
/// them. This is enough for more than 200 usual metrics.
const DECODED_ANNOTATION_BYTES_MAX: usize = 512 * 1024;

const CPU_TARGET: &str = "targetCPUUtilizationPercentage";
const CPU_CURRENT: &str = "currentCPUUtilizationPercentage";

static INFO: KindInfo = KindInfo { version: "v1", ..v2::INFO };

static FORM: Form = Form {
    group: "autoscaling",
    resource: "horizontalpodautoscalers",
    conversion: Conversion::Functions {
        store,
        show,
        configure,
        unprune,
        restore,
        names: &[
            ("spec.targetCPUUtilizationPercentage", "spec.metrics"),
            ("status.currentCPUUtilizationPercentage", "status.currentMetrics"),
        ],
    },
    labels: &[("metadata.name", "metadata.name"), ("metadata.namespace", "metadata.namespace")],
    rules: None,
};

#[derive(Debug)]
pub struct HorizontalPodAutoscaler;

impl Strategy for HorizontalPodAutoscaler {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn form(&self) -> Option<&'static Form> {
        Some(&FORM)
    }

    fn validate(&self, object: &Value) -> ErrorList {
        v2::HorizontalPodAutoscaler.validate(object)
    }

    fn columns(&self) -> &'static [Column] {
        v2::HorizontalPodAutoscaler.columns()
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        v2::HorizontalPodAutoscaler.row(object, now)
    }
}

/// Converts an object to v2.
fn store(object: &mut Value) {
    convert(object);
    if let Some(status) = existing_mut(object, "status") {
        // v1 always has this field; v2 omits 0.
        drop_zero(status, &["currentReplicas"]);
        default_status(status);
    }
}

/// Converts the fields that are present to v2. Annotations with other content than expected have no effect.
fn convert(object: &mut Value) {
    let annotation = |key: &str| -> Option<Value> {
        let text = object["metadata"]["annotations"][key].as_str().filter(|text| text.len() <= ANNOTATION_BYTES_MAX)?;
        let decoded = codec::decode_within(text.as_bytes(), DECODED_ANNOTATION_BYTES_MAX).ok()?.value;
        // All lists contain structs. Other items would be converted to maps, which need far more memory.
        let has_structs = decoded.as_array().into_iter().flatten().all(|item| item.is_object() || item.is_null());
        has_structs.then_some(decoded)
    };
    let [others, current, behavior, conditions] = [METRICS, CURRENT_METRICS, BEHAVIOR, CONDITIONS].map(annotation);
    if let Some(spec) = child(object, "spec") {
        let all = |metrics: &Value| metrics.as_array().map(|all| all.iter().map(metrics::spec_from_v1).collect());
        let others = others.as_ref().and_then(all).and_then(|metrics| conforming("spec", "metrics", metrics));
        let mut metrics = others.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
        metrics.extend(int(spec, CPU_TARGET).map(cpu_metric));
        remove(spec, CPU_TARGET);
        if !metrics.is_empty() {
            set(spec, "metrics", metrics);
        }
        let behavior = behavior.as_ref().map(metrics::behavior_from_v1);
        if let Some(behavior) = behavior.and_then(|behavior| conforming("spec", "behavior", behavior)) {
            set(spec, "behavior", behavior);
        }
    }
    if let Some(status) = existing_mut(object, "status") {
        let cpu = int(status, CPU_CURRENT);
        remove(status, CPU_CURRENT);
        let all = |metrics: &Value| metrics.as_array().map(|all| all.iter().map(metrics::status_from_v1).collect());
        let current = current.as_ref().and_then(all);
        if let Some(current) = current.and_then(|metrics| conforming("status", "currentMetrics", metrics)) {
            set(status, "currentMetrics", current);
        } else if let Some(percent) = cpu {
            let resource = json!({"name": "cpu", "current": {"averageUtilization": percent}});
            set(status, "currentMetrics", json!([{"type": "Resource", "resource": resource}]));
        }
        if let Some(conditions) = conditions.and_then(|conditions| conforming("status", "conditions", conditions)) {
            set(status, "conditions", conditions);
        }
    }
    drop_annotations(object);
}

/// Converts an applied configuration to v2. The target for CPU is there an item of a list that has only one owner, so the other items
/// are those of the stored object.
fn configure(config: &mut Value, live: Option<&Value>) {
    let has_spec = has(config, "spec");
    let sets_cpu_only = has(&config["spec"], CPU_TARGET) && config["metadata"]["annotations"][METRICS].is_null();
    convert(config);
    if !has_spec {
        remove(config, "spec");
    }
    let Some(live) = live.filter(|_| sets_cpu_only) else { return };
    let mut metrics = list(&live["spec"], "metrics").to_vec();
    let cpu = list(&config["spec"], "metrics").first().cloned().unwrap_or_default();
    match metrics.iter_mut().find(|metric| cpu_percent(metric, "target").is_some()) {
        Some(metric) => *metric = cpu,
        None => metrics.push(cpu),
    }
    if let Some(spec) = existing_mut(config, "spec") {
        set(spec, "metrics", metrics);
    }
}

/// Keeps the other metrics if an apply has removed the target for CPU, whose owner owns the whole list.
fn unprune(applied: &mut Value, config: &Value, live: &Value) {
    let Some(spec) = existing_mut(applied, "spec") else { return };
    if has(spec, "metrics") || has(&config["metadata"]["annotations"], METRICS) {
        return;
    }
    let (cpu, others) = split_metrics(live);
    if !cpu.is_empty() && !others.is_empty() {
        set(spec, "metrics", others.into_iter().cloned().collect::<Value>());
    }
}

/// Restores the order of unchanged metrics, because the conversion moves the target for CPU to the end.
fn restore(new: &mut Value, old: &Value) {
    let Some(spec) = existing_mut(new, "spec") else { return };
    let (cpu, others) = split_metrics(old);
    if others.into_iter().chain(cpu).eq(list(spec, "metrics")) {
        keep(spec, &old["spec"], "metrics");
    }
}

/// The targets for CPU of a stored object, and its other metrics.
fn split_metrics(object: &Value) -> (Vec<&Value>, Vec<&Value>) {
    list(&object["spec"], "metrics").iter().partition(|metric| cpu_percent(metric, "target").is_some())
}

/// The value of a field of v2 without unknown fields, or `None` if it has another type or is empty.
fn conforming(part: &str, key: &str, value: Value) -> Option<Value> {
    let schema = Schema::built_in();
    let kind = schema.kind(INFO.group, v2::INFO.version, INFO.kind)?;
    let mut object = json!({ part: { key: value } });
    kind.conform(schema, &mut object).ok()?;
    let value = object[part][key].take();
    let is_empty =
        value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(serde_json::Map::is_empty);
    Some(value).filter(|value| !value.is_null() && !is_empty)
}

/// Converts a stored object to v1.
fn show(object: &mut Value) {
    drop_annotations(object);
    let mut annotations = Vec::new();
    if let Some(spec) = existing_mut(object, "spec") {
        let is_cpu = |metric: &Value| cpu_percent(metric, "target").is_some();
        let cpu = list(spec, "metrics").iter().find_map(|metric| cpu_percent(metric, "target"));
        let others: Vec<Value> =
            list(spec, "metrics").iter().filter(|metric| !is_cpu(metric)).map(metrics::spec_to_v1).collect();
        if !others.is_empty() {
            annotations.push((METRICS, metrics::json_of(&others.into())));
        }
        if has(spec, "behavior") {
            annotations.push((BEHAVIOR, metrics::behavior_to_v1(&spec["behavior"])));
        }
        keep(spec, &cpu.map_or(Value::Null, |percent| json!({ CPU_TARGET: percent })), CPU_TARGET);
        remove(spec, "metrics");
        remove(spec, "behavior");
    }
    if let Some(status) = existing_mut(object, "status") {
        let current: Vec<Value> = list(status, "currentMetrics").iter().map(metrics::status_to_v1).collect();
        if let Some(percent) = list(status, "currentMetrics").iter().rev().find_map(|one| cpu_percent(one, "current")) {
            set(status, CPU_CURRENT, percent);
        }
        if !current.is_empty() {
            annotations.push((CURRENT_METRICS, metrics::json_of(&current.into())));
        }
        if !list(status, "conditions").is_empty() {
            annotations.push((CONDITIONS, metrics::json_of(&status["conditions"])));
        }
        remove(status, "currentMetrics");
        remove(status, "conditions");
        default_absent(status, "currentReplicas", 0);
    }
    if annotations.is_empty() {
        return;
    }
    if let Some(all) = child(object, "metadata").and_then(|metadata| child(metadata, "annotations")) {
        annotations.into_iter().for_each(|(key, text)| set(all, key, text));
    }
}

/// The percentage of a metric for the use of CPU; `None` for other metrics.
fn cpu_percent(metric: &Value, part: &str) -> Option<i64> {
    let resource = &metric["resource"];
    let is_cpu = text(metric, "type") == "Resource" && text(resource, "name") == "cpu";
    int(&resource[part], "averageUtilization").filter(|_| is_cpu)
}

/// Removes the annotations that stand for fields of v2.
pub(super) fn drop_annotations(object: &mut Value) {
    let Some(metadata) = existing_mut(object, "metadata") else { return };
    if let Some(annotations) = existing_mut(metadata, "annotations") {
        [METRICS, CURRENT_METRICS, BEHAVIOR, CONDITIONS].iter().for_each(|key| remove(annotations, key));
    }
    if size(metadata, "annotations") == 0 {
        remove(metadata, "annotations");
    }
}

#[cfg(test)]
mod tests;
