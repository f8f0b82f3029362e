//! Warnings about containers and about conflicts between their ports.

use crate::resources::value::{has, int, list, quantity, text};
use api_machinery::field::Path;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of earlier ports with the same number and protocol that a port is compared with.
const SAME_PORTS_MAX: usize = 100;
/// Warnings about pairs of ports; further ones are not formed. kube-apiserver forms one for each pair, but like this server
/// sends no more than 4 KiB of them.
const PORT_PAIRS_MAX: usize = 1_000;
/// Resources that are measured in bytes.
const IN_BYTES: [&str; 2] = ["memory", "ephemeral-storage"];

/// A port of a container, and what it is compared by.
struct Port<'a> {
    path: Path,
    name: &'a str,
    number: i64,
    protocol: &'a str,
    host_address: &'a str,
    host_port: i64,
}

/// Checks all containers, init containers first.
pub(super) fn of_all(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    let mut containers = Vec::new();
    for key in ["initContainers", "containers"] {
        containers.extend(list(spec, key).iter().enumerate().map(|(index, one)| (one, path.child(key).index(index))));
    }
    let overhead = &spec["overhead"];
    for resource in IN_BYTES {
        fractional_bytes(overhead, resource, || path.child("overhead"), warnings);
    }
    for (container, path) in &containers {
        let resources = &container["resources"];
        let lists = ["limits", "requests"].map(|key| (key, &resources[key]));
        for resource in IN_BYTES {
            for (key, amounts) in lists {
                fractional_bytes(amounts, resource, || path.child("resources").child(key), warnings);
            }
        }
        shadowed_variables(container, &path.child("env"), warnings);
    }
    let mut ports = Vec::new();
    for (container, path) in &containers {
        let of_container = list(container, "ports").iter().enumerate();
        ports.extend(of_container.map(|(index, port)| Port::new(port, path.child("ports").index(index))));
    }
    let mut earlier: BTreeMap<(i64, &str), Vec<&Port<'_>>> = BTreeMap::new();
    let mut pairs_left = PORT_PAIRS_MAX;
    for port in &ports {
        if !port.host_address.is_empty() && port.host_port == 0 {
            warnings.push(format!(
                "{}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{}}}",
                port.path, port.name, port.number, port.protocol, port.host_address
            ));
        }
        let same = earlier.entry((port.number, port.protocol)).or_default();
        let conflicts = same.iter().filter_map(|other| port.conflict(other).map(|conflict| (conflict, other)));
        for (conflict, other) in conflicts.take(pairs_left) {
            warnings.push(format!("{}: {conflict} port definition with {}", port.path, other.path));
            pairs_left -= 1;
        }
        if same.len() < SAME_PORTS_MAX {
            same.push(port);
        }
    }
    shared_port_names(&ports, warnings);
}

impl<'a> Port<'a> {
    fn new(port: &'a Value, path: Path) -> Self {
        Self {
            path,
            name: text(port, "name"),
            number: int(port, "containerPort").unwrap_or(0),
            protocol: text(port, "protocol"),
            host_address: text(port, "hostIP"),
            host_port: int(port, "hostPort").unwrap_or(0),
        }
    }

    /// Describes the conflict with another port of the same number and protocol.
    fn conflict(&self, other: &Self) -> Option<&'static str> {
        let is_same_host_port = self.host_port == other.host_port;
        if is_same_host_port && self.host_address == other.host_address {
            Some("duplicate")
        } else if self.host_port == 0 || other.host_port == 0 {
            Some("overlapping")
        } else if is_same_host_port && self.host_address.is_empty() != other.host_address.is_empty() {
            Some("dangerously ambiguous")
        } else {
            None
        }
    }
}

fn fractional_bytes(amounts: &Value, resource: &str, path: impl Fn() -> Path, warnings: &mut Vec<String>) {
    // Computed from thousandths as in kube-apiserver, where amounts that overflow also count as fractional.
    if quantity(&amounts[resource]).is_some_and(|amount| amount.milli_value() % 1000 != 0) {
        let (path, amount) = (path().key(resource), text(amounts, resource));
        warnings.push(format!("{path}: fractional byte value \"{amount}\" is invalid, must be an integer"));
    }
}

fn shadowed_variables(container: &Value, path: &Path, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for (index, variable) in list(container, "env").iter().enumerate() {
        let name = text(variable, "name");
        if seen.insert(name) {
            continue;
        }
        let (value, reference) = (text(variable, "value"), format!("$({name})"));
        let builds_on_it = value.contains(&reference) && value != reference && !has(variable, "valueFrom");
        if !builds_on_it {
            warnings.push(format!(
                "{}: hides previous definition of \"{name}\", which may be dropped when using apply",
                path.index(index)
            ));
        }
    }
}

/// Warns about repeated port names, because a lookup by name only finds the first.
fn shared_port_names(ports: &[Port<'_>], warnings: &mut Vec<String>) {
    let mut by_name = BTreeMap::new();
    for Port { path, name, .. } in ports {
        let first = *by_name.entry(name).or_insert(path);
        if !name.is_empty() && !std::ptr::eq(first, path) {
            warnings.push(format!(
                "{path}: duplicate port name \"{name}\" with {first}, services and probes that select ports by name \
                 will use {first}"
            ));
        }
    }
}
