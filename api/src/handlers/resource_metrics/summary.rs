//! Converts the kubelet's `/stats/summary` to the fields of NodeMetrics and PodMetrics.

use api_machinery::time;
use serde::Deserialize;
use serde_json::{Value, json};

/// The time over which the kubelet averages `usageNanoCores`.
const WINDOW: &str = "10s";
/// A pod with more containers has no metrics. A node can report one in 18 bytes, and its metrics need 3 KB of memory.
const CONTAINERS_MAX: usize = 1_000;

#[derive(Deserialize)]
pub(super) struct Summary {
    node: Node,
    /// Ordered by namespace and name.
    pods: Option<Vec<Pod>>,
}

#[derive(Deserialize)]
struct Node {
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pod {
    pod_ref: PodReference,
    containers: Option<Vec<Container>>,
}

#[derive(Deserialize)]
struct PodReference {
    namespace: String,
    name: String,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Option<String>,
    usage_nano_cores: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<u64>,
}

impl Summary {
    pub(super) fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let mut summary: Self = serde_json::from_slice(json)?;
        // Drop pods without complete metrics, because the summary is cached. A container without them takes seven times its JSON.
        let pods = summary.pods.get_or_insert_default();
        pods.retain(Pod::is_measured);
        pods.iter_mut().flat_map(|pod| &mut pod.containers).for_each(Vec::shrink_to_fit);
        pods.shrink_to_fit();
        pods.sort_by(|a, b| a.key().cmp(&b.key()));
        Ok(summary)
    }

    pub(super) fn node(&self) -> Option<Value> {
        let cpu = self.node.cpu.as_ref()?;
        Some(json!({"timestamp": timestamp(cpu)?, "window": WINDOW, "usage": usage(cpu, self.node.memory.as_ref()?)?}))
    }

    /// `None` unless all containers have been measured: the autoscaler would take a partial sum for the usage of the pod.
    pub(super) fn pod(&self, namespace: &str, name: &str) -> Option<Value> {
        let pods = self.pods.as_ref()?;
        let containers = pods[pods.binary_search_by_key(&(namespace, name), Pod::key).ok()?].containers.as_ref()?;
        let measured =
            |one: &Container| Some(json!({"name": one.name, "usage": usage(one.cpu.as_ref()?, one.memory.as_ref()?)?}));
        let all: Value = containers.iter().map(measured).collect::<Option<_>>()?;
        Some(json!({"timestamp": timestamp(containers.first()?.cpu.as_ref()?)?, "window": WINDOW, "containers": all}))
    }
}

impl Pod {
    fn is_measured(&self) -> bool {
        let containers = self.containers.as_deref().unwrap_or_default();
        let has_usage = |one: &Container| {
            one.cpu.as_ref().is_some_and(|cpu| cpu.usage_nano_cores.is_some())
                && one.memory.as_ref().is_some_and(|memory| memory.working_set_bytes.is_some())
        };
        (1..=CONTAINERS_MAX).contains(&containers.len()) && containers.iter().all(has_usage)
    }

    fn key(&self) -> (&str, &str) {
        (&self.pod_ref.namespace, &self.pod_ref.name)
    }
}

/// Parsed and formatted again, because one invalid time would make clients reject a whole list.
fn timestamp(cpu: &Cpu) -> Option<String> {
    time::parse(cpu.time.as_ref()?).filter(|time| time.as_second() >= 0).map(time::format_seconds)
}

fn usage(cpu: &Cpu, memory: &Memory) -> Option<Value> {
    Some(
        json!({"cpu": format!("{}n", cpu.usage_nano_cores?), "memory": format!("{}Ki", memory.working_set_bytes? / 1024)}),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_with_too_many_containers_has_no_metrics() {
        let container = json!({"name": "c", "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 1},
            "memory": {"workingSetBytes": 1}});
        for (count, has_metrics) in [(CONTAINERS_MAX, true), (CONTAINERS_MAX + 1, false)] {
            let pod = json!({"podRef": {"namespace": "a", "name": "p"}, "containers": vec![&container; count]});
            let summary = Summary::parse(json!({"node": {}, "pods": [pod]}).to_string().as_bytes()).unwrap();
            assert_eq!(summary.pod("a", "p").is_some(), has_metrics);
        }
    }

    #[test]
    fn pods_without_metrics_are_not_kept() {
        let pod = json!({"podRef": {"namespace": "a", "name": "p"}, "containers": [{"name": ""}]});
        let summary = Summary::parse(json!({"node": {}, "pods": [pod]}).to_string().as_bytes()).unwrap();
        assert_eq!(summary.pods.map(|pods| pods.capacity()), Some(0));
    }
}
