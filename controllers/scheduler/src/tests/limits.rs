//! Tests of the work that one large pod can cause for each node.

use crate::framework::{CycleState, Plugin};
use crate::host_ports::HostPorts;
use crate::plugins::image_locality::ImageLocality;
use crate::testing::{Bench, pod};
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
fn an_image_that_no_node_has_is_not_looked_up_for_each_node() {
    let mut bench = Bench::new(&["a image=known:1"], &[]);
    bench.cache.refresh(&mut bench.snapshot);
    let spec = json!({"initContainers": [{"name": "i", "image": "unknown"}]});
    let mut state = CycleState::default();
    assert!(ImageLocality.pre_score(&mut state, &pod(&format!("p image=known:1 spec={spec}")), &bench.snapshot, &[0]));
    assert_eq!(state.images, [("known:1".to_owned(), 1.0)]);
}

#[test]
fn the_host_ports_of_a_large_pod_are_not_read_for_each_node() {
    let ports: Vec<String> = (2..20_000).rev().map(|number| format!("port={number}")).collect();
    let large = pod(&format!("p {}", ports.join(" ")));
    let taken = |number: i32| HostPorts::of(&pod(&format!("r port={number}")).host_ports);
    let conflicts = [1, 2, 80, 19_999, 20_000].map(|number| taken(number).conflict_with_any(&large.host_ports));
    assert_eq!(conflicts, [false, true, true, true, false]);
    let other = taken(1);
    assert!((0..100_000).all(|_| !other.conflict_with_any(&large.host_ports)));
}
