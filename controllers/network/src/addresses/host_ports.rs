//! Finds the nodes on which a pod has the port of a load balancer as a host port.
//!
//! The service proxy would pass the connections of that pod to the Service, so these nodes are not published. The pod also wins if it
//! is newer, because a Service could otherwise take the port permanently while the pod is replaced.

use super::plan::ports;
use api_client::{Cached, Informer, Key};
use k8s_openapi::api::core::v1::{ContainerPort, Pod, Service};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// An index of the pods that use host ports.
#[derive(Default)]
pub(super) struct HostPortPods(Arc<Mutex<HashMap<Key, Arc<Pod>>>>);

impl HostPortPods {
    /// Keeps the index current, and calls `changed` after a pod was added or removed. The ports and the node of a bound pod cannot change.
    pub(super) fn follow(&self, pods: &Informer<Pod>, changed: impl Fn() + Send + 'static) {
        let index = Arc::clone(&self.0);
        pods.on_change(move |delta| {
            let [had_ports, has_ports] = delta.states().map(|pod| pod.is_some_and(|pod| used(pod).next().is_some()));
            let pod = delta.object();
            if has_ports {
                index.lock().insert(Key::of(&**pod), Arc::clone(pod));
            } else if had_ports {
                index.lock().remove(&Key::of(&**pod));
            }
            if had_ports != has_ports {
                changed();
            }
        });
    }

    pub(super) fn list(&self) -> Vec<Arc<Pod>> {
        self.0.lock().values().cloned().collect()
    }
}

/// The addresses that one load balancer cannot have, by node. `None` stands for all addresses of the node.
#[derive(Default)]
pub(super) struct Occupied(HashMap<String, HashSet<Option<IpAddr>>>);

impl Occupied {
    pub(super) fn contains(&self, node: &str, ip: IpAddr) -> bool {
        self.0.get(node).is_some_and(|addresses| addresses.contains(&None) || addresses.contains(&Some(ip)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the occupied addresses of each Service. No two of the Services may have the same port.
/// Pods in the namespace of the Service do not count: they are often its endpoints.
pub(super) fn occupied(services: &[&Service], pods: &[Arc<Pod>]) -> HashMap<Key, Occupied> {
    let mut owners: HashMap<(i32, &str), &Service> = HashMap::new();
    for &service in services {
        owners.extend(ports(service).map(|port| (port, service)));
    }
    let mut occupied: HashMap<Key, Occupied> = HashMap::new();
    for pod in pods {
        for (node, port) in used(pod) {
            let wanted = (port.host_port.unwrap_or_default(), port.protocol.as_deref().unwrap_or("TCP"));
            if let Some(&service) = owners.get(&wanted)
                && service.metadata.namespace != pod.metadata.namespace
            {
                let ip = port.host_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
                let addresses = occupied.entry(Key::of(service)).or_default().0.entry(node.to_owned()).or_default();
                addresses.insert(ip.filter(|ip| !ip.is_unspecified()));
            }
        }
    }
    occupied
}

/// The host ports of a pod that is bound and has not finished, each with the node. With `hostNetwork`, all declared ports are host ports.
fn used(pod: &Pod) -> impl Iterator<Item = (&str, &ContainerPort)> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let node = pod.node().filter(|_| !matches!(phase, Some("Succeeded" | "Failed")));
    let containers = pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        spec.containers.iter().chain(init.filter(|one| one.restart_policy.as_deref() == Some("Always")))
    });
    let declared = containers.flat_map(|container| &container.ports).flatten();
    declared.filter(|port| port.host_port > Some(0)).filter_map(move |port| Some((node?, port)))
}
