//! Table columns of pods, as printed by `kubectl get pods`.

use crate::registry::strategy::Column;
use crate::resources::cells;
use crate::resources::value::{by_text, flag, has, int, list, name, text};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::HashSet;

/// Status reason of pods on a node that cannot be reached.
const NODE_LOST: &str = "NodeLost";

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::new("Ready", "string"),
    Column::new("Status", "string"),
    Column::new("Restarts", "string"),
    Column::AGE,
    Column::wide("IP", "string"),
    Column::wide("Node", "string"),
    Column::wide("Nominated Node", "string"),
    Column::wide("Readiness Gates", "string"),
];

pub(super) fn row(pod: &Value, now: Timestamp) -> Vec<Value> {
    let summary = Summary::of(pod);
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let restarts = match summary.restarts {
        (count @ 1.., Some(last)) => format!("{count} ({} ago)", cells::since(last, now)),
        (count, _) => count.to_string(),
    };
    let address = list(status, "podIPs").first().map_or("", |address| text(address, "ip"));
    let or_none = |text: &str| Value::String(cells::or_none(text.to_owned()));
    vec![
        name(pod).into(),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.reason.into(),
        restarts.into(),
        cells::age(pod, now),
        or_none(address),
        or_none(text(spec, "nodeName")),
        or_none(text(status, "nominatedNodeName")),
        readiness_gates(pod).into(),
    ]
}

/// Summary of the states of a pod's containers.
struct Summary<'a> {
    reason: String,
    ready: usize,
    total: usize,
    /// Number of restarts, and the time of the last one if known.
    restarts: (i64, Option<&'a str>),
}

impl<'a> Summary<'a> {
    fn of(pod: &'a Value) -> Self {
        let (spec, status) = (&pod["spec"], &pod["status"]);
        let phase = text(status, "phase");
        let mut summary = Summary {
            reason: cells::or(text(status, "reason").to_owned(), phase),
            ready: 0,
            total: list(spec, "containers").len(),
            restarts: (0, None),
        };
        let scheduled = |condition: &Value| text(condition, "type") == "PodScheduled";
        if list(status, "conditions").iter().any(|it| scheduled(it) && text(it, "reason") == "SchedulingGated") {
            summary.reason = "SchedulingGated".to_owned();
        }
        summary.total += list(spec, "initContainers").iter().filter(|container| is_sidecar(container)).count();
        let (initializing, sidecar_restarts) = summary.add_init_containers(spec, status);
        if !initializing || has_true_condition(status, "Initialized") {
            summary.restarts = sidecar_restarts;
            summary.add_containers(status);
        }
        if has(&pod["metadata"], "deletionTimestamp") {
            if text(status, "reason") == NODE_LOST {
                summary.reason = "Unknown".to_owned();
            } else if !matches!(phase, "Succeeded" | "Failed") {
                summary.reason = "Terminating".to_owned();
            }
        }
        summary
    }

    /// Stops at the first init container that has not completed. Returns true if there is one, and the restarts of sidecars.
    fn add_init_containers(&mut self, spec: &'a Value, status: &'a Value) -> (bool, (i64, Option<&'a str>)) {
        let containers = by_text(spec, "initContainers", "name");
        let mut sidecar_restarts = (0, None);
        for (index, container) in list(status, "initContainerStatuses").iter().enumerate() {
            add_restarts(&mut self.restarts, container);
            let sidecar = containers.get(text(container, "name")).is_some_and(|container| is_sidecar(container));
            if sidecar {
                add_restarts(&mut sidecar_restarts, container);
            }
            let state = &container["state"];
            let terminated = &state["terminated"];
            let waiting = text(&state["waiting"], "reason");
            if !terminated.is_null() && int(terminated, "exitCode").unwrap_or(0) == 0 {
                continue;
            }
            if sidecar && flag(container, "started") {
                self.ready += usize::from(flag(container, "ready"));
                continue;
            }
            self.reason = if !terminated.is_null() {
                format!("Init:{}", ended(terminated))
            } else if !waiting.is_empty() && waiting != "PodInitializing" {
                format!("Init:{waiting}")
            } else {
                format!("Init:{index}/{}", containers.len())
            };
            return (true, sidecar_restarts);
        }
        (false, sidecar_restarts)
    }

    /// The reason is that of the first container that is waiting or terminated, so they are visited in reverse order.
    /// "Completed" is replaced if other containers are running or have failed.
    fn add_containers(&mut self, status: &'a Value) {
        let (mut running, mut failed) = (false, None);
        for container in list(status, "containerStatuses").iter().rev() {
            add_restarts(&mut self.restarts, container);
            let state = &container["state"];
            let waiting = text(&state["waiting"], "reason");
            if !waiting.is_empty() {
                self.reason = waiting.to_owned();
            } else if has(state, "terminated") {
                self.reason = ended(&state["terminated"]);
                if int(&state["terminated"], "exitCode").unwrap_or(0) != 0 {
                    failed = Some(self.reason.clone());
                }
            } else if flag(container, "ready") && has(state, "running") {
                running = true;
                self.ready += 1;
            }
        }
        if self.reason == "Completed" {
            self.reason = match (running, failed) {
                (true, _) if has_true_condition(status, "Ready") => "Running".to_owned(),
                (_, Some(reason)) => reason,
                (true, None) => "NotReady".to_owned(),
                (false, None) => return,
            };
        }
    }
}

/// The reason why a container terminated.
fn ended(terminated: &Value) -> String {
    let signal = int(terminated, "signal").unwrap_or(0);
    match text(terminated, "reason") {
        "" if signal != 0 => format!("Signal:{signal}"),
        "" => format!("ExitCode:{}", int(terminated, "exitCode").unwrap_or(0)),
        reason => reason.to_owned(),
    }
}

/// Adds the restarts and keeps the time of the latest termination. All times are RFC 3339 in UTC, so they can be compared as
/// text.
fn add_restarts<'a>(restarts: &mut (i64, Option<&'a str>), container: &'a Value) {
    restarts.0 += int(container, "restartCount").unwrap_or(0);
    restarts.1 = restarts.1.max(container["lastState"]["terminated"]["finishedAt"].as_str());
}

fn is_sidecar(container: &Value) -> bool {
    text(container, "restartPolicy") == "Always"
}

fn has_true_condition(status: &Value, kind: &str) -> bool {
    list(status, "conditions").iter().any(|it| text(it, "type") == kind && text(it, "status") == "True")
}

fn readiness_gates(pod: &Value) -> String {
    let gates = list(&pod["spec"], "readinessGates");
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let conditions = list(&pod["status"], "conditions").iter();
    let met: HashSet<&str> = conditions.filter(|it| text(it, "status") == "True").map(|it| text(it, "type")).collect();
    let open = gates.iter().filter(|gate| met.contains(text(gate, "conditionType"))).count();
    format!("{open}/{}", gates.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Takes minutes if the condition of each gate is searched among all conditions.
    #[test]
    fn many_readiness_gates_are_counted_in_linear_time() {
        let gates: Value = (0..40_000).map(|index| json!({"conditionType": format!("c{index}")})).collect();
        let status = |index: usize| if index < 10 { "False" } else { "True" };
        let condition = |index: usize| json!({"type": format!("c{index}"), "status": status(index)});
        let conditions: Value = (0..30_000).map(condition).collect();
        let pod = json!({"spec": {"readinessGates": gates}, "status": {"conditions": conditions}});
        assert_eq!(readiness_gates(&pod), "29990/40000");
    }
}
