//! Tests of whole scheduling cycles, of the queue and of the cache.

mod config;
mod devices;
mod limits;
mod points;
mod preemption;
mod requests;
mod topology;
mod volumes;

use crate::framework::{ClusterEvent, Hint};
use crate::queue::SchedulingQueue;
use crate::snapshot::Snapshot;
use crate::testing::{Bench, cluster, node, pod, queue};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

#[track_caller]
fn check(nodes: &[&str], running: &[&str], wanted: &str, expected: &str) {
    assert_eq!(Bench::new(nodes, running).schedule(wanted), expected);
}

// proves: SC-09
#[test]
fn present_images_and_balanced_resources_outweigh_a_little_more_load() {
    let nodes = ["a", "b image=host:5000/big:latest"];
    check(&nodes, &["r cpu=1 node=b"], "p image=host:5000/big", "b");
    check(&nodes, &["r cpu=1 node=b"], "p image=host:5000/big:2", "a");
    check(&["a", "b"], &["r cpu=1 memory=0 node=a", "s cpu=0 memory=3Gi node=b"], "p cpu=1500m memory=0", "b");
}

// proves: SC-04
#[test]
fn a_pod_is_scheduled_to_the_node_where_it_fits_best() {
    check(&["a", "b"], &["r cpu=2 node=a"], "p cpu=1", "b");
    check(&["a cpu=1", "b cpu=4"], &[], "p cpu=2", "b");
    check(&["a example.com/gpu=1", "b"], &["r cpu=3 node=a"], "p example.com/gpu=1", "a");
    check(
        &["a cpu=1", "b cpu=1"],
        &[],
        "p cpu=2",
        "0/2 nodes are available: 2 Insufficient cpu. preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.",
    );
    check(
        &["a cpu=1 memory=1Gi", "b cpu=1"],
        &[],
        "p cpu=2 memory=2Gi",
        "0/2 nodes are available: 1 Insufficient memory, 2 Insufficient cpu. preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling.",
    );
    check(
        &["a pods=1"],
        &["r node=a"],
        "p",
        "0/1 nodes are available: 1 Too many pods. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
    );
    check(&[], &[], "p", "no nodes available to schedule pods");
}

// proves: SC-05
#[test]
fn nodes_are_filtered_by_selector_port_cordon_and_taint() {
    check(&["a label=zone:z1", "b label=zone:z2"], &[], "p select=zone:z2", "b");
    check(&["a label=zone:z1", "b label=zone:z2"], &[], "p prefer=zone:z2", "b");
    check(&["a", "b"], &["r port=80 node=a"], "p port=80", "b");
    check(&["a cordoned", "b"], &[], "p", "b");
    check(
        &["a cordoned"],
        &[],
        "p",
        "0/1 nodes are available: 1 node(s) were unschedulable. preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
    );
    check(
        &["a"],
        &["r port=80 node=a"],
        "p port=80",
        "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
    );
    check(
        &["a cpu=1", "b taint=key:value:NoSchedule", "c taint=key:value:NoSchedule"],
        &["r cpu=1 node=a"],
        "p cpu=1",
        "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint(s). preemption: 0/3 nodes are available: 1 No preemption victims found for incoming pod, 2 Preemption is not helpful for scheduling.",
    );
    check(
        &["a"],
        &[],
        "p select=zone:z2",
        "0/1 nodes are available: 1 node(s) didn't match Pod's node affinity/selector. preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
    );
}

#[test]
fn affinity_to_a_node_name_rejects_all_other_nodes() {
    let named = |name: &str| {
        let field = format!(r#"{{"key":"metadata.name","operator":"In","values":["{name}"]}}"#);
        let term = format!(r#"{{"nodeSelectorTerms":[{{"matchFields":[{field}]}}]}}"#);
        format!(r#"{{"nodeAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":{term}}}}}"#)
    };
    check(&["a", "b"], &[], &format!(r#"p spec={{"affinity":{}}}"#, named("b")), "b");
    check(
        &["a cordoned", "b", "c"],
        &[],
        &format!(r#"p spec={{"affinity":{},"nodeSelector":{{"x":"y"}}}}"#, named("b")),
        "0/3 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, 2 node(s) didn't satisfy plugin(s) [NodeAffinity]. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling.",
    );
}

// proves: SC-06
#[test]
fn taints_reject_pods_that_do_not_tolerate_them() {
    let tainted = "a taint=key:value:NoSchedule";
    check(
        &[tainted],
        &[],
        "p",
        "0/1 nodes are available: 1 node(s) had untolerated taint(s). preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
    );
    check(&[tainted], &[], "p tolerate=key:NoSchedule", "a");
    check(&["a taint=key:value:PreferNoSchedule", "b"], &["r cpu=1 node=b"], "p", "b");
}

#[test]
fn unsupported_features_are_rejected_by_name() {
    let constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
    let spec = json!({"topologySpreadConstraints": vec![constraint; 101]});
    let message = Bench::new(&["a"], &[]).schedule(&format!("p spec={spec}"));
    assert!(message.contains("spread constraints, which this scheduler does not"), "{message}");
}

// proves: SC-03
#[test]
fn an_assumed_pod_counts_until_it_is_forgotten() {
    let mut bench = Bench::new(&["a cpu=1"], &[]);
    bench.cache.assume(pod("p cpu=1"), "a");
    assert_eq!(bench.feasible("q cpu=1"), "");
    bench.cache.forget("p");
    assert_eq!(bench.feasible("q cpu=1"), "a");
    bench.cache.assume(pod("p cpu=1"), "a");
    bench.cache.confirm(&pod("p cpu=1 node=a"));
    bench.cache.forget("p");
    assert_eq!(bench.feasible("q cpu=1"), "", "a confirmed pod is not forgotten");
}

#[test]
fn a_node_that_does_not_exist_is_forgotten_with_its_last_pod() {
    let (mut cache, mut snapshot) = (cluster(&["a"], &["p node=nowhere", "q node=a"]), Snapshot::default());
    cache.refresh(&mut snapshot);
    assert_eq!((cache.lengths(), snapshot.absent_nodes()), ((1, 2, 0), 1));
    cache.remove_node("a");
    cache.remove_node("unknown");
    cache.refresh(&mut snapshot);
    assert_eq!(snapshot.absent_nodes(), 2);
    cache.remove_pod("p");
    cache.remove_pod("q");
    cache.refresh(&mut snapshot);
    assert_eq!((cache.lengths(), snapshot.absent_nodes()), ((0, 0, 0), 0));
}

#[test]
fn a_node_that_comes_back_has_its_pods_and_nominations() {
    let mut bench = Bench::new(&["a cpu=3"], &["p cpu=1 node=a"]);
    bench.cache.nominate(&pod("q cpu=1"), Some("a"));
    assert_eq!(bench.feasible("r cpu=1"), "a");
    bench.cache.remove_node("a");
    assert_eq!(bench.feasible("r cpu=1"), "");
    bench.cache.set_node(node("a cpu=3"));
    assert_eq!([bench.feasible("r cpu=1"), bench.feasible("r cpu=2")], ["a", ""]);
}

#[test]
fn a_nomination_that_moves_twice_between_two_cycles_counts_only_on_its_last_node() {
    let (mut bench, waiting) = (Bench::new(&["a cpu=1", "b cpu=1", "c cpu=1"], &[]), pod("q cpu=1"));
    let mut nominated_for = |nodes: &[&str]| {
        for name in nodes {
            bench.cache.nominate(&waiting, Some(*name));
        }
        bench.cache.refresh(&mut bench.snapshot);
        [0, 1, 2].map(|position| bench.snapshot.has_nominated(position))
    };
    assert_eq!(nominated_for(&["a"]), [true, false, false]);
    assert_eq!(nominated_for(&["b", "c"]), [false, false, true]);
    assert_eq!(nominated_for(&["a", "c"]), [false, false, true]);
}

#[test]
fn pods_that_come_and_go_between_two_cycles_leave_nothing_behind() {
    let mut cache = cluster(&[], &["p node=a"]);
    cache.nominate(&pod("q"), Some("a"));
    assert_eq!(cache.changes(), 2);
    cache.remove_pod("p");
    cache.nominate(&pod("q"), None);
    assert_eq!(cache.changes(), 0);
}

#[test]
fn huge_requests_fit_on_no_node_and_keep_the_sums_correct() {
    let huge = "cpu=9223372036854775807 memory=9223372036854775807 example.com/gpu=9223372036854775807";
    let more = r#"spec={"overhead":{"cpu":"9223372036854775807","memory":"99999999999999999999"}}"#;
    let pods = [format!("p {huge} {more} node=a"), format!("q {huge} node=a"), "r cpu=1 node=a".to_owned()];
    let mut cache = cluster(&["a"], &pods.each_ref().map(String::as_str));
    let mut snapshot = Snapshot::default();
    cache.refresh(&mut snapshot);
    cache.remove_pod("p");
    cache.remove_pod("q");
    cache.refresh(&mut snapshot);
    assert_eq!(snapshot.node("a").unwrap().requested, pod("r cpu=1").requests);
    assert_eq!(Bench::new(&["a"], &[]).feasible(&format!("p {huge}")), "");
    assert_eq!(Bench::new(&["a"], &[&pods[0]]).feasible("p cpu=1"), "");
}

#[test]
fn only_changed_nodes_of_a_snapshot_get_a_new_generation() {
    let mut cache = cluster(&["a", "b", "c"], &[]);
    let mut snapshot = Snapshot::default();
    cache.refresh(&mut snapshot);
    let generation = |snapshot: &Snapshot, name| snapshot.generations()[snapshot.position(name).unwrap()];
    let before = ["b", "c"].map(|name| generation(&snapshot, name));
    cache.confirm(&pod("p cpu=1 node=b"));
    cache.remove_node("a");
    assert_eq!(snapshot.node("b").unwrap().requested.milli_cpu, 0);
    cache.refresh(&mut snapshot);
    assert!(snapshot.node("a").is_none());
    assert_eq!((generation(&snapshot, "b") > before[0], generation(&snapshot, "c")), (true, before[1]));
    assert_eq!(snapshot.node("b").unwrap().requested.milli_cpu, 1000);
}

#[test]
fn a_new_state_of_a_pod_outdates_the_results_for_its_node_only_if_it_counts_differently() {
    for (words, is_outdated) in [
        ("cpu=1", false),
        (r#"cpu=1 status={"phase":"Running"}"#, false),
        ("cpu=2", true),
        ("cpu=1 port=80", true),
        ("cpu=1 label=app:web", true),
        ("cpu=1 deleted=EvictionByEvictionAPI", true),
    ] {
        let (mut cache, mut snapshot) = (cluster(&["a"], &[]), Snapshot::default());
        cache.assume(pod("p cpu=1"), "a");
        cache.refresh(&mut snapshot);
        let (generation, bound) = (snapshot.generations()[0], pod(&format!("p node=a {words}")));
        assert_eq!(cache.confirm(&bound).unwrap().node_name(), "");
        cache.refresh(&mut snapshot);
        assert!(Arc::ptr_eq(&snapshot.nodes()[0].pods["p"], &bound), "{words}");
        assert_eq!(snapshot.generations()[0] != generation, is_outdated, "{words}");
    }
}

#[test]
fn identical_pods_spread_over_identical_nodes() {
    let names: Vec<String> = (0..10).map(|number| format!("n{number}")).collect();
    let mut bench = Bench::new(&names.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for number in 0..100 {
        let wanted = format!("p{number} cpu=100m memory=200Mi");
        let chosen = bench.schedule(&wanted);
        bench.cache.assume(pod(&wanted), &chosen);
        *counts.entry(chosen).or_default() += 1;
    }
    assert!(counts.values().all(|count| *count == 10), "{counts:?}");
}

fn pop(queue: &mut SchedulingQueue) -> Option<String> {
    queue.pop(Instant::now()).map(|queued| queued.pod.uid().to_owned())
}

// proves: SC-02
#[tokio::test(start_paused = true)]
async fn the_queue_orders_by_priority_then_arrival() {
    let mut queue = queue();
    for text in ["low", "high priority=10", "late"] {
        queue.put(pod(text), Instant::now());
    }
    assert_eq!(
        [pop(&mut queue), pop(&mut queue), pop(&mut queue), pop(&mut queue)].map(Option::unwrap_or_default),
        ["high", "low", "late", ""]
    );
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_retried_after_the_pods_that_arrived_during_its_attempt() {
    let mut queue = queue();
    queue.put(pod("slow"), Instant::now());
    pop(&mut queue).unwrap();
    queue.put(pod("new"), Instant::now());
    queue.reject("slow", ["DynamicResources"].into(), Instant::now());
    queue.handle_event(&ClusterEvent::Devices, Instant::now());
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!([pop(&mut queue), pop(&mut queue)].map(Option::unwrap_or_default), ["new", "slow"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_pod_backs_off_longer_each_time() {
    let mut queue = queue();
    queue.put(pod("p"), Instant::now());
    for seconds in [1, 2, 4, 8, 10, 10] {
        assert_eq!(pop(&mut queue).as_deref(), Some("p"));
        queue.reject("p", BTreeSet::new(), Instant::now());
        assert_eq!(pop(&mut queue), None);
        tokio::time::advance(Duration::from_secs(seconds) - Duration::from_millis(1)).await;
        assert_eq!(pop(&mut queue), None, "still waiting before {seconds} s");
        tokio::time::advance(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_scheduler_ends_the_backoff_of_a_helped_pod_at_a_limited_rate() {
    let (mut queue, start) = (queue(), Instant::now());
    let reject_and_help = |queue: &mut SchedulingQueue| {
        queue.reject("p", ["DynamicResources"].into(), start);
        queue.handle_event(&ClusterEvent::Devices, start);
    };
    queue.put(pod("p"), start);
    pop(&mut queue).unwrap();
    reject_and_help(&mut queue);
    queue.put(pod("new"), start);
    assert_eq!([pop(&mut queue), pop(&mut queue)].map(Option::unwrap_or_default), ["new", "p"]);
    reject_and_help(&mut queue);
    assert_eq!((pop(&mut queue), queue.next_due()), (None, Some(start + Duration::from_millis(20))));
    tokio::time::advance(Duration::from_millis(20)).await;
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
    // A failed binding is not repeated early.
    queue.stop_keeping_events("p");
    reject_and_help(&mut queue);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(pop(&mut queue), None);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_waits_for_an_event_that_can_help() {
    let mut queue = queue();
    queue.put(pod("p cpu=1"), Instant::now());
    pop(&mut queue).unwrap();
    queue.reject("p", ["NodeResourcesFit"].into(), Instant::now());
    tokio::time::advance(Duration::from_secs(60)).await;
    let same = ClusterEvent::Node { old: Some(node("a label=x:1")), new: node("a label=x:2") };
    queue.handle_event(&same, Instant::now());
    assert_eq!(pop(&mut queue), None, "labels do not free resources");
    queue.handle_event(&ClusterEvent::PodGone(pod("r cpu=1 node=a")), Instant::now());
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[tokio::test(start_paused = true)]
async fn pods_are_retried_without_hints_when_the_time_for_an_event_is_over() {
    let (mut queue, start) = (queue(), Instant::now());
    queue.put(pod("p cpu=1"), start);
    pop(&mut queue).unwrap();
    queue.reject("p", ["NodeResourcesFit"].into(), start);
    queue.handle_event(&ClusterEvent::Devices, start);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(pop(&mut queue), None);
    // As if the hints for other pods had taken a second.
    queue.handle_event(&ClusterEvent::Devices, start);
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[test]
fn a_changed_node_retries_a_pod_only_if_it_may_fit_now() {
    let profile = Bench::new(&[], &[]).profiles.remove(0);
    for (plugin, wanted, old, new, expected) in [
        ("TaintToleration", "p", "a taint=k:v:NoSchedule", "a taint=k:v:NoSchedule cpu=9", Hint::Skip),
        ("TaintToleration", "p", "a taint=k:v:NoSchedule", "a", Hint::Queue),
        ("TaintToleration", "p", "a", "a cpu=9", Hint::Skip),
        ("NodeUnschedulable", "p", "a cordoned", "a", Hint::Queue),
        ("NodeUnschedulable", "p", "a", "a cpu=9", Hint::Skip),
        ("NodeAffinity", "p select=x:1", "a", "a label=x:1", Hint::Queue),
        ("NodeAffinity", "p select=x:1", "a", "a label=x:2", Hint::Skip),
        ("NodeAffinity", "p select=x:1", "a label=x:1", "a label=x:1 cpu=9", Hint::Skip),
        ("NodeResourcesFit", "p cpu=8", "a cpu=4", "a cpu=9", Hint::Queue),
        ("NodeResourcesFit", "p cpu=8", "a cpu=4", "a cpu=5", Hint::Skip),
        ("NodeResourcesFit", "p cpu=8", "a cpu=9", "a cpu=9 memory=99Gi", Hint::Skip),
        ("NodeResourcesFit", "p cpu=8", "a cpu=9 pods=1", "a cpu=9 pods=2", Hint::Queue),
    ] {
        let event = ClusterEvent::Node { old: Some(node(old)), new: node(new) };
        let hint = profile.plugin(plugin).unwrap().hint(&pod(wanted), &event);
        assert_eq!(hint, expected, "{plugin}: {wanted}, {old} to {new}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_is_not_retried_when_only_its_status_changes() {
    let mut queue = queue();
    queue.put(pod("p cpu=1"), Instant::now());
    pop(&mut queue).unwrap();
    queue.put(pod("p cpu=1"), Instant::now());
    queue.reject("p", ["NodeResourcesFit"].into(), Instant::now());
    queue.put(pod("p cpu=1"), Instant::now());
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(pop(&mut queue), None, "its requirements did not change");
    queue.put(pod("p cpu=500m"), Instant::now());
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[tokio::test(start_paused = true)]
async fn a_new_status_does_not_cancel_the_retry_of_a_pod() {
    let mut queue = queue();
    queue.put(pod("p"), Instant::now());
    pop(&mut queue).unwrap();
    queue.reject("p", ["NodeVolumeLimits"].into(), Instant::now());
    queue.handle_event(&ClusterEvent::Storage(None), Instant::now());
    queue.put(pod("p"), Instant::now());
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[tokio::test(start_paused = true)]
async fn an_event_while_the_pod_is_scheduled_is_not_missed() {
    let mut queue = queue();
    queue.put(pod("p cpu=1"), Instant::now());
    pop(&mut queue).unwrap();
    queue.handle_event(&ClusterEvent::Node { old: None, new: node("a") }, Instant::now());
    queue.reject("p", ["NodeResourcesFit"].into(), Instant::now());
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[tokio::test(start_paused = true)]
async fn earlier_events_and_its_own_resources_do_not_retry_a_pod() {
    let mut queue = queue();
    queue.put(pod("other"), Instant::now());
    queue.put(pod("p cpu=1"), Instant::now());
    pop(&mut queue).unwrap();
    queue.handle_event(&ClusterEvent::Node { old: None, new: node("a") }, Instant::now());
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
    queue.put(pod("other cpu=2"), Instant::now());
    queue.handle_event(&ClusterEvent::PodGone(pod("p cpu=1")), Instant::now());
    queue.reject("p", ["NodeResourcesFit"].into(), Instant::now());
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(pop(&mut queue), None);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_pod_is_retried_after_five_minutes_without_an_event() {
    let mut queue = queue();
    queue.put(pod("p cpu=1"), Instant::now());
    pop(&mut queue).unwrap();
    queue.reject("p", ["NodeResourcesFit"].into(), Instant::now());
    assert_eq!(queue.next_due(), Some(Instant::now() + Duration::from_secs(300)));
    tokio::time::advance(Duration::from_secs(300)).await;
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

// proves: SC-11
#[tokio::test(start_paused = true)]
async fn a_gated_pod_waits_until_its_gates_are_gone() {
    let mut queue = queue();
    let reason = queue.put(pod("p gate=example.com/g"), Instant::now());
    assert_eq!(reason.as_deref(), Some("waiting for scheduling gates: [example.com/g]"));
    assert_eq!(pop(&mut queue), None);
    assert_eq!(queue.put(pod("p"), Instant::now()), None);
    assert_eq!(pop(&mut queue).as_deref(), Some("p"));
}

#[test]
fn requests_count_init_containers_and_sidecars() {
    let spec = r#"spec={"initContainers":[{"name":"s","restartPolicy":"Always","resources":{"requests":{"cpu":"1"}}},{"name":"i","resources":{"requests":{"cpu":"3"}}}]}"#;
    assert_eq!(
        pod(&format!("p cpu=2 {spec}")).requests.milli_cpu,
        4000,
        "the init container beside the sidecar is the peak"
    );
    assert_eq!(pod("p cpu=2 memory=1Gi").requests.memory_bytes, 1 << 30);
    assert_eq!((pod("p").scored.milli_cpu, pod("p").requests.milli_cpu), (100, 0));
}

#[test]
fn a_pending_resize_counts_with_the_larger_request_unless_it_is_infeasible() {
    for (requested, reason, expected) in [(1, "Deferred", 2000), (3, "Deferred", 3000), (99, "Infeasible", 2000)] {
        let condition = json!({"type": "PodResizePending", "reason": reason});
        let status = json!({"allocatedResources": {"cpu": "2"}, "conditions": [condition]});
        assert_eq!(pod(&format!("p cpu={requested} status={status}")).requests.milli_cpu, expected);
    }
}
