//! Tests of inter-pod affinity and spreading, and of the results that outlive a cycle.

use crate::algorithm::Algorithm;
use crate::framework::{ClusterEvent, Cycle};
use crate::snapshot::Snapshot;
use crate::testing::{Bench, node, object, pod, queue};
use crate::topology::{Nodes, Pods, Query, with_label_keys};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::time::Instant;

const NODES: &[&str] =
    &["a label=zone:1 label=host:a", "b label=zone:1 label=host:b", "c label=zone:2 label=host:c", "d label=host:d"];
const NEAR: &str = "podAffinity";
const APART: &str = "podAntiAffinity";

/// A term or constraint for the pods with the label `app: web`, with further fields.
fn term(key: &str, mut fields: Value) -> Value {
    fields["topologyKey"] = json!(key);
    fields["labelSelector"] = json!({"matchLabels": {"app": "web"}});
    fields
}

pub(super) fn required(kind: &str, key: &str, fields: Value) -> String {
    format!(
        "spec={}",
        json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term(key, fields)]}}})
    )
}

fn preferred(kind: &str, key: &str) -> String {
    let terms = json!([{"weight": 5, "podAffinityTerm": term(key, json!({}))}]);
    format!("spec={}", json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": terms}}}))
}

pub(super) fn spread(action: &str, mut fields: Value) -> String {
    (fields["maxSkew"], fields["whenUnsatisfiable"]) = (json!(1), json!(action));
    format!("spec={}", json!({"topologySpreadConstraints": [term("zone", fields)]}))
}

#[track_caller]
fn check(running: &[&str], wanted: &str, feasible: &str) {
    let mut bench = Bench::new(NODES, running);
    bench.listers.namespaces.apply(object(json!({"metadata": {"name": "x", "labels": {"team": "x"}}})));
    assert_eq!(bench.feasible(wanted), feasible);
}

// proves: SC-07
#[test]
fn required_terms_of_new_and_existing_pods_select_domains() {
    let web = "w label=app:web label=v:1 node=a";
    let (near, apart) = (required(NEAR, "zone", json!({})), required(APART, "zone", json!({})));
    check(&[web], &format!("p {near}"), "a b");
    check(&[web], &format!("p {apart}"), "c d");
    check(&[], &format!("p {near}"), "");
    check(&[], &format!("p label=app:web {near}"), "a b c");
    check(&[web], &format!("p label=app:web {near}"), "a b");
    check(&[&format!("r node=c {apart}")], "p label=app:web", "a b d");
    check(&[&format!("r node=c {apart}")], "p label=app:web namespace=x", "a b c d");
    let team = |name: &str| json!({"namespaceSelector": {"matchLabels": {"team": name}}});
    check(&[&format!("r node=c {}", required(APART, "zone", team("x")))], "p label=app:web namespace=x", "a b d");
    for (fields, feasible) in [
        (json!({}), "a b"),
        (json!({"namespaces": ["x"]}), "c"),
        (json!({"namespaceSelector": {}}), "a b c"),
        (team("x"), "c"),
        (team("y"), ""),
        (json!({"matchLabelKeys": ["v"]}), "b"),
        (json!({"mismatchLabelKeys": ["v"]}), "a"),
    ] {
        let running = [web, "v label=app:web label=v:2 node=b", "x label=app:web namespace=x node=c"];
        check(&running, &format!("p label=v:2 {}", required(NEAR, "host", fields)), feasible);
    }
}

// proves: SC-07
#[test]
fn preferred_terms_of_new_and_existing_pods_outweigh_free_resources() {
    let place = |running: &[&str], wanted: &str| Bench::new(&NODES[..3], running).schedule(wanted);
    assert_eq!(place(&["w label=app:web cpu=2 node=b"], &format!("p {}", preferred(NEAR, "host"))), "b");
    assert_eq!(place(&["w label=app:web node=a", "r cpu=2 node=c"], &format!("p {}", preferred(APART, "zone"))), "c");
    for rule in [preferred(NEAR, "host"), required(NEAR, "host", json!({}))] {
        assert_eq!(place(&[&format!("r cpu=2 node=b {rule}")], "p label=app:web"), "b");
    }
}

// proves: SC-08
#[test]
fn hard_constraints_limit_the_skew_between_counted_domains() {
    let (in_1, in_2) = ("w label=app:web node=a", "v label=app:web node=c");
    let wanted = |words: &str, fields| format!("p label=app:web {words} {}", spread("DoNotSchedule", fields));
    check(&[in_1], &wanted("", json!({})), "c");
    check(&[in_1, in_2], &wanted("", json!({})), "a b c");
    check(&[in_1, in_2], &wanted("", json!({"minDomains": 3})), "");
    check(&[in_1], &wanted("label=app:other", json!({})), "a b c");
    check(&[in_1], &wanted("namespace=x", json!({})), "a b c");
    check(&[in_1], &wanted("label=v:2", json!({"matchLabelKeys": ["v"]})), "a b c");
    check(&[&format!("{in_1} deleted=EvictionByEvictionAPI")], &wanted("", json!({})), "a b c");
    check(&[in_1], &wanted("select=zone:1", json!({})), "a b");
    check(&[in_1], &wanted("select=zone:1", json!({"nodeAffinityPolicy": "Ignore"})), "");
    let mut bench = Bench::new(&[NODES[0], "c label=zone:2 taint=k:v:NoSchedule"], &[in_1]);
    assert_eq!(bench.feasible(&wanted("", json!({}))), "");
    assert_eq!(bench.feasible(&wanted("", json!({"nodeTaintsPolicy": "Honor"}))), "a");
}

// proves: SC-08
#[test]
fn soft_and_default_constraints_prefer_domains_with_few_pods() {
    let running = ["w label=app:web node=a", "r cpu=1 node=c"];
    let wanted = format!("p label=app:web {}", spread("ScheduleAnyway", json!({})));
    assert_eq!(Bench::new(NODES, &running).schedule(&wanted), "c");
    let mut bench = Bench::new(&["a label=kubernetes.io/hostname:a", "c label=kubernetes.io/hostname:c"], &running);
    assert_eq!(bench.schedule("p label=app:web"), "a");
    let service = json!({"metadata": {"name": "s", "namespace": "a"}, "spec": {"selector": {"app": "web"}}});
    bench.listers.services.apply(object(service));
    assert_eq!(bench.schedule("p label=app:web"), "c");
}

#[test]
fn default_constraints_are_ignored_in_a_namespace_with_too_many_selectors() {
    let nodes = ["a label=kubernetes.io/hostname:a", "c label=kubernetes.io/hostname:c"];
    let mut bench = Bench::new(&nodes, &["w label=app:web node=a", "r cpu=1 node=c"]);
    let service = |name: &str, selector: Value| {
        object(json!({"metadata": {"name": name, "namespace": "a"}, "spec": {"selector": selector}}))
    };
    let large = |count: usize| Value::from_iter((0..count).map(|number| (format!("k{number}"), "")));
    bench.listers.services.apply(service("web", json!({"app": "web"})));
    bench.listers.services.apply(service("large", large(99_000)));
    assert_eq!(bench.schedule("p label=app:web"), "c");
    bench.listers.services.apply(service("further", large(1000)));
    assert_eq!(bench.schedule("p label=app:web"), "a");
}

#[tokio::test(start_paused = true)]
async fn only_a_matching_pod_retries_a_pod_that_waits_for_affinity() {
    let (mut queue, now) = (queue(), Instant::now());
    queue.put(pod(&format!("p {}", required(NEAR, "zone", json!({})))), now);
    queue.pop(now).unwrap();
    queue.reject("p", ["InterPodAffinity"].into(), now);
    queue.handle_event(&ClusterEvent::PodAdded(pod("r node=a")), now);
    assert_eq!(queue.lengths(), (0, 0, 1, 0));
    queue.handle_event(&ClusterEvent::PodAdded(pod("w label=app:web node=a")), now);
    assert_eq!(queue.lengths(), (0, 1, 0, 0));
}

#[test]
fn kept_results_equal_those_computed_from_scratch_after_random_changes() {
    let mut seed = 1u64;
    let mut below = |limit: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % limit
    };
    let rules = [
        String::new(),
        required(APART, "host", json!({})),
        required(NEAR, "zone", json!({})),
        preferred(APART, "zone"),
        spread("DoNotSchedule", json!({"nodeTaintsPolicy": "Honor"})),
        spread("ScheduleAnyway", json!({})),
    ];
    let traits = ["", "cpu=2", "port=80", "select=zone:1", "prefer=zone:2", "tolerate=k:NoSchedule", "image=big"];
    let (mut bench, mut placed) = (Bench::new(&[], &[]), std::collections::BTreeMap::new());
    for step in 0..4000 {
        let (host, uid) = (format!("n{}", below(8)), format!("p{}", below(20)));
        let words = format!("{} {} label=app:{}", rules[below(6)], traits[below(7)], ["web", "db"][below(2)]);
        match below(30) {
            0 => bench.cache.remove_node(&host),
            1..4 => {
                let extra = ["", "cpu=2", "taint=k:v:NoSchedule", "image=big:latest"][below(4)];
                bench.cache.set_node(node(&format!("{host} label=host:{host} label=zone:{} {extra}", below(3))));
            }
            4..12 => drop((bench.cache.remove_pod(&uid), placed.remove(&uid))),
            _ => {
                let new = pod(&format!("{uid} node={host} {words}"));
                bench.cache.confirm(&new);
                placed.insert(uid, new);
            }
        }
        // Several changes of a pod between two cycles are combined.
        if below(2) == 0 {
            continue;
        }
        bench.cache.refresh(&mut bench.snapshot);
        let (mut fresh, wanted) = (Snapshot::default(), pod(&format!("new {words}")));
        for info in bench.snapshot.nodes() {
            fresh.set_node(info.name(), info.node.clone().unwrap());
            placed
                .values()
                .filter(|pod| pod.node_name() == info.name())
                .for_each(|pod| fresh.put_pod(info.name(), pod));
        }
        let results = |algorithm: &mut Algorithm, snapshot| {
            let mut cycle = Cycle::new(&bench.profiles[0], snapshot, &wanted, None);
            let mut found = algorithm.filter(&mut cycle, None);
            found.feasible.sort_unstable();
            (algorithm.score(&mut cycle, &found.feasible), found.feasible, found.rejected.reasons)
        };
        assert_eq!(
            results(&mut bench.algorithm, &bench.snapshot),
            results(&mut Algorithm::default(), &fresh),
            "{step}"
        );
    }
}

#[test]
fn terms_with_a_key_that_their_node_lacks_cause_no_queries() {
    let [known, unknown] = ["zone", "rack"].map(|key| format!("{key} node=c {}", required(APART, key, json!({}))));
    let mut bench = Bench::new(NODES, &[&known, &unknown]);
    assert_eq!(bench.feasible("p label=app:web"), "a b d");
    assert_eq!(bench.snapshot.term_keys().collect::<Vec<_>>(), ["zone"]);
}

#[test]
fn a_node_with_many_labels_causes_a_limited_number_of_queries() {
    let labels: Vec<String> = (0..600).map(|key| format!("label=k{key}:v")).collect();
    let terms: Vec<Value> = (0..600).map(|key| json!({"topologyKey": format!("k{key}")})).collect();
    let spec = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}});
    let mut bench = Bench::new(&[&format!("a {}", labels.join(" "))], &[&format!("p node=a spec={spec}")]);
    bench.cache.refresh(&mut bench.snapshot);
    assert_eq!(bench.snapshot.term_keys().count(), 500);
    bench.cache.remove_pod("p");
    bench.cache.refresh(&mut bench.snapshot);
    assert_eq!(bench.snapshot.term_keys().count(), 0);
}

#[test]
fn large_queries_are_not_kept() {
    let mut bench = Bench::new(NODES, &[]);
    bench.cache.refresh(&mut bench.snapshot);
    let counts = |size: usize| {
        let labels = Some((0..size).map(|number| (format!("wanted-{number}"), String::new())).collect());
        let pods = Pods::Spread { namespace: "a".to_owned(), selector: None };
        bench
            .snapshot
            .counts(Query { nodes: Arc::new(Nodes { labels, ..Nodes::default() }), ..Query::new("zone", pods) })
    };
    let (small, large) = (counts(10), counts(20_000));
    assert_eq!((Arc::strong_count(&small), Arc::strong_count(&large)), (2, 1));
    assert_eq!((counts(0).by_domain().count(), large.by_domain().count()), (2, 0));
}

#[test]
fn queries_with_long_texts_are_not_kept() {
    let snapshot = Snapshot::default();
    let query = |key: &str| Query::new(key, Pods::Spread { namespace: "a".to_owned(), selector: None });
    let with_nodes = |nodes: Nodes| Query { nodes: Arc::new(nodes), ..query("zone") };
    let long = "k".repeat(1 << 20);
    let labels = Some((0..4000).map(|number| (format!("{number:0250}/k"), String::new())).collect());
    let queries = [
        query(&long),
        with_nodes(Nodes { keys: vec![long], ..Nodes::default() }),
        with_nodes(Nodes { labels, ..Nodes::default() }),
    ];
    assert_eq!(queries.map(|query| Arc::strong_count(&snapshot.counts(query))), [1; 3]);
}

#[test]
fn other_labels_and_taints_of_a_node_discard_only_the_counts_of_topologies_in_which_it_moves() {
    let mut bench = Bench::new(NODES, &["w label=app:web node=a", "v label=app:web node=c"]);
    let selector = Some(object(json!({"matchLabels": {"app": "web"}})));
    let untainted = Arc::new(Nodes { tolerations: Some(Vec::new()), ..Nodes::default() });
    let query = Query { nodes: untainted, ..Query::new("zone", Pods::Spread { namespace: "a".to_owned(), selector }) };
    bench.cache.refresh(&mut bench.snapshot);
    let epoch = bench.snapshot.epoch();
    for (changed, is_kept, expected) in [
        ("c label=zone:2 label=other:1", true, vec![1, 1]),
        ("c label=zone:2 taint=k:v:NoSchedule", true, vec![1]),
        ("c label=zone:2", true, vec![1, 1]),
        ("c label=zone:1", false, vec![2]),
    ] {
        let before = Arc::downgrade(&bench.snapshot.counts(query.clone()));
        bench.cache.set_node(node(changed));
        bench.cache.refresh(&mut bench.snapshot);
        assert_eq!((before.strong_count() > 0, bench.snapshot.epoch()), (is_kept, epoch), "{changed}");
        let counts: Vec<i64> = bench.snapshot.counts(query.clone()).by_domain().map(|(_, count)| count).collect();
        assert_eq!(counts, expected, "{changed}");
    }
}

#[test]
fn a_merged_label_key_keeps_the_value_that_the_pod_had_at_its_creation() {
    let relabelled = serde_json::from_value(json!({"metadata": {"labels": {"merged": "new", "other": "x"}}})).unwrap();
    let keys = ["merged".to_owned(), "other".to_owned()];
    for operator in ["In", "NotIn"] {
        let requirement = |key: &str, value: &str| json!({"key": key, "operator": operator, "values": [value]});
        let selector = serde_json::from_value(json!({"matchExpressions": [requirement("merged", "old")]})).unwrap();
        assert_eq!(
            json!(with_label_keys(selector, &relabelled, Some(keys.as_slice()), operator)),
            json!({"matchExpressions": [requirement("merged", "old"), requirement("other", "x")]})
        );
    }
}

#[test]
fn large_selectors_are_not_matched_against_all_pods() {
    let selector = json!({"matchExpressions": vec![json!({"key": "a", "operator": "DoesNotExist"}); 1001]});
    let wanted = format!("p {}", required(APART, "zone", json!({"namespaceSelector": selector})));
    let found = Bench::new(NODES, &[]).schedule(&wanted);
    assert!(found.contains("more than 1000 requirements and values"), "{found}");
    assert!(pod(&format!("{wanted} node=a")).terms.is_empty());
}

#[test]
fn a_running_pod_with_too_many_empty_terms_does_not_affect_new_pods() {
    let running = |count: usize| {
        let terms = vec![json!({"topologyKey": "zone", "labelSelector": {}}); count];
        let spec = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}});
        format!("r node=c spec={spec}")
    };
    check(&[&running(1000)], "p", "a b d");
    check(&[&running(1001)], "p", "a b c d");
}

#[test]
fn required_affinity_terms_count_once_for_each_topology_key() {
    let selector = json!({"matchExpressions": vec![json!({"key": "a", "operator": "DoesNotExist"}); 300]});
    for (keys, is_rejected) in [(["zone", "zone"], false), (["zone", "host"], true)] {
        let terms = keys.map(|key| json!({"topologyKey": key, "labelSelector": selector}));
        let spec = json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}});
        let found = Bench::new(NODES, &[]).schedule(&format!("p spec={spec}"));
        assert_eq!(found.contains("more than 1000 requirements and values"), is_rejected, "{found}");
    }
}
