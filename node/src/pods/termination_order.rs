//! Orders the termination of a pod's containers: first the app containers, then the sidecars in reverse order.

use super::observed::is_sidecar;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use tokio_util::sync::CancellationToken;

/// Containers that are being stopped together.
#[derive(Debug)]
pub(super) struct TerminationOrder {
    containers: BTreeMap<String, Entry>,
    /// One token per container, cancelled when it ends: first the app containers, then the sidecars in reverse order.
    ends: Vec<CancellationToken>,
}

#[derive(Debug, Default)]
struct Entry {
    ended: CancellationToken,
    /// The container waits for this many of the first `ends`.
    earlier_count: usize,
}

impl TerminationOrder {
    /// The order for the containers with the names in `stopping`.
    pub(super) fn new<'a>(pod: &Pod, stopping: impl Iterator<Item = &'a str>) -> Self {
        let mut containers: BTreeMap<_, _> = stopping.map(|name| (name.to_owned(), Entry::default())).collect();
        let Some(spec) = &pod.spec else { return Self { containers, ends: Vec::new() } };
        let apps = spec.containers.iter().filter_map(|container| containers.get(&container.name));
        let mut ends: Vec<_> = apps.map(|entry| entry.ended.clone()).collect();
        let sidecars = spec.init_containers.iter().flatten().rev().filter(|container| is_sidecar(container));
        for sidecar in sidecars {
            if let Some(entry) = containers.get_mut(&sidecar.name) {
                entry.earlier_count = ends.len();
                ends.push(entry.ended.clone());
            }
        }
        Self { containers, ends }
    }

    /// Waits until all containers that have to end before this one have ended.
    pub(super) async fn wait_for_turn(&self, name: &str) {
        let count = self.containers.get(name).map_or(0, |entry| entry.earlier_count);
        for end in &self.ends[..count] {
            end.cancelled().await;
        }
    }

    /// Marks this container as ended, for those that wait for it.
    pub(super) fn ended(&self, name: &str) {
        if let Some(entry) = self.containers.get(name) {
            entry.ended.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use serde_json::json;

    #[test]
    fn sidecars_end_after_the_app_containers_in_reverse_order() {
        let sidecar = |name: &str| json!({"name": name, "restartPolicy": "Always"});
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "initContainers": [sidecar("first"), {"name": "setup"}, sidecar("second"), sidecar("ended")],
            "containers": [{"name": "web"}, {"name": "worker"}],
        }}))
        .unwrap();
        let names = ["first", "second", "web", "worker"];
        let order = TerminationOrder::new(&pod, names.into_iter());
        let ready =
            || names.into_iter().filter(|name| order.wait_for_turn(name).now_or_never().is_some()).collect::<Vec<_>>();
        assert_eq!(ready(), ["web", "worker"]);
        order.ended("web");
        assert_eq!(ready(), ["web", "worker"]);
        order.ended("worker");
        assert_eq!(ready(), ["second", "web", "worker"]);
        order.ended("second");
        assert_eq!(ready(), names);
    }

    #[test]
    fn the_order_has_each_name_once() {
        let names: Vec<String> = (0..100).map(|number| format!("sidecar-{number}")).collect();
        let sidecars: Vec<_> = names.iter().map(|name| json!({"name": name, "restartPolicy": "Always"})).collect();
        let pod: Pod = serde_json::from_value(json!({"spec": {"initContainers": sidecars, "containers": []}})).unwrap();
        let order = TerminationOrder::new(&pod, names.iter().map(String::as_str));
        assert_eq!(format!("{order:?}").matches("sidecar-").count(), names.len());
    }
}
