//! Tests of the work that one large pod can cause for each node, and for each possible victim of preemption.

use crate::framework::profile::Weighted;
use crate::framework::{CycleState, DEFAULT_PROFILE, ExtensionPoint, Plugin, Profile, Rejection};
use crate::host_ports::HostPorts;
use crate::node_view::NodeView;
use crate::plugins::image_locality::ImageLocality;
use crate::pod_info::{HostPort, PodInfo};
use crate::testing::{Bench, node, object, pod};
use api_client::selector::matches_term;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[test]
fn large_node_affinities_and_lists_of_tolerations_are_not_matched_against_all_nodes() {
    let term =
        |values: usize| json!({"matchExpressions": [{"key": "k", "operator": "NotIn", "values": vec!["v"; values]}]});
    let required = |terms: Vec<Value>| {
        let selector = json!({"nodeSelectorTerms": terms});
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": selector}}})
    };
    let preferred = |count: usize| {
        let terms = vec![json!({"weight": 1, "preference": {}}); count];
        json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}})
    };
    let tolerations = |count: usize| json!({"tolerations": vec![json!({"key": "k"}); count]});
    for (largest, too_large) in [
        (required(vec![term(1); 1000]), required(vec![term(1); 1001])),
        (required(vec![term(10_000)]), required(vec![term(10_000), term(1)])),
        (preferred(1000), preferred(1001)),
        (tolerations(1000), tolerations(1001)),
    ] {
        let mut bench = Bench::new(&["a"], &[]);
        assert_eq!(bench.schedule(&format!("p spec={largest}")), "a");
        let found = bench.schedule(&format!("p spec={too_large}"));
        assert!(found.contains("more than 1000"), "{found}");
    }
}

#[test]
fn requests_of_zero_are_not_looked_up_for_each_node() {
    let spec = json!({"resources": {"requests": {"hugepages-1": "0", "hugepages-2": "2"}}});
    let names: Vec<String> = pod(&format!("p spec={spec}")).requests.extended.keys().cloned().collect();
    assert_eq!(names, ["hugepages-2"]);
}

#[test]
fn unknown_and_repeated_images_are_not_looked_up_for_each_node() {
    let mut bench = Bench::new(&["a image=known:1"], &[]);
    bench.cache.refresh(&mut bench.snapshot);
    let spec = json!({"initContainers": [{"name": "i", "image": "unknown"}, {"name": "j", "image": "known:1"}]});
    let mut state = CycleState::default();
    assert!(ImageLocality.pre_score(&mut state, &pod(&format!("p image=known:1 spec={spec}")), &bench.snapshot, &[0]));
    assert_eq!(Vec::from_iter(state.images), [("known:1".to_owned(), 2.0)]);
}

#[test]
fn the_host_ports_of_a_large_pod_are_not_read_for_each_node() {
    let port = |host: i32, port: i32| HostPort {
        address: format!("10.0.{}.{}", host / 256, host % 256),
        protocol: "TCP".to_owned(),
        port,
    };
    // Many numbers on one address, and many addresses with one number.
    let ports: Vec<HostPort> = (1..20_000).flat_map(|number| [port(1, number), port(number, 80)]).collect();
    let large = HostPorts::of(&ports);
    for (taken, conflicts) in [(port(1, 81), true), (port(2, 80), true), (port(0, 80), false), (port(1, 20_000), false)]
    {
        let taken = HostPorts::of([&taken]);
        assert!((0..20_000).all(|_| taken.conflict(&large) == conflicts && large.conflict(&taken) == conflicts));
    }
}

#[test]
fn a_long_number_in_a_node_affinity_is_not_parsed_for_each_node() {
    for (zeros, matches) in [(63, true), (64, false)] {
        let term = json!({"matchExpressions": [{"key": "k", "operator": "Gt", "values": ["0".repeat(zeros)]}]});
        assert_eq!(matches_term(&object(term), &node("a label=k:1")), matches, "{zeros}");
    }
}

/// A filter that does not depend on pods, and counts its calls.
struct CountingFilter(AtomicUsize);

impl Plugin for CountingFilter {
    fn name(&self) -> &'static str {
        "CountingFilter"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn filter(&self, _: &CycleState, _: &PodInfo, _: &NodeView) -> Result<(), Rejection> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn filters_that_do_not_depend_on_pods_are_not_repeated_for_each_possible_victim() {
    let mut bench = Bench::new(&["a"], &["x cpu=4 node=a", "y node=a", "z node=a"]);
    let (default, counter) = (bench.profiles.remove(0), Arc::new(CountingFilter(AtomicUsize::new(0))));
    bench.profiles.push(Profile::new(DEFAULT_PROFILE, |point| {
        let mut plugins = default.weighted(point).to_vec();
        if point == ExtensionPoint::Filter {
            plugins.push(Weighted { plugin: counter.clone(), weight: 0 });
        }
        plugins
    }));
    assert_eq!(bench.schedule("p cpu=1 priority=5"), "preempt x on a");
    assert_eq!(counter.0.load(Ordering::Relaxed), 1);
    for name in ["NodeUnschedulable", "TaintToleration", "NodeAffinity", "VolumeBinding", "VolumeZone"] {
        assert!(!default.plugin(name).unwrap().depends_on_pods(), "{name}");
    }
}

#[test]
fn nominated_pods_count_but_are_not_added_for_each_possible_victim() {
    let mut bench = Bench::new(&["a pods=9000"], &["x port=80 node=a", "y cpu=2 node=a", "z cpu=1 priority=1 node=a"]);
    let mut large = PodInfo::clone(&pod("large cpu=2 priority=5"));
    large.host_ports = vec![HostPort { address: String::new(), protocol: "TCP".to_owned(), port: 81 }; 30_000];
    bench.cache.nominate(&Arc::new(large), Some("a"));
    for number in 0..2400 {
        bench.cache.confirm(&pod(&format!("m{number} node=a")));
    }
    assert_eq!(bench.schedule("p cpu=1 port=80 priority=5"), "preempt x y on a");
}
