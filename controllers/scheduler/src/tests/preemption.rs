//! Tests of the choice of victims, and of nominated nodes.

use super::topology::{required, spread};
use crate::pod_info::{HostPort, PodInfo};
use crate::testing::{Bench, object, pod};
use serde_json::json;
use std::sync::Arc;

// proves: SC-10
#[test]
fn the_fewest_and_least_important_pods_are_preempted() {
    let apart = required("podAntiAffinity", "zone", json!({}));
    let web = format!("label=app:web cpu=1 {}", spread("DoNotSchedule", json!({})));
    let full = "z cpu=4 priority=9 node=b";
    for (running, wanted, expected) in [
        (["x cpu=2 priority=1 node=a", "y cpu=2 priority=2 node=a", full], "cpu=2", "preempt x on a"),
        (["x cpu=1 priority=1 node=a", "y cpu=3 priority=2 node=a", full], "cpu=2", "preempt y on a"),
        (["x cpu=2 node=a", "y cpu=2 node=a", "z cpu=4 priority=1 node=b"], "cpu=4", "preempt x y on a"),
        (["x cpu=2 priority=-5 node=a", "y cpu=2 node=a", "z cpu=4 node=b"], "cpu=4", "preempt z on b"),
        (["x node=a", "y port=80 node=a", full], "cpu=1 port=80", "preempt y on a"),
        (["x node=a", "y label=app:web node=a", full], &format!("cpu=1 {apart}"), "preempt y on a"),
        (["x node=a", &format!("y node=a {apart}"), full], "cpu=1 label=app:web", "preempt y on a"),
        (["x node=a", "y label=app:web node=a", full], &web, "preempt y on a"),
        (["x cpu=4 node=a", "y node=a", full], r#"cpu=1 spec={"preemptionPolicy":"Never"}"#, "preemptionPolicy=Never."),
        (
            ["x cpu=4 priority=5 node=a", "y node=a", full],
            "cpu=1",
            "preemption: 0/2 nodes are available: 1 Insufficient cpu, 1 No preemption victims found for incoming pod.",
        ),
    ] {
        let found =
            Bench::new(&["a label=zone:1", "b label=zone:2"], &running).schedule(&format!("p priority=5 {wanted}"));
        assert!(found.ends_with(expected), "{running:?} {wanted}: {found}");
    }
}

// proves: SC-10
#[test]
fn budgets_are_violated_only_if_nothing_else_helps() {
    let running = ["x label=app:web cpu=2 node=a", "y cpu=2 priority=1 node=a", "z cpu=4 priority=3 node=b"];
    for (allowed, wanted, expected) in [
        (1, "p cpu=2 priority=5", "preempt x on a"),
        (0, "p cpu=2 priority=5", "preempt y on a"),
        (0, "p cpu=4 priority=5", "preempt z on b"),
        (0, "p cpu=4 priority=2", "preempt x y on a"),
    ] {
        let mut bench = Bench::new(&["a", "b"], &running);
        bench.listers.budgets.apply(object(json!({"metadata": {"name": "b", "namespace": "a"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}}, "status": {"disruptionsAllowed": allowed}})));
        assert_eq!(bench.schedule(wanted), expected);
    }
}

// proves: SC-10
#[test]
fn a_nominated_pod_waits_for_its_victims_and_keeps_their_resources() {
    let mut bench = Bench::new(&["a", "b cpu=8"], &["x cpu=4 node=a deleted=PreemptionByScheduler", "y cpu=8 node=b"]);
    let wanted = "p cpu=4 priority=5 label=app:web";
    bench.cache.nominate(&pod(wanted), Some("a"));
    assert!(bench.schedule(wanted).ends_with("not eligible due to a terminating pod on the nominated node."));
    bench.cache.remove_pod("x");
    bench.cache.remove_pod("y");
    assert_eq!(bench.feasible("q cpu=1 priority=5"), "b");
    assert_eq!(bench.feasible("q cpu=1 priority=6"), "a b");
    assert_eq!(bench.schedule(wanted), "a", "although b has a better score");
    bench.cache.nominate(&pod(wanted), None);
    assert_eq!(bench.feasible("q cpu=1"), "a b");
}

#[test]
fn large_budgets_are_not_read_for_every_possible_victim() {
    let mut bench = Bench::new(&["a"], &["x cpu=2 node=a", "y cpu=2 priority=1 node=a"]);
    let requirement = json!({"key": "app", "operator": "In", "values": vec!["web"; 100_000]});
    for number in 0..15 {
        bench.listers.budgets.apply(object(json!({"metadata": {"name": number.to_string(), "namespace": "a"},
            "spec": {"selector": {"matchExpressions": [requirement]}}})));
    }
    // The more important pod `y` uses most of the steps, so that `x` counts as protected.
    assert_eq!(bench.schedule("p cpu=2 priority=5"), "preempt y on a");
}

#[test]
fn no_pods_are_preempted_on_a_node_with_thousands_of_pods() {
    let mut running: Vec<String> = (0..2500).map(|number| format!("m{number} node=a")).collect();
    running.push("x cpu=4 node=a".to_owned());
    let running: Vec<&str> = running.iter().map(String::as_str).collect();
    let found = Bench::new(&["a pods=9000"], &running).schedule("p cpu=1 priority=5");
    assert!(found.ends_with("1 node(s) had too many pods for preemption."), "{found}");
}

#[test]
fn the_host_ports_of_a_node_are_not_read_for_each_possible_victim() {
    let mut bench = Bench::new(&["a pods=9000"], &["x port=80 node=a"]);
    let mut large = PodInfo::clone(&pod("large priority=1 node=a"));
    large.host_ports = vec![HostPort { address: String::new(), protocol: "TCP".to_owned(), port: 81 }; 150_000];
    bench.cache.confirm(&Arc::new(large));
    for number in 0..2400 {
        bench.cache.confirm(&pod(&format!("m{number} node=a")));
    }
    assert_eq!(bench.schedule("p port=80 priority=5"), "preempt x on a");
}

/// Comparing them for each victim would take half a minute without optimization.
#[test]
fn two_large_sets_of_host_ports_are_not_compared_for_each_possible_victim() {
    let spec = |prefix: &str| {
        let port =
            |number| serde_json::json!({"containerPort": 1, "hostPort": 1, "hostIP": format!("{prefix}{number}")});
        serde_json::json!({"containers": [{"name": "c", "ports": (0..20_000).map(port).collect::<Vec<_>>()}]})
    };
    let mut bench = Bench::new(&["a pods=2402"], &["x node=a", &format!("large priority=5 node=a spec={}", spec("a"))]);
    for number in 0..2400 {
        bench.cache.confirm(&pod(&format!("m{number} priority=1 node=a")));
    }
    assert_eq!(bench.schedule(&format!("p priority=5 spec={}", spec("b"))), "preempt x on a");
}
