//! Computes the conditions and taints of a node, and the evictions of its pods. Pure.

use crate::objects::is_terminating;
use api_client::taints::tolerates;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use std::collections::{BTreeMap, HashSet};

/// Taint of a node that reports that it is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Taint of a node that does not report its status.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Taint of a cordoned node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Conditions that keep new pods away while they are true, with their taints.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];
/// Conditions that become `Unknown` when a node stops reporting its status.
const CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// `NoExecute` taints of a node that evict; further ones are ignored. Each is compared with all tolerations of the node's pods, and a
/// node chooses both its first taints and its mirror pods.
const EVICTING_TAINTS_MAX: usize = 100;

/// The new conditions of a node that stopped reporting, or `None` if it already has them.
pub fn unknown_conditions(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    // The API accepts repeated types. A second condition `Ready` must not stay true.
    let (reported, mut seen) = (conditions(node), HashSet::new());
    let mut conditions: Vec<_> = reported.iter().filter(|one| seen.insert(&one.type_)).cloned().collect();
    let mut changed = conditions.len() < reported.len();
    for type_ in CONDITIONS {
        match conditions.iter_mut().find(|condition| condition.type_ == type_) {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                changed = true;
                condition.status = "Unknown".to_owned();
                condition.reason = Some("NodeStatusUnknown".to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(Time(now));
            }
            None => {
                changed = true;
                conditions.push(NodeCondition {
                    type_: type_.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some("NodeStatusNeverUpdated".to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                    last_transition_time: Some(Time(now)),
                });
            }
        }
    }
    changed.then_some(conditions)
}

fn conditions(node: &Node) -> &[NodeCondition] {
    node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn ready(node: &Node) -> Option<&NodeCondition> {
    conditions(node).iter().find(|condition| condition.type_ == "Ready")
}

/// True if the node has ever reported its status.
pub fn has_reported(node: &Node) -> bool {
    ready(node).is_some()
}

/// True if the node itself reported its status between these two states. Changes by [`unknown_conditions`] do not count.
pub fn has_reported_since(old: &Node, new: &Node) -> bool {
    let heartbeat = |node| ready(node).and_then(|ready| ready.last_heartbeat_time.as_ref());
    heartbeat(old) != heartbeat(new) && ready(new).is_some_and(|ready| ready.status != "Unknown")
}

pub fn is_ready(node: &Node) -> bool {
    ready(node).is_some_and(|ready| ready.status == "True")
}

/// True if the condition `Ready` calls for a `NoExecute` taint. False for a node without that condition.
pub fn has_failed(node: &Node) -> bool {
    ready(node).and_then(ready_taint).is_some()
}

/// An administrator adds this taint to a node that will not come back.
pub fn has_out_of_service_taint(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
}

/// The taints that the node should have, or `None` if it has them. For a node that is not ready, `evicts` is called with
/// true if it has the `NoExecute` taint, and decides whether it should.
pub fn taints(node: &Node, now: Timestamp, evicts: impl FnOnce(bool) -> bool) -> Option<Vec<Taint>> {
    // A new node has no condition `Ready` yet. It gets no taint for that and loses the one that admission added.
    let taint = ready(node).and_then(ready_taint);
    let key = |condition: &NodeCondition| match condition.type_.as_str() {
        "Ready" => ready_taint(condition),
        type_ if condition.status == "True" => PRESSURES.iter().find(|(one, _)| *one == type_).map(|(_, key)| *key),
        _ => None,
    };
    // Order of kube-controller-manager: `NoSchedule` taints in the order of the conditions, then the taint of cordoned
    // nodes, then the `NoExecute` taint.
    let mut wanted: Vec<(&str, &str)> =
        conditions(node).iter().filter_map(key).map(|key| (key, "NoSchedule")).collect();
    // A node can repeat a condition thousands of times, and each entry is compared with all taints.
    let mut seen = HashSet::new();
    wanted.retain(|entry| seen.insert(*entry));
    if node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false) {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let old = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let is_ours = |taint: &Taint| {
        let key = taint.key.as_str();
        let is_node_failure = [NOT_READY, UNREACHABLE].contains(&key);
        match taint.effect.as_str() {
            "NoSchedule" => {
                is_node_failure || key == UNSCHEDULABLE || PRESSURES.iter().any(|(_, pressure)| *pressure == key)
            }
            "NoExecute" => is_node_failure,
            _ => false,
        }
    };
    let is_evicting = old.iter().any(|taint| is_ours(taint) && taint.effect == "NoExecute");
    wanted.extend(taint.filter(|_| evicts(is_evicting)).map(|key| (key, "NoExecute")));
    let is_wanted = |taint: &Taint| wanted.contains(&(taint.key.as_str(), taint.effect.as_str()));
    let mut new: Vec<Taint> = old.iter().filter(|taint| !is_ours(taint) || is_wanted(taint)).cloned().collect();
    for (key, effect) in wanted {
        if !new.iter().any(|taint| taint.key == key && taint.effect == effect) {
            new.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                value: None,
                time_added: Some(Time(now)),
            });
        }
    }
    (new != old).then_some(new)
}

/// The taint that belongs to this condition `Ready`.
fn ready_taint(ready: &NodeCondition) -> Option<&'static str> {
    match ready.status.as_str() {
        "True" => None,
        "False" => Some(NOT_READY),
        _ => Some(UNREACHABLE),
    }
}

/// Time at which a pod must leave its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    Never,
    /// After this many seconds; 0 means now.
    In(i64),
}

/// The times at which the `NoExecute` taints of a node were first seen, by key and `timeAdded`.
#[derive(Debug, Default)]
pub(super) struct SeenTaints(BTreeMap<(String, Option<Time>), Timestamp>);

impl SeenTaints {
    /// Returns the `NoExecute` taints with `timeAdded` replaced by the time at which each was first seen. `kubectl taint` sets no
    /// `timeAdded`, and an earlier leader may have had a wrong clock.
    pub(super) fn update(&mut self, taints: &[Taint], now: Timestamp) -> Vec<Taint> {
        let earlier = std::mem::take(&mut self.0);
        let dated = evicting(taints).map(|taint| {
            let key = (taint.key.clone(), taint.time_added.clone());
            let seen = earlier.get(&key).copied().unwrap_or(now);
            self.0.insert(key, seen);
            Taint { time_added: Some(Time(seen)), ..taint.clone() }
        });
        dated.collect()
    }
}

fn evicting(taints: &[Taint]) -> impl Iterator<Item = &Taint> {
    taints.iter().filter(|taint| taint.effect == "NoExecute").take(EVICTING_TAINTS_MAX)
}

/// Determines when the `NoExecute` taints of its node evict a pod. `seen` is the time at which the pod was first seen with them.
/// The controller passes the taints of `SeenTaints`, whose times are those at which they were first seen.
pub fn eviction(pod: &Pod, taints: &[Taint], seen: Timestamp, now: Timestamp) -> Eviction {
    if is_terminating(&pod.metadata) {
        return Eviction::Never;
    }
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let mut soonest = None;
    for taint in evicting(taints) {
        // As in kube-controller-manager, only the first matching toleration counts.
        let Some(toleration) = tolerations.iter().find(|toleration| tolerates(toleration, taint)) else {
            return Eviction::In(0);
        };
        let Some(seconds) = toleration.toleration_seconds else { continue };
        // A pod can be newer than the taint.
        let added = taint.time_added.as_ref().map_or(seen, |time| time.0.max(seen));
        let left = (added.as_second() - now.as_second()).saturating_add(seconds.max(0)).max(0);
        soonest = Some(soonest.map_or(left, |soonest: i64| soonest.min(left)));
    }
    soonest.map_or(Eviction::Never, Eviction::In)
}

/// A planned eviction, which is kept between the checks of its pod.
#[derive(Clone, Copy, Debug)]
pub(super) struct Planned {
    /// Time of the first check.
    pub seen: Timestamp,
    /// Time of the eviction, in seconds since the epoch. `i64::MAX` during the first check.
    pub due_seconds: i64,
}

impl Planned {
    /// As [`eviction`], but the eviction is not postponed while the node is not ready or has a newer taint. Otherwise a node that
    /// alternates between two taints would keep its pods for ever, because each new taint has a new time.
    pub(super) fn eviction(self, pod: &Pod, taints: &[Taint], now: Timestamp) -> Eviction {
        let is_node_failure =
            |taint: &Taint| taint.effect == "NoExecute" && (taint.key == NOT_READY || taint.key == UNREACHABLE);
        let is_newer = |taint: &Taint| taint.time_added.as_ref().is_some_and(|time| time.0 > self.seen);
        match eviction(pod, taints, self.seen, now) {
            Eviction::In(seconds) if taints.iter().any(|taint| is_node_failure(taint) || is_newer(taint)) => {
                Eviction::In(seconds.min(self.due_seconds.saturating_sub(now.as_second()).max(0)))
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const NOW: &str = "2026-01-01T01:00:00Z";

    fn now() -> Timestamp {
        NOW.parse().unwrap()
    }

    fn node(ready: &str) -> Node {
        serde_json::from_value(json!({"metadata": {"name": "n"}, "spec": {}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})).unwrap()
    }

    // proves: CT-17
    #[test]
    fn a_node_without_heartbeats_is_unknown_and_tainted_until_it_reports_again() {
        let mut node = node("True");
        assert_eq!(taints(&node, now(), |_| true), None);
        let conditions = unknown_conditions(&node, now()).unwrap();
        assert!(conditions.iter().all(|condition| condition.status == "Unknown"));
        assert_eq!(conditions[0].message.as_deref(), Some("Kubelet stopped posting node status."));
        node.status.as_mut().unwrap().conditions = Some(conditions);
        assert_eq!(unknown_conditions(&node, now()), None);
        let tainted = taints(&node, now(), |_| true).unwrap();
        let keys: Vec<_> = tainted.iter().map(|taint| (taint.key.as_str(), taint.effect.as_str())).collect();
        assert_eq!(keys, [(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")]);
        node.spec.as_mut().unwrap().taints = Some(tainted);
        node.status = self::node("True").status;
        assert_eq!(taints(&node, now(), |_| true), Some(Vec::new()));
    }

    #[test]
    fn a_node_under_pressure_takes_no_new_pods() {
        let mut node = node("True");
        let pressure = json!({"type": "DiskPressure", "status": "True"});
        node.status.as_mut().unwrap().conditions.as_mut().unwrap().push(serde_json::from_value(pressure).unwrap());
        let new = taints(&node, now(), |_| true).unwrap();
        let keys: Vec<_> = new.iter().map(|taint| (taint.key.as_str(), taint.effect.as_str())).collect();
        assert_eq!(keys, [("node.kubernetes.io/disk-pressure", "NoSchedule")]);
        node.spec.as_mut().unwrap().taints = Some(new);
        node.status.as_mut().unwrap().conditions.as_mut().unwrap().pop();
        assert_eq!(taints(&node, now(), |_| true), Some(Vec::new()), "the taint is removed with the condition");
    }

    #[test]
    fn a_new_node_without_a_status_has_no_taints() {
        let mut node = node("True");
        node.status = None;
        assert!(!has_reported(&node));
        assert_eq!(taints(&node, now(), |_| true), None);
        let not_ready = Taint { key: NOT_READY.into(), effect: "NoSchedule".into(), ..Taint::default() };
        node.spec.as_mut().unwrap().taints = Some(vec![not_ready]);
        assert_eq!(taints(&node, now(), |_| true), Some(Vec::new()), "the taint that admission added is removed");
        let never = unknown_conditions(&node, now()).unwrap();
        assert_eq!(never[0].message.as_deref(), Some("Kubelet never posted node status."));
    }

    #[test]
    fn only_status_updates_by_the_node_itself_count_as_heartbeats() {
        let at = |ready: &str, time: &str| -> Node {
            let condition = json!({"type": "Ready", "status": ready, "lastHeartbeatTime": time});
            serde_json::from_value(json!({"metadata": {"name": "n"}, "status": {"conditions": [condition]}})).unwrap()
        };
        let (first, second) = ("2026-01-01T00:00:00Z", "2026-01-01T00:00:10Z");
        assert!(has_reported_since(&at("True", first), &at("True", second)));
        assert!(has_reported_since(&at("Unknown", first), &at("False", second)));
        assert!(!has_reported_since(&at("True", first), &at("True", first)));
        assert!(!has_reported_since(&at("True", first), &at("Unknown", first)));
        let mut new = node("True");
        new.status = None;
        assert!(!has_reported_since(&new, &at("Unknown", first)), "the node never reported its status");
        assert!(has_reported_since(&new, &at("True", first)));
    }

    #[test]
    fn no_schedule_taints_come_before_no_execute_taints() {
        let mut node = node("False");
        let pressure = json!({"type": "MemoryPressure", "status": "True"});
        node.status.as_mut().unwrap().conditions.as_mut().unwrap().push(serde_json::from_value(pressure).unwrap());
        node.spec.as_mut().unwrap().unschedulable = Some(true);
        let new = taints(&node, now(), |_| true).unwrap();
        let keys: Vec<_> = new.iter().map(|taint| (taint.key.as_str(), taint.effect.as_str())).collect();
        let pressure = "node.kubernetes.io/memory-pressure";
        let expected = [
            (NOT_READY, "NoSchedule"),
            (pressure, "NoSchedule"),
            (UNSCHEDULABLE, "NoSchedule"),
            (NOT_READY, "NoExecute"),
        ];
        assert_eq!(keys, expected);
    }

    /// Takes many minutes if each condition is compared with all taints.
    #[test]
    fn repeated_conditions_are_converted_to_taints_in_linear_time() {
        const COUNT: usize = 300_000;
        let mut node = node("True");
        let pressures = PRESSURES.iter().cycle().take(COUNT).map(|&(type_, _)| NodeCondition {
            type_: type_.into(),
            status: "True".into(),
            ..NodeCondition::default()
        });
        node.status.as_mut().unwrap().conditions = Some(pressures.collect());
        let foreign = (0..COUNT).map(|key| Taint { key: key.to_string(), ..Taint::default() });
        node.spec.as_mut().unwrap().taints = Some(foreign.collect());
        let new = taints(&node, now(), |_| true).unwrap();
        let added: Vec<_> = new[COUNT..].iter().map(|taint| taint.key.as_str()).collect();
        assert_eq!(added, PRESSURES.map(|(_, key)| key));
    }

    #[test]
    fn other_taints_are_kept_and_a_cordoned_node_is_tainted() {
        let mut node = node("True");
        let foreign = Taint { key: "x".into(), effect: "NoSchedule".into(), ..Taint::default() };
        node.spec.as_mut().unwrap().taints = Some(vec![foreign.clone()]);
        node.spec.as_mut().unwrap().unschedulable = Some(true);
        let new = taints(&node, now(), |_| true).unwrap();
        assert_eq!((new[0].clone(), new[1].key.as_str()), (foreign, UNSCHEDULABLE));
    }

    #[test]
    fn pods_are_evicted_when_their_toleration_ends() {
        let pod = |tolerations: serde_json::Value| -> Pod {
            serde_json::from_value(
                json!({"metadata": {"name": "p"}, "spec": {"containers": [], "tolerations": tolerations}}),
            )
            .unwrap()
        };
        let taint = Taint {
            key: UNREACHABLE.into(),
            effect: "NoExecute".into(),
            value: None,
            time_added: Some(Time("2026-01-01T00:59:00Z".parse().unwrap())),
        };
        let seen = "2026-01-01T00:58:00Z".parse().unwrap();
        let decide = |tolerations| eviction(&pod(tolerations), std::slice::from_ref(&taint), seen, now());
        assert_eq!(decide(json!([])), Eviction::In(0));
        assert_eq!(decide(json!([{"operator": "Exists"}])), Eviction::Never);
        let five_minutes =
            json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]);
        assert_eq!(decide(five_minutes), Eviction::In(240));
        let forever = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": i64::MAX}]);
        assert_eq!(decide(forever), Eviction::In(i64::MAX - 60));
        assert_eq!(eviction(&pod(json!([])), &[], now(), now()), Eviction::Never);
    }

    #[test]
    fn the_first_matching_toleration_counts_from_the_first_check_of_the_pod() {
        let taint: Taint =
            crate::testing::typed(json!({"key": "x", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"}));
        let decide = |seconds: &[Option<i64>]| {
            let tolerations: Vec<_> =
                seconds.iter().map(|one| json!({"operator": "Exists", "tolerationSeconds": one})).collect();
            let (pod, seen) = (json!({"spec": {"tolerations": tolerations}}), "2026-01-01T00:59:00Z".parse().unwrap());
            eviction(&crate::testing::typed(pod), std::slice::from_ref(&taint), seen, now())
        };
        assert_eq!(
            [decide(&[Some(300)]), decide(&[Some(300), Some(0)]), decide(&[None, Some(0)])],
            [Eviction::In(240), Eviction::In(240), Eviction::Never]
        );
    }

    #[test]
    fn taints_with_a_known_key_and_another_effect_are_kept() {
        for (key, effect) in
            [(UNSCHEDULABLE, "NoExecute"), (PRESSURES[0].1, "NoExecute"), (NOT_READY, "PreferNoSchedule")]
        {
            let mut node = node("True");
            let taint = Taint { key: key.into(), effect: effect.into(), ..Taint::default() };
            node.spec.as_mut().unwrap().taints = Some(vec![taint]);
            assert_eq!(taints(&node, now(), |_| true), None, "{key}:{effect}");
        }
    }

    #[test]
    fn only_the_first_hundred_taints_of_a_node_evict() {
        let taint = |key: &str| Taint { key: key.into(), effect: "NoExecute".into(), ..Taint::default() };
        let spec = json!({"containers": [], "tolerations": [{"key": "a", "operator": "Exists"}]});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let mut all = vec![taint("a"); 100];
        all.push(taint("b"));
        assert_eq!(eviction(&pod, &all[1..], now(), now()), Eviction::In(0));
        assert_eq!(eviction(&pod, &all, now(), now()), Eviction::Never);
    }

    #[test]
    fn a_pod_that_was_bound_while_the_clock_was_ahead_is_evicted_in_time() {
        let taint: Taint = crate::testing::typed(json!({"key": "x", "effect": "NoExecute", "timeAdded": NOW}));
        let bound = json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": "2027-01-01T00:00:00Z"});
        let spec = json!({"tolerations": [{"operator": "Exists", "tolerationSeconds": 300}]});
        let pod: Pod = crate::testing::typed(json!({"spec": spec, "status": {"conditions": [bound]}}));
        let later = "2026-01-01T01:01:00Z".parse().unwrap();
        assert_eq!(eviction(&pod, &[taint], now(), later), Eviction::In(240));
    }

    #[test]
    fn a_repeated_condition_does_not_keep_a_silent_node_ready() {
        let mut node = node("True");
        let ready = conditions(&node)[0].clone();
        // In the second round, the first condition of each type is already `Unknown`.
        for _ in 0..2 {
            node.status.as_mut().unwrap().conditions.as_mut().unwrap().push(ready.clone());
            node.status.as_mut().unwrap().conditions = unknown_conditions(&node, now());
            assert_eq!(Vec::from_iter(conditions(&node).iter().map(|one| &one.status)), ["Unknown"; 4]);
        }
    }
}
