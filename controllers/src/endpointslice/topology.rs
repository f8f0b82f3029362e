//! Divides the endpoints of a Service with `service.kubernetes.io/topology-mode: Auto` among zones, in proportion to their CPU
//! (kube-controller-manager: `topologycache`). Pure.

use super::plan::{self, Groups};
use crate::node_lifecycle::plan::is_ready;
use crate::objects::annotation;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForZone};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Annotations of a Service. The first one is deprecated, but takes precedence.
const MODES: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Label with the zone of a node.
const ZONE: &str = "topology.kubernetes.io/zone";
/// Labels of nodes that are not expected to run clients.
const CONTROL_PLANE: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// Highest load of an endpoint, relative to an even distribution.
const LOAD_MAX: f64 = 1.2;

/// Each zone's share of the cluster's CPU. Empty if a node has no zone or no CPU.
pub(super) type Shares = BTreeMap<String, f64>;

pub(super) fn is_automatic(service: &Service) -> bool {
    matches!(MODES.iter().find_map(|key| annotation(&service.metadata, key)), Some("Auto" | "auto"))
}

pub(super) fn zone(node: &Node) -> Option<&str> {
    node.metadata.labels.as_ref()?.get(ZONE).map(String::as_str).filter(|zone| !zone.is_empty())
}

/// Zone and allocatable CPU in thousandths; `None` if the node does not count for the shares.
pub(super) fn capacity(node: &Node) -> Option<(Option<&str>, i64)> {
    let (status, labels) = (node.status.as_ref()?, node.metadata.labels.as_ref());
    let is_control_plane = labels.is_some_and(|labels| CONTROL_PLANE.iter().any(|key| labels.contains_key(*key)));
    let cpu = status.allocatable.as_ref().and_then(|amounts| amounts.get("cpu")?.0.parse::<Quantity>().ok());
    (is_ready(node) && !is_control_plane).then_some((zone(node), cpu.map_or(0, Quantity::milli_value)))
}

pub(super) fn shares(nodes: &[Arc<Node>]) -> Shares {
    let mut shares = Shares::new();
    for node in nodes {
        match capacity(node) {
            None => {}
            Some((Some(zone), cpu)) if cpu > 0 => *shares.entry(zone.to_owned()).or_default() += cpu as f64,
            Some(_) => return Shares::new(),
        }
    }
    let total: f64 = shares.values().sum();
    shares.values_mut().for_each(|cpu| *cpu /= total);
    shares
}

/// Sets the hints of the ready endpoints of one address family. Equal input gives equal hints, so that slices stay unchanged.
///
/// # Errors
/// The endpoints get no hints. The message is that of kube-controller-manager.
pub(super) fn add_hints(groups: &mut Groups, family: &str, shares: &Shares) -> Result<(), String> {
    let endpoints = groups.iter_mut().filter(|(key, _)| key.0 == family).flat_map(|(_, endpoints)| endpoints);
    let mut ready: Vec<&mut Endpoint> = endpoints.filter(|endpoint| plan::is_ready(endpoint)).collect();
    let targets = targets(shares, ready.len())?;
    let mut present: BTreeMap<&str, f64> = BTreeMap::new();
    for endpoint in &ready {
        let zone = endpoint.zone.as_deref().ok_or("One or more endpoints do not have a zone specified")?;
        *present.entry(zone).or_default() += 1.0;
    }
    let surplus = targets.into_iter().map(|(zone, target)| (zone, present.get(zone).copied().unwrap_or(0.0) - target));
    let mut loans = loans(surplus.collect());
    for endpoint in &mut ready {
        let own = endpoint.zone.as_deref().unwrap_or_default();
        let name = loans.get_mut(own).and_then(Vec::pop).unwrap_or_else(|| own.to_owned());
        endpoint.hints = Some(EndpointHints { for_nodes: None, for_zones: Some(vec![ForZone { name }]) });
    }
    Ok(())
}

/// The number of endpoints that each zone should get. The error is a message.
fn targets(shares: &Shares, endpoints: usize) -> Result<Vec<(&str, f64)>, String> {
    if shares.len() < 2 {
        return Err(
            "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes".to_owned()
        );
    }
    let counts = format!("({endpoints} endpoints, {} zones)", shares.len());
    if endpoints < shares.len() {
        return Err(format!("Insufficient number of endpoints {counts}"));
    }
    let total = endpoints as f64;
    let minimum = |share: f64| (share * total * LOAD_MAX.recip()).ceil();
    if shares.values().copied().map(minimum).sum::<f64>() > total {
        let text = "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold";
        return Err(format!("{text} {counts}"));
    }
    Ok(shares.iter().map(|(zone, share)| (zone.as_str(), minimum(*share).max(share * total))).collect())
}

/// Lends endpoints of zones above their target to zones below it. `surplus` has each zone's endpoints minus its target. Returns, for
/// each lending zone, the receiver of each lent endpoint.
fn loans(mut surplus: Vec<(&str, f64)>) -> BTreeMap<String, Vec<String>> {
    let (mut lenders, mut receivers) = (Vec::<&str>::new(), Vec::<&str>::new());
    loop {
        surplus.sort_by(|one, other| one.1.total_cmp(&other.1));
        let [receiver, .., lender] = surplus.as_mut_slice() else { break };
        let (spare, needed) = (lender.1, -receiver.1);
        if spare.min(needed) < 0.5 || spare.max(needed) < 1.0 {
            break;
        }
        lenders.push(lender.0);
        receivers.push(receiver.0);
        lender.1 -= 1.0;
        receiver.1 += 1.0;
    }
    // Neighbouring endpoints get the same receiver, so that one endpoint more or less changes few hints and few slices.
    lenders.sort_unstable();
    receivers.sort_unstable();
    let mut loans: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (lender, receiver) in lenders.into_iter().zip(receivers) {
        loans.entry(lender.to_owned()).or_default().push(receiver.to_owned());
    }
    loans
}
