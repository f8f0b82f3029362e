//! Resolves the ports of a Service to port numbers of its pods.

use crate::objects::sidecars;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use std::collections::HashMap;

/// Ports of a Service that get endpoints; further ones get none. Users control the numbers of ports and pods, and the work
/// grows with their product.
pub const PORTS_MAX: usize = 1000;

/// The ports of a Service that get endpoints.
pub fn of(service: &Service) -> &[ServicePort] {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    &ports[..ports.len().min(PORTS_MAX)]
}

/// Resolves each port to a port number of the pod. A named port that the pod lacks is left out.
pub fn resolve<'a>(pod: &'a Pod, ports: &'a [ServicePort]) -> impl Iterator<Item = (&'a ServicePort, i32)> {
    let has_names = ports.iter().any(|port| matches!(port.target_port, Some(IntOrString::String(_))));
    let named = if has_names { named(pod) } else { HashMap::new() };
    ports.iter().filter_map(move |port| {
        let number = match &port.target_port {
            None | Some(IntOrString::Int(0)) => port.port,
            Some(IntOrString::Int(number)) => *number,
            Some(IntOrString::String(name)) => *named.get(&(name.as_str(), protocol(port.protocol.as_deref())))?,
        };
        Some((port, number))
    })
}

/// The ports of a pod's containers and sidecars by name and protocol. If a name occurs more than once, the first port counts.
fn named(pod: &Pod) -> HashMap<(&str, &str), i32> {
    let mut named = HashMap::new();
    let containers = pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(sidecars(spec)));
    for port in containers.flat_map(|container| container.ports.iter().flatten()) {
        if let Some(name) = &port.name {
            named.entry((name.as_str(), protocol(port.protocol.as_deref()))).or_insert(port.container_port);
        }
    }
    named
}

fn protocol(protocol: Option<&str>) -> &str {
    protocol.unwrap_or("TCP")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_are_numbers_or_names_of_the_pods() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [
            {"name": "a", "ports": [{"name": "http", "containerPort": 8080}, {"name": "dns", "containerPort": 53, "protocol": "UDP"}]},
            {"name": "b", "ports": [{"name": "http", "containerPort": 9090}]}]}}))
        .unwrap();
        let service: Service = serde_json::from_value(json!({"spec": {"ports": [
            {"port": 1}, {"port": 2, "targetPort": 0}, {"port": 3, "targetPort": 30}, {"port": 4, "targetPort": "http"},
            {"port": 5, "targetPort": "dns"}, {"port": 6, "targetPort": "dns", "protocol": "UDP"}]}}))
        .unwrap();
        let found: Vec<_> = resolve(&pod, of(&service)).map(|(port, number)| (port.port, number)).collect();
        assert_eq!(found, [(1, 1), (2, 2), (3, 30), (4, 8080), (6, 53)]);
    }

    #[test]
    fn only_the_first_ports_of_a_service_get_endpoints() {
        let ports: Vec<_> = (1..=PORTS_MAX + 1).map(|port| json!({ "port": port })).collect();
        let service: Service = serde_json::from_value(json!({"spec": {"ports": ports}})).unwrap();
        assert_eq!(of(&service).len(), PORTS_MAX);
    }

    #[test]
    fn named_ports_of_sidecars_count_after_those_of_containers() {
        let port = |name: &str, number: i32| json!({"name": name, "containerPort": number});
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "containers": [{"name": "a", "ports": [port("http", 10)]}],
            "initContainers": [
                {"name": "b", "restartPolicy": "Always", "ports": [port("http", 11), port("proxy", 20)]},
                {"name": "c", "ports": [port("setup", 30)]}]}}))
        .unwrap();
        let service: Service = serde_json::from_value(json!({"spec": {"ports": [
            {"port": 1, "targetPort": "http"}, {"port": 2, "targetPort": "proxy"}, {"port": 3, "targetPort": "setup"}]}}))
        .unwrap();
        let found: Vec<_> = resolve(&pod, of(&service)).map(|(port, number)| (port.port, number)).collect();
        assert_eq!(found, [(1, 10), (2, 20)]);
    }
}
