//! Computes the agent's own conditions of a pod, in the order in which the kubelet writes them.

use super::{StatusBuilder, cut, rfc3339};
use crate::pods::observed::is_sidecar;
use crate::pods::plan::restart_rules::can_restart_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PodCondition as Condition, PodStatus};
use serde_json::{Value, json};
use std::collections::HashMap;

/// A longer status of a readiness gate is truncated in messages. The API accepts any text, and thousands of equal gates.
const GATE_STATUS_BYTES_MAX: usize = 32;
const NO_SANDBOX: &str = "PodSandboxNotReady";
/// The conditions that the agent writes.
pub(super) const OWN: [&str; 8] = [
    "PodResizePending",
    "PodResizeInProgress",
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "AllContainersRestarting",
];

impl StatusBuilder<'_> {
    pub(super) fn conditions(
        &self,
        old: &PodStatus,
        phase: &str,
        init: &[Value],
        main: &[Value],
        now: Timestamp,
    ) -> Value {
        let done = phase == "Succeeded";
        let names = |statuses: &[Value]| {
            let unready = statuses.iter().filter(|status| status["ready"] != json!(true));
            unready.filter_map(|status| status["name"].as_str()).collect::<Vec<_>>().join(" ")
        };
        // The statuses have the order of the containers.
        let with_statuses = self.spec.init_containers.iter().flatten().zip(init);
        let mut serving: Vec<Value> =
            with_statuses.filter(|(container, _)| is_sidecar(container)).map(|(_, status)| status.clone()).collect();
        serving.extend_from_slice(main);
        let unready = names(&serving);
        let not_ready = |completed: bool| match (completed, unready.is_empty()) {
            (true, _) => ("False", Some("PodCompleted"), None),
            (false, true) => ("True", None, None),
            (false, false) => {
                ("False", Some("ContainersNotReady"), Some(format!("containers with unready status: [{unready}]")))
            }
        };
        let containers_ready = match phase {
            "Failed" => ("False", Some("PodFailed"), None),
            _ => not_ready(done),
        };
        let gates = self.spec.readiness_gates.iter().flatten().map(|gate| gate.condition_type.as_str());
        let conditions_of = old.conditions.as_deref().unwrap_or_default();
        // The first condition of each type counts.
        let by_type: HashMap<&str, &Condition> =
            conditions_of.iter().rev().map(|one| (one.type_.as_str(), one)).collect();
        let closed = gates.filter_map(|gate| match by_type.get(gate).copied() {
            None => Some(format!("corresponding condition of pod readiness gate {gate:?} does not exist.")),
            Some(condition) if condition.status == "True" => None,
            Some(Condition { status, .. }) => {
                let status = cut(status, GATE_STATUS_BYTES_MAX);
                Some(format!("the status of pod readiness gate {gate:?} is not \"True\", but {status}"))
            }
        });
        let closed: Vec<String> = closed.collect();
        let ready = match (containers_ready.0, closed.is_empty()) {
            ("True", false) => ("False", Some("ReadinessGatesNotReady"), Some(closed.join(", "))),
            _ => containers_ready.clone(),
        };
        // The agent can remove the containers of a pod that has ended.
        let was_initialised = phase == "Failed" && by_type.get("Initialized").is_some_and(|one| one.status == "True");
        let initialised = if done || was_initialised || self.is_initialised() {
            ("True", done.then_some("PodCompleted"), None)
        } else {
            let incomplete = names(init);
            (
                "False",
                Some("ContainersNotInitialized"),
                Some(format!("containers with incomplete status: [{incomplete}]")),
            )
        };
        let ready_to_start = match (self.observed.sandboxes.is_empty(), self.observed.sandbox().is_some()) {
            (_, true) => ("True", None, None),
            (true, _) => ("False", Some(NO_SANDBOX), Some("no pod sandbox exists".to_owned())),
            (false, _) => ("False", Some(NO_SANDBOX), Some("pod sandbox is not ready".to_owned())),
        };
        let own = [
            ("PodReadyToStartContainers", ready_to_start),
            ("Initialized", initialised),
            ("Ready", ready),
            ("ContainersReady", containers_ready),
            // The scheduler sets this condition, too, but not for a pod that was created with a node name.
            ("PodScheduled", ("True", None, None)),
        ];
        let restarting = match phase {
            "Succeeded" => ("False", Some("PodCompleted"), None),
            "Failed" => ("False", Some("PodFailed"), None),
            _ if self.observed.is_between_rounds() => {
                let message = "container exited with restart policy rule".to_owned();
                ("True", Some("RestartAllContainersStarted"), Some(message))
            }
            _ => ("False", None, None),
        };
        let restarting = can_restart_all(self.pod).then_some(("AllContainersRestarting", restarting));
        let disruption = self.health.termination.as_ref().filter(|it| it.is_disruption);
        let termination = disruption.map(|it| ("TerminationByKubelet", it.message.clone()));
        let temporary = [
            ("DisruptionTarget", termination),
            ("PodResizePending", self.context.resize_pending.clone()),
            ("PodResizeInProgress", self.context.resize_in_progress.clone()),
        ];
        let temporary = temporary.into_iter().filter_map(|(type_, cause)| {
            let (reason, message) = cause?;
            Some((type_, ("True", Some(reason).filter(|it| !it.is_empty()), Some(message).filter(|it| !it.is_empty()))))
        });
        let mut conditions: Vec<Value> = Vec::new();
        for (type_, (status, reason, message)) in temporary.chain(own).chain(restarting) {
            let before = conditions_of.iter().find(|condition| condition.type_ == type_ && condition.status == status);
            let since = before.and_then(|condition| condition.last_transition_time.as_ref()).map_or(now, |time| time.0);
            let mut condition = json!({ "type": type_, "status": status, "lastTransitionTime": rfc3339(since) });
            if let Some(generation) = self.pod.metadata.generation {
                condition["observedGeneration"] = json!(generation);
            }
            if let Some(reason) = reason {
                condition["reason"] = json!(reason);
            }
            if let Some(message) = message {
                condition["message"] = json!(message);
            }
            conditions.push(condition);
        }
        json!(conditions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;

    #[test]
    fn readiness_gates_do_not_repeat_a_long_status() {
        let spec = json!({"containers": [], "readinessGates": vec![json!({"conditionType": "a"}); 100]});
        let status = json!({"conditions": [{"type": "a", "status": "x".repeat(10_000)}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
        let builder = StatusBuilder {
            pod: &pod,
            spec: pod.spec.as_ref().unwrap(),
            observed: &Default::default(),
            plan: &Default::default(),
            to_start: Default::default(),
            final_ends: Default::default(),
            health: &Default::default(),
            context: &Default::default(),
        };
        let old = pod.status.as_ref().unwrap();
        let conditions = builder.conditions(old, "Running", &[], &[], Timestamp::UNIX_EPOCH).to_string();
        assert!(conditions.contains("ReadinessGatesNotReady") && conditions.len() < 20_000);
    }
}
