//! Checks if a pod that was bound to this node can run beside the other pods of the node. Pure.
//!
//! The scheduler has normally made the same checks. It has not if the pod was created with a node name, and two
//! schedulers do not know each other's decisions.

pub(crate) mod app_armor;
mod placement;
pub(crate) mod sysctls;

use super::observed::long_running;
use super::plan::is_terminal;
use super::resources;
use super::unsupported::Rejection;
use crate::options::Capacity;
use api_machinery::amounts::Amounts;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Pod};
use std::collections::BTreeSet;

/// Resources that every node has, in the kubelet's order; the amounts are thousandths of a CPU, bytes, and bytes.
const RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// Prefix of huge page resources. A node has only those that its status lists.
const HUGE_PAGES: &str = "hugepages-";

/// Returns the reason why the pod is rejected, with the kubelet's message; `None` if it can run. `others` are the node's
/// pods with their requests; those that have ended do not count. If `node` is not known, its labels and taints are not checked.
pub fn rejection<'a>(
    pod: &Pod,
    others: impl Iterator<Item = (&'a Pod, &'a Amounts)> + Clone,
    capacity: &Capacity,
    node: Option<&Node>,
) -> Option<Rejection> {
    let others = others.filter(|(other, _)| !is_terminal(other));
    let requests = pod.spec.as_ref().map(resources::requests).unwrap_or_default();
    let used = others.clone().map(|(_, requests)| requests);
    placement::os_mismatch(pod)
        .or_else(|| insufficient_resource(&requests, used.clone(), capacity))
        .or_else(|| insufficient_extended_resource(pod, &requests, used, node))
        .or_else(|| placement::affinity_mismatch(pod, node?))
        .or_else(|| host_port_conflict(pod, others.map(|(other, _)| other)))
        .or_else(|| placement::untolerated_taint(pod, node?))
}

/// True if the labels or taints of the node exclude the pod.
pub(crate) fn is_excluded(pod: &Pod, node: &Node) -> bool {
    placement::affinity_mismatch(pod, node).is_some() || placement::untolerated_taint(pod, node).is_some()
}

fn insufficient_resource<'a>(
    requests: &Amounts,
    others: impl Iterator<Item = &'a Amounts> + Clone,
    capacity: &Capacity,
) -> Option<Rejection> {
    let count = others.clone().count() as u64;
    if count >= capacity.pods {
        return Some(out_of("OutOfpods", "pods", 1, i128::from(count), i128::from(capacity.pods)));
    }
    let all = [capacity.milli_cpu, capacity.memory_bytes, capacity.ephemeral_storage_bytes];
    for ((resource, reason), all) in
        RESOURCES.into_iter().zip(["OutOfcpu", "OutOfmemory", "OutOfephemeral-storage"]).zip(all)
    {
        let requested = request(requests, resource);
        if requested == 0 {
            continue;
        }
        let used: i128 = others.clone().map(|other| request(other, resource)).sum();
        if requested + used > i128::from(all) {
            return Some(out_of(reason, resource, requested, used, i128::from(all)));
        }
    }
    None
}

/// Checks huge pages and extended resources against the node's status. An extended resource that the node does not list
/// belongs to the cluster as a whole, and only the scheduler counts it. The same holds for one that a ResourceClaim provides.
fn insufficient_extended_resource<'a>(
    pod: &Pod,
    requests: &Amounts,
    others: impl Iterator<Item = &'a Amounts> + Clone,
    node: Option<&Node>,
) -> Option<Rejection> {
    let offered = node.and_then(|node| node.status.as_ref()?.allocatable.as_ref());
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let is_claimed =
        |name: &str| claim.is_some_and(|claim| claim.request_mappings.iter().any(|one| one.resource_name == name));
    let mut names = requests.keys().map(String::as_str).filter(|name| !RESOURCES.contains(name) && !is_claimed(name));
    names.find_map(|name| {
        let all =
            offered.and_then(|offered| offered.get(name)?.0.parse().ok()).map(|all: Quantity| i128::from(all.value()));
        let all = all.or(name.starts_with(HUGE_PAGES).then_some(0))?;
        let requested = i128::from(resources::amount(requests, name).filter(|amount| *amount > 0)?);
        let used = others.clone().map(|other| request(other, name)).sum();
        (requested + used > all).then(|| out_of(&format!("OutOf{name}"), name, requested, used, all))
    })
}

fn host_port_conflict<'a>(pod: &Pod, others: impl Iterator<Item = &'a Pod>) -> Option<Rejection> {
    // Only the ports of this pod are collected: the others can have millions together.
    let wanted: BTreeSet<Port> = host_ports(pod).collect();
    let numbers: BTreeSet<(i32, &str)> = wanted.iter().map(|&(port, protocol, _)| (port, protocol)).collect();
    let is_taken = !wanted.is_empty()
        && others.flat_map(host_ports).any(|(port, protocol, ip)| match ip {
            ANY_ADDRESS => numbers.contains(&(port, protocol)),
            _ => wanted.contains(&(port, protocol, ip)) || wanted.contains(&(port, protocol, ANY_ADDRESS)),
        });
    is_taken.then(|| predicate("NodePorts", "node(s) didn't have free ports for the requested pod ports"))
}

/// Rejects a pod because of a check that the scheduler makes as well.
fn predicate(name: &str, why: &str) -> Rejection {
    Rejection { reason: name.to_owned(), message: format!("Predicate {name} failed: {why}") }
}

fn out_of(reason: &str, resource: &str, requested: i128, used: i128, capacity: i128) -> Rejection {
    let message = format!(
        "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
    );
    Rejection { reason: reason.to_owned(), message }
}

fn request(requests: &Amounts, name: &str) -> i128 {
    resources::amount(requests, name).unwrap_or(0).into()
}

const ANY_ADDRESS: &str = "0.0.0.0";

/// Port, protocol, address.
type Port<'a> = (i32, &'a str, &'a str);

fn host_ports(pod: &Pod) -> impl Iterator<Item = Port<'_>> {
    let containers = pod.spec.iter().flat_map(long_running);
    containers.flat_map(|container| container.ports.iter().flatten()).filter_map(|port| {
        let number = port.host_port.filter(|number| *number > 0)?;
        let ip = port.host_ip.as_deref().filter(|ip| !ip.is_empty()).unwrap_or(ANY_ADDRESS);
        Some((number, port.protocol.as_deref().unwrap_or("TCP"), ip))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(requests: Value, ports: Value) -> Pod {
        let container = json!({"name": "c", "resources": {"requests": requests}, "ports": ports});
        serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap()
    }

    fn requests_of(pod: &Pod) -> Amounts {
        resources::requests(pod.spec.as_ref().unwrap())
    }

    fn check(pod: &Pod, others: &[Pod]) -> Option<(String, String)> {
        let capacity = Capacity { milli_cpu: 2000, memory_bytes: 1 << 30, ephemeral_storage_bytes: 1 << 30, pods: 3 };
        let used: Vec<Amounts> = others.iter().map(requests_of).collect();
        rejection(pod, others.iter().zip(&used), &capacity, None).map(|one| (one.reason, one.message))
    }

    #[test]
    fn huge_pages_and_extended_resources_are_limited_by_the_nodes_status() {
        let offered = json!({"example.com/gpu": "2", "hugepages-2Mi": "8Mi"});
        let node: Node = serde_json::from_value(json!({"metadata": {}, "status": {"allocatable": offered}})).unwrap();
        let capacity = Capacity { milli_cpu: 1, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 9 };
        let check = |node: Option<&Node>, requests: Value| {
            let others = [pod(json!({"example.com/gpu": "1", "hugepages-2Mi": "2Mi"}), json!([]))];
            let used = others.each_ref().map(requests_of);
            rejection(&pod(requests, json!([])), others.iter().zip(&used), &capacity, node)
                .map(|one| (one.reason, one.message))
        };
        let message = |resource: &str, rest: &str| {
            let text = format!("Node didn't have enough resource: {resource}, {rest}");
            Some((format!("OutOf{resource}"), text))
        };
        assert_eq!(check(Some(&node), json!({"example.com/gpu": "1", "hugepages-2Mi": "6Mi"})), None);
        let gpu = message("example.com/gpu", "requested: 2, used: 1, capacity: 2");
        assert_eq!(check(Some(&node), json!({"example.com/gpu": "2"})), gpu);
        assert_eq!(check(Some(&node), json!({"example.com/of-the-cluster": "2"})), None);
        let pages = message("hugepages-2Mi", "requested: 4194304, used: 2097152, capacity: 0");
        assert_eq!(check(None, json!({"hugepages-2Mi": "4Mi"})), pages);
    }

    #[test]
    fn a_resource_of_a_claim_is_not_limited_by_the_amount_that_a_device_plugin_has_left() {
        let node: Node = serde_json::from_value(json!({"status": {"allocatable": {"a.io/gpu": "0"}}})).unwrap();
        for (claimed, is_rejected) in [("a.io/gpu", false), ("a.io/other", true)] {
            let mut pod = pod(json!({"a.io/gpu": "1"}), json!([]));
            let status = json!({"extendedResourceClaimStatus": {"requestMappings": [{"resourceName": claimed}]}});
            pod.status = serde_json::from_value(status).unwrap();
            let found = insufficient_extended_resource(&pod, &requests_of(&pod), std::iter::empty(), Some(&node));
            assert_eq!(found.is_some(), is_rejected);
        }
    }

    #[test]
    fn a_pod_that_does_not_fit_is_rejected_with_the_kubelets_message() {
        let half = || pod(json!({"cpu": "500m", "memory": "512Mi"}), json!([]));
        assert_eq!(check(&half(), &[half()]), None);
        let message = |resource: &str, rest: &str| format!("Node didn't have enough resource: {resource}, {rest}");
        let large = pod(json!({"cpu": "2"}), json!([]));
        let cpu = message("cpu", "requested: 2000, used: 500, capacity: 2000");
        assert_eq!(check(&large, &[half()]), Some(("OutOfcpu".to_owned(), cpu)));
        let mut ended = half();
        ended.status = serde_json::from_value(json!({"phase": "Succeeded"})).unwrap();
        assert_eq!(check(&large, &[ended]), None);
        let memory = message("memory", "requested: 536870912, used: 1073741824, capacity: 1073741824");
        assert_eq!(check(&half(), &[half(), half()]), Some(("OutOfmemory".to_owned(), memory)));
        let small = || pod(json!({}), json!([]));
        let pods = message("pods", "requested: 1, used: 3, capacity: 3");
        assert_eq!(check(&small(), &[small(), small(), small()]), Some(("OutOfpods".to_owned(), pods)));
    }

    #[test]
    fn an_init_container_counts_together_with_the_sidecars_before_it() {
        let of = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let init = json!([{"name": "s", "restartPolicy": "Always", "resources": of("1")}, {"name": "i", "resources": of("3")}]);
        let spec = json!({"initContainers": init, "containers": [{"name": "c", "resources": of("2")}]});
        assert_eq!(request(&resources::requests(&serde_json::from_value(spec).unwrap()), "cpu"), 4000);
    }

    #[test]
    fn a_host_port_can_be_used_by_one_pod_only() {
        let port = |port: Value| pod(json!({}), json!([port]));
        let web = port(json!({"containerPort": 80, "hostPort": 8080}));
        let one = port(json!({"containerPort": 80, "hostPort": 8080, "hostIP": "127.0.0.1"}));
        let other = port(json!({"containerPort": 80, "hostPort": 8080, "hostIP": "127.0.0.2"}));
        let udp = port(json!({"containerPort": 80, "hostPort": 8080, "protocol": "UDP"}));
        assert_eq!(check(&web, std::slice::from_ref(&one)).unwrap().0, "NodePorts");
        assert_eq!(check(&one, std::slice::from_ref(&other)), None);
        assert_eq!(check(&udp, std::slice::from_ref(&web)), None);
        let mut sidecar = pod(json!({}), json!([]));
        let mut container = web.spec.as_ref().unwrap().containers[0].clone();
        container.restart_policy = Some("Always".to_owned());
        sidecar.spec.as_mut().unwrap().init_containers = Some(vec![container]);
        assert_eq!(check(&sidecar, &[web]).unwrap().0, "NodePorts");
    }

    #[test]
    fn the_host_ports_of_two_large_pods_are_compared_without_a_scan_for_each() {
        let with_ports = |ip: &str| {
            let ports = (1..=40_000).map(|port| json!({"containerPort": 80, "hostPort": port, "hostIP": ip}));
            pod(json!({}), ports.collect())
        };
        let (one, other) = (with_ports("127.0.0.1"), [with_ports("127.0.0.2")]);
        assert_eq!(check(&one, &other), None);
        for ip in ["127.0.0.1", "0.0.0.0"] {
            let last = pod(json!({}), json!([{"containerPort": 80, "hostPort": 40_000, "hostIP": ip}]));
            assert_eq!(check(&one, &[last]).unwrap().0, "NodePorts", "{ip}");
        }
    }

    #[test]
    fn only_the_requested_resources_of_the_other_pods_are_read() {
        let names = (0..30_000).map(|number| format!("a.io/r{number}")).chain(["cpu".to_owned()]);
        let large = pod(names.map(|name| (name, json!("1"))).collect(), json!([]));
        let capacity = Capacity { milli_cpu: 5_000_000, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 10_000 };
        let small = pod(json!({"cpu": "1"}), json!([]));
        let rejected =
            rejection(&small, std::iter::repeat_n((&large, &requests_of(&large)), 5000), &capacity, None).unwrap();
        assert!(rejected.message.ends_with("cpu, requested: 1000, used: 5000000, capacity: 5000000"));
    }

    #[test]
    fn the_host_ports_of_other_pods_are_not_collected() {
        let web = pod(json!({}), json!([{"containerPort": 80, "hostPort": 80}]));
        for (new, is_rejected, read) in [(&pod(json!({}), json!([])), false, 0), (&web, true, 1)] {
            let mut others = std::iter::repeat_n(&web, 10);
            assert_eq!(host_port_conflict(new, &mut others).is_some(), is_rejected);
            assert_eq!(others.len(), 10 - read);
        }
    }
}
