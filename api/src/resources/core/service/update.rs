//! Prepares the spec of a service for writing: keeps allocated values, clears unused fields and aligns `clusterIP` with
//! `clusterIPs`.

use super::{has_node_ports, is_externally_accessible, needs_cluster_ip, needs_health_check, needs_node_ports};
use crate::resources::value::{by_text, int, items_mut, keep, list, remove, same, set, text};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Sets `clusterIPs` of a new service from `clusterIP`.
pub(super) fn normalize_new(spec: &mut Value) {
    let address = text(spec, "clusterIP").to_owned();
    if !address.is_empty() && list(spec, "clusterIPs").is_empty() {
        set(spec, "clusterIPs", json!([address]));
    }
}

/// Prepares an update: keeps allocated values that the client omitted, aligns both address fields, and clears unchanged
/// fields that the new type does not use.
pub(super) fn prepare(new: &mut Value, old: &Value) {
    patch_allocated(new, old);
    normalize(new, old);
    clear_unused(new, old);
}

fn patch_allocated(new: &mut Value, old: &Value) {
    if needs_cluster_ip(old) && needs_cluster_ip(new) {
        if text(new, "clusterIP").is_empty() {
            keep(new, old, "clusterIP");
        }
        if list(new, "clusterIPs").is_empty() && new["clusterIP"] == old["clusterIP"] {
            keep(new, old, "clusterIPs");
        }
    }
    if needs_node_ports(old) && needs_node_ports(new) {
        let used = node_ports(new);
        let stored_ports = by_text(old, "ports", "name");
        for port in items_mut(new, "ports") {
            let number = stored_ports.get(text(port, "name")).and_then(|stored| int(stored, "nodePort")).unwrap_or(0);
            if int(port, "nodePort").unwrap_or(0) == 0 && number != 0 && !used.contains(&number) {
                set(port, "nodePort", number);
            }
        }
    }
    if needs_health_check(old) && needs_health_check(new) && int(new, "healthCheckNodePort").unwrap_or(0) == 0 {
        keep(new, old, "healthCheckNodePort");
    }
}

fn normalize(new: &mut Value, old: &Value) {
    let same_address = text(new, "clusterIP") == text(old, "clusterIP");
    let same_addresses = same(&new["clusterIPs"], &old["clusterIPs"]);
    if !same_address && same_addresses {
        match text(new, "clusterIP").to_owned() {
            address if address.is_empty() => remove(new, "clusterIPs"),
            address => set(new, "clusterIPs", json!([address])),
        }
    } else if same_address && !same_addresses && list(new, "clusterIPs").is_empty() {
        remove(new, "clusterIP");
    } else if list(new, "clusterIPs").is_empty() {
        normalize_new(new);
    }
}

fn clear_unused(new: &mut Value, old: &Value) {
    let clear = |new: &mut Value, keys: &[&str]| {
        for key in keys {
            if same(&new[*key], &old[*key]) {
                remove(new, key);
            }
        }
    };
    if needs_cluster_ip(old) && !needs_cluster_ip(new) {
        clear(new, &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]);
    }
    if has_node_ports(old) && !has_node_ports(new) && node_ports(new).is_subset(&node_ports(old)) {
        items_mut(new, "ports").for_each(|port| remove(port, "nodePort"));
    }
    if needs_health_check(old) && !needs_health_check(new) {
        clear(new, &["healthCheckNodePort"]);
    }
    if is_externally_accessible(old) && !is_externally_accessible(new) {
        clear(new, &["externalTrafficPolicy"]);
    }
    if text(old, "type") == "LoadBalancer" && text(new, "type") != "LoadBalancer" {
        clear(new, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
    }
}

fn node_ports(spec: &Value) -> BTreeSet<i64> {
    list(spec, "ports").iter().filter_map(|port| int(port, "nodePort")).collect()
}
