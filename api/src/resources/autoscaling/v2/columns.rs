//! Table columns of a HorizontalPodAutoscaler.

use crate::registry::strategy::Column;
use crate::resources::cells;
use crate::resources::value::{has, int, list, name, quantity, text};
use api_machinery::quantity::Quantity;
use jiff::Timestamp;
use serde_json::Value;

/// Metrics that a row shows; the number of the others follows.
const METRICS_SHOWN_MAX: usize = 2;

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::new("Reference", "string"),
    Column::new("Targets", "string"),
    Column::new("MinPods", "string"),
    Column::new("MaxPods", "string"),
    Column::new("Replicas", "string"),
    Column::AGE,
];

pub(super) fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let target = &spec["scaleTargetRef"];
    vec![
        name(object).into(),
        format!("{}/{}", text(target, "kind"), text(target, "name")).into(),
        targets(list(spec, "metrics"), list(status, "currentMetrics")).into(),
        int(spec, "minReplicas").map_or_else(|| "<unset>".to_owned(), |min| min.to_string()).into(),
        int(spec, "maxReplicas").unwrap_or(0).into(),
        int(status, "currentReplicas").unwrap_or(0).into(),
        cells::age(object, now),
    ]
}

/// Current and wanted values of the metrics, as `cpu: 12%/80%`.
fn targets(metrics: &[Value], statuses: &[Value]) -> String {
    let shown: Vec<String> = metrics
        .iter()
        .take(METRICS_SHOWN_MAX)
        .enumerate()
        .map(|(index, metric)| of_metric(metric, statuses.get(index).unwrap_or(&Value::Null)))
        .collect();
    match metrics.len() {
        0 => "<none>".to_owned(),
        count if count > METRICS_SHOWN_MAX => format!("{} + {} more...", shown.join(", "), count - METRICS_SHOWN_MAX),
        _ => shown.join(", "),
    }
}

fn of_metric(metric: &Value, status: &Value) -> String {
    let key = match text(metric, "type") {
        "External" => "external",
        "Pods" => "pods",
        "Object" => "object",
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        _ => return "<unknown type>".to_owned(),
    };
    let (source, current) = (&metric[key], &status[key]["current"]);
    let target = &source["target"];
    let amount = |owner: &Value, key: &str| quantity(&owner[key]).unwrap_or(Quantity::ZERO).to_string();
    let unknown = || "<unknown>".to_owned();
    let is_average = has(target, "averageValue") || key == "pods";
    let pair = match key {
        "resource" | "containerResource" if !is_average => {
            let percent = |owner: &Value| int(owner, "averageUtilization").map(|percent| format!("{percent}%"));
            let wanted = percent(target).unwrap_or_else(|| "<auto>".to_owned());
            format!("{}/{wanted}", percent(current).unwrap_or_else(unknown))
        }
        _ => {
            let field = if is_average { "averageValue" } else { "value" };
            let is_checked = is_average && matches!(key, "external" | "object");
            let now = match has(current, field) {
                true => amount(current, field),
                // kube-apiserver prints Go's nil pointer unless it checks for it.
                false if has(status, key) && !is_checked => "<nil>".to_owned(),
                false => unknown(),
            };
            format!("{now}/{}", amount(target, field))
        }
    };
    match key {
        "resource" | "containerResource" => format!("{}: {pair}", text(source, "name")),
        "pods" => pair,
        _ if is_average => format!("{pair} (avg)"),
        _ => pair,
    }
}
