//! Tests of the work that one large pod can cause for each node.

use crate::framework::{CycleState, Plugin};
use crate::host_ports::HostPorts;
use crate::plugins::image_locality::ImageLocality;
use crate::pod_info::HostPort;
use crate::testing::{Bench, node, object, pod};
use api_client::selector::matches_term;
use serde_json::{Value, json};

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
