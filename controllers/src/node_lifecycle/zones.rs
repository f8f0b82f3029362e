//! Limits how fast failed nodes get the taint that evicts their pods. Pure.
//!
//! If many nodes fail at once, the cause is more likely the network or the control plane, and their pods still run. The limits
//! are the defaults of kube-controller-manager.
//!
//! Each zone allows one new taint per interval, called a *turn*. Failed nodes wait for their turns in a queue. A node can use its turn
//! only when the controller checks it, so others may overtake a node whose checks are slow.

use super::plan::{has_failed, is_ready};
use indexmap::IndexMap;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time between two nodes of a zone (`--node-eviction-rate`), and of a large unhealthy zone (`--secondary-node-eviction-rate`).
const INTERVAL: Duration = Duration::from_secs(10);
const SLOW_INTERVAL: Duration = Duration::from_secs(100);
/// A zone is unhealthy from this share and number of failed nodes on (`--unhealthy-zone-threshold`).
const UNHEALTHY_PERCENT: usize = 55;
const UNHEALTHY_NODES_MIN: usize = 3;
/// An unhealthy zone with at most this many nodes evicts nothing (`--large-cluster-size-threshold`).
const SMALL_ZONE_NODES_MAX: usize = 50;
/// Label of nodes that do not count for the health of their zone.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";
/// Time for which the counts are reused.
const COUNTS_AGE_MAX: Duration = Duration::from_secs(1);
/// Time after which another node can take a turn that the first one in the queue has not used. Must exceed `MONITOR_PERIOD`.
const OVERTAKE_DELAY: Duration = Duration::from_secs(12);
/// A failed node leaves the queue after this long without a call of [`Zones::evicts`], for example because its status writes fail.
const QUEUE_ENTRY_AGE_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Zones {
    /// By region and zone.
    zones: HashMap<[Option<String>; 2], Zone>,
    counted: Option<Instant>,
    /// Last time at which no node was ready.
    outage: Option<Instant>,
}

#[derive(Default)]
struct Zone {
    nodes: usize,
    failed: usize,
    last_taint: Option<Instant>,
    /// The nodes that wait for the taint, oldest first, with the time of their last check.
    waiting: IndexMap<String, Instant>,
    /// Nodes that were allowed a taint ahead of the first waiting node. Each may do so once, so that the first is not starved.
    overtaking: HashSet<String>,
}

impl Zones {
    /// Counts the nodes of each zone, and removes those from its queue that no longer wait. Does nothing if the counts are recent.
    pub(super) fn count(&mut self, nodes: impl FnOnce() -> Vec<Arc<Node>>, now: Instant) {
        if self.counted.is_some_and(|counted| now - counted < COUNTS_AGE_MAX) {
            return;
        }
        self.counted = Some(now);
        self.zones.retain(|_, zone| {
            (zone.nodes, zone.failed) = (0, 0);
            !zone.waiting.is_empty() || zone.last_taint.is_some_and(|last| now - last < SLOW_INTERVAL)
        });
        let nodes = nodes();
        for node in nodes.iter().filter(|node| !node.labels().contains_key(EXCLUDED)) {
            let zone = self.zone_of(node);
            zone.nodes += 1;
            zone.failed += usize::from(!is_ready(node));
        }
        let failed: HashMap<_, _> =
            nodes.iter().filter(|node| has_failed(node)).map(|node| (node.name_any(), key(node))).collect();
        for (key, zone) in &mut self.zones {
            zone.retain_waiting(|name, checked| failed.get(name) == Some(key) && now - checked <= QUEUE_ENTRY_AGE_MAX);
        }
        if self.zones.values().all(|zone| zone.failed == zone.nodes) && self.zones.values().any(|zone| zone.nodes > 0) {
            self.outage = Some(now);
        }
    }

    /// True if a node that is not ready gets or keeps the taint. During an outage of all nodes and shortly after it, none has it.
    pub(super) fn evicts(&mut self, node: &Node, has_taint: bool, now: Instant) -> bool {
        if self.outage.is_some_and(|outage| now - outage < INTERVAL) {
            return false;
        }
        let zone = self.zone_of(node);
        let name = node.name_any();
        if has_taint {
            if zone.waiting.contains_key(&name) {
                zone.retain_waiting(|other, _| other != name);
            }
            return true;
        }
        // Without a queue, a node whose taint cannot be written, or that keeps failing and recovering, could take every turn.
        let is_first = zone.waiting.insert_full(name.clone(), now).0 == 0;
        let delay = if is_first { Duration::ZERO } else { OVERTAKE_DELAY };
        let is_due = |interval| zone.last_taint.is_none_or(|last| now - last >= interval + delay);
        // `insert` is false if this node has already overtaken the first one.
        if !zone.interval().is_some_and(is_due) || !(is_first || zone.overtaking.insert(name.clone())) {
            return false;
        }
        zone.retain_waiting(|other, _| other != name);
        zone.last_taint = Some(now);
        true
    }

    fn zone_of(&mut self, node: &Node) -> &mut Zone {
        self.zones.entry(key(node)).or_default()
    }
}

/// The region and zone of a node. As in kube-controller-manager, the deprecated labels come first.
fn key(node: &Node) -> [Option<String>; 2] {
    ["region", "zone"].map(|name| {
        let mut prefixes = ["failure-domain.beta.kubernetes.io", "topology.kubernetes.io"].into_iter();
        prefixes.find_map(|prefix| node.labels().get(&format!("{prefix}/{name}")).cloned())
    })
}

impl Zone {
    /// Removes nodes from the queue. `keeps` gets the name of each and the time of its last check.
    fn retain_waiting(&mut self, keeps: impl Fn(&str, Instant) -> bool) {
        if self.waiting.first().is_some_and(|(name, checked)| !keeps(name, *checked)) {
            self.overtaking.clear();
        }
        self.waiting.retain(|name, checked| keeps(name, *checked));
    }

    /// The pods of a zone that has failed as a whole move to other zones at the normal rate.
    fn interval(&self) -> Option<Duration> {
        let is_unhealthy = self.failed >= UNHEALTHY_NODES_MIN && self.failed * 100 >= self.nodes * UNHEALTHY_PERCENT;
        if !is_unhealthy || self.failed == self.nodes {
            return Some(INTERVAL);
        }
        (self.nodes > SMALL_ZONE_NODES_MAX).then_some(SLOW_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_old_labels_name_a_zone_too() {
        let mut zones = Zones::default();
        for zone in ["a", "b"] {
            let node = json!({"metadata": {"labels": {"failure-domain.beta.kubernetes.io/zone": zone}}});
            zones.zone_of(&crate::testing::typed::<Node>(node));
        }
        assert_eq!(zones.zones.len(), 2);
    }

    // proves: CT-17
    #[test]
    fn evictions_slow_down_or_stop_when_many_nodes_fail() {
        let node = |zone: &str, ready: &str| -> Arc<Node> {
            crate::testing::typed(json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}}))
        };
        for (failed, ready, elsewhere, taints_in_200_s) in
            [(2, 1, 0, 20), (3, 2, 9, 0), (40, 20, 0, 2), (5, 0, 1, 20), (5, 0, 0, 0)]
        {
            let nodes = [
                vec![node("a", "Unknown"); failed],
                vec![node("a", "True"); ready],
                vec![node("b", "True"); elsewhere],
            ]
            .concat();
            let (mut zones, start) = (Zones::default(), Instant::now());
            let taints = (0..200).map(|second| start + Duration::from_secs(second)).filter(|now| {
                zones.count(|| nodes.clone(), *now);
                assert_eq!(zones.evicts(&nodes[0], true, *now), ready + elsewhere > 0);
                zones.evicts(&nodes[0], false, *now)
            });
            assert_eq!(taints.count(), taints_in_200_s, "{failed} {ready} {elsewhere}");
        }
    }

    /// Failed nodes with these names, and enough ready ones to keep their zone healthy.
    fn with_failed(names: &[&str]) -> Vec<Arc<Node>> {
        let healthy = node("", json!([{"type": "Ready", "status": "True"}]));
        let failed = names.iter().map(|name| node(name, json!([{"type": "Ready", "status": "Unknown"}])));
        failed.chain(vec![healthy; 20]).collect()
    }

    fn node(name: &str, conditions: serde_json::Value) -> Arc<Node> {
        crate::testing::typed(json!({"metadata": {"name": name}, "status": {"conditions": conditions}}))
    }

    #[test]
    fn a_node_that_asks_more_often_does_not_take_all_turns() {
        for (period_seconds, wanted) in [(5, 12), (15, 17), (60, 62)] {
            let (mut zones, start) = (Zones::default(), Instant::now());
            let nodes = with_failed(&["eager", "dead"]);
            let first_taint = (0..1000).find(|&second| {
                let now = start + Duration::from_secs(second);
                zones.count(|| nodes.clone(), now);
                if second % 5 == 0 {
                    zones.evicts(&nodes[0], false, now);
                }
                second % period_seconds == 2 && zones.evicts(&nodes[1], false, now)
            });
            assert_eq!(first_taint, Some(wanted), "{period_seconds}");
        }
    }

    #[test]
    fn a_node_that_needs_no_taint_any_more_leaves_the_queue() {
        for case in ["ready", "without condition", "tainted", "unchecked"] {
            let (mut zones, start, mut nodes) = (Zones::default(), Instant::now(), with_failed(&["first", "a", "b"]));
            zones.count(|| nodes.clone(), start);
            assert_eq!([1, 0, 2].map(|number| zones.evicts(&nodes[number], false, start)), [true, false, false]);
            match case {
                "ready" => nodes[0] = node("first", json!([{"type": "Ready", "status": "True"}])),
                "without condition" => nodes[0] = node("first", json!([])),
                "tainted" => assert!(zones.evicts(&nodes[0], true, start)),
                _ => {}
            }
            let now = start + if case == "unchecked" { QUEUE_ENTRY_AGE_MAX + INTERVAL } else { INTERVAL };
            zones.count(|| nodes.clone(), now);
            assert!(zones.evicts(&nodes[2], false, now), "{case}");
            assert!(zones.zone_of(&nodes[0]).waiting.is_empty(), "{case}");
        }
    }

    #[test]
    fn nodes_get_their_taints_although_their_checks_are_slow() {
        let nodes = with_failed(&["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
        let (mut zones, start, mut tainted) = (Zones::default(), Instant::now(), [false; 10]);
        // Each node is checked every 20 s.
        for (number, second) in (0..tainted.len()).cycle().zip((0..400).step_by(2)) {
            let now = start + Duration::from_secs(second);
            zones.count(|| nodes.clone(), now);
            tainted[number] = zones.evicts(&nodes[number], tainted[number], now);
        }
        assert_eq!(tainted, [true; 10]);
    }
}
