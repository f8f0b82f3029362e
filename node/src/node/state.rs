//! The state of the node that the agent's tasks set, and that the heartbeat and the admission of pods read. Pure.

use crate::pods::plan::EVICTED;
use crate::pods::resources::{is_critical, qos_class};
use crate::pods::unsupported::Rejection;
use api_client::taints::tolerates;
use k8s_openapi::api::core::v1::{Pod, Taint};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const MEMORY_TAINT: &str = "node.kubernetes.io/memory-pressure";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub pressure: Pressure,
    pub is_shutting_down: bool,
    /// The CSI volumes that must stay attached; `None` until they are known.
    pub volumes_in_use: Option<BTreeSet<String>>,
    /// The resources of device plugins, by name.
    pub devices: BTreeMap<String, DeviceCount>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCount {
    pub capacity: u64,
    pub healthy: u64,
}

/// Resources that are running out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    pub memory: bool,
    /// Space or inodes on the file system of the agent or of the images.
    pub disk: bool,
    pub pids: bool,
}

impl State {
    /// Rejects a new pod because of the node's state, with the kubelet's message.
    pub(crate) fn rejection(&self, pod: &Pod) -> Option<Rejection> {
        if self.is_shutting_down {
            return Some(Rejection::new("NodeShutdown", "Pod was rejected as the node is shutting down."));
        }
        let Pressure { memory, disk, pids } = self.pressure;
        let taint = Taint { key: MEMORY_TAINT.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
        let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
        let lacks_memory = memory && qos_class(pod) == "BestEffort" && !tolerations.any(|one| tolerates(one, &taint));
        if is_critical(pod) || !(lacks_memory || disk || pids) {
            return None;
        }
        let conditions = self.pressure.conditions();
        let names = conditions.iter().filter(|one| one["status"] == "True").filter_map(|one| one["type"].as_str());
        Some(Rejection::new(EVICTED, format!("The node had condition: [{}]. ", Vec::from_iter(names).join(" "))))
    }
}

impl Pressure {
    /// The three pressure conditions, in the kubelet's order and with its messages.
    pub(super) fn conditions(self) -> [Value; 3] {
        let memory = match self.memory {
            false => ("False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
            true => ("True", "KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
        };
        let disk = match self.disk {
            false => ("False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
            true => ("True", "KubeletHasDiskPressure", "kubelet has disk pressure"),
        };
        let pids = match self.pids {
            false => ("False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
            true => ("True", "KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        };
        [
            condition("MemoryPressure", memory.0, memory.1, memory.2),
            condition("DiskPressure", disk.0, disk.1, disk.2),
            condition("PIDPressure", pids.0, pids.1, pids.2),
        ]
    }
}

/// A condition without its times.
pub(super) fn condition(type_: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({ "type": type_, "status": status, "reason": reason, "message": message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_pressure_rejects_best_effort_pods_and_disk_pressure_all_but_critical_ones() {
        let check = |disk: bool, class: &str, spec: Value| {
            let pod = serde_json::from_value(json!({"spec": spec, "status": {"qosClass": class}})).unwrap();
            let state = State { pressure: Pressure { memory: !disk, disk, pids: false }, ..State::default() };
            state.rejection(&pod).map(|rejection| rejection.message)
        };
        assert_eq!(check(false, "BestEffort", json!({})).unwrap(), "The node had condition: [MemoryPressure]. ");
        assert_eq!(check(false, "BestEffort", json!({"tolerations": [{"operator": "Exists"}]})), None);
        assert_eq!(check(false, "Burstable", json!({})), None);
        assert_eq!(check(true, "Guaranteed", json!({})).unwrap(), "The node had condition: [DiskPressure]. ");
        assert_eq!(check(true, "BestEffort", json!({"priority": 2_000_000_000})), None);
    }
}
