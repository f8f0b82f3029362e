//! Tests of the allocation of devices.

use crate::framework::ClusterEvent;
use crate::queue::{Backoff, SchedulingQueue};
use crate::testing::{Bench, node, object, pod};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

const POD: &str = r#"p spec={"resourceClaims":[{"name":"x","resourceClaimName":"first"}]}"#;

/// The nodes a and b with their devices, and the equal claims `first` and `second`.
fn bench(devices: [Value; 2], claim: &Value) -> Bench {
    let bench = Bench::new(&["a", "b"], &["r cpu=1 node=b"]);
    bench.listers.device_classes.apply(object(json!({"metadata": {"name": "gpu"}})));
    for ((name, claim_name), devices) in [("a", "first"), ("b", "second")].into_iter().zip(devices) {
        bench.listers.nodes.apply(node(name).as_ref().clone());
        let spec = json!({"driver": "d.io", "nodeName": name, "pool": {"name": name, "resourceSliceCount": 1}, "devices": devices,
            "sharedCounters": [{"name": "card", "counters": {"cores": {"value": "2"}}}]});
        bench.listers.resource_slices.apply(object(json!({"metadata": {"name": name}, "spec": spec})));
        let claim = json!({"metadata": {"name": claim_name, "namespace": "a"}, "spec": {"devices": claim}});
        bench.listers.resource_claims.apply(object(claim));
    }
    bench
}

fn request(name: &str, mut fields: Value) -> Value {
    fields["deviceClassName"] = json!("gpu");
    json!({"name": name, "exactly": fields})
}

fn select(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

/// Devices with these values of the attribute `bus`, and as many GiB of memory.
fn devices(buses: &[i64]) -> Value {
    let device = |(name, bus): (usize, _)| json!({"name": name.to_string(), "attributes": {"bus": {"int": bus}}, "capacity": {"memory": {"value": format!("{bus}Gi")}}});
    buses.iter().enumerate().map(device).collect()
}

// proves: SC-13
#[test]
fn selectors_counts_and_constraints_select_nodes() {
    let one = |fields| json!({"requests": [request("r", fields)]});
    let pair = |kind: &str, name: &str| json!({"requests": [request("r", json!({"count": 2}))], "constraints": [{kind: name}]});
    for (claim, feasible) in [
        (one(json!({"count": 3})), "b"),
        (one(json!({"count": i64::MAX})), ""),
        (one(select("device.attributes['d.io'].bus == 2")), "a"),
        (one(select("device.capacity['d.io'].memory.compareTo(quantity('3G')) > 0")), "b"),
        (one(select("device.driver == 'd.io' && !has(device.attributes['other.io'].bus)")), "a b"),
        (pair("matchAttribute", "d.io/bus"), "b"),
        (pair("distinctAttribute", "d.io/bus"), "a b"),
        (pair("matchAttribute", "d.io/none"), ""),
        // The first request must leave the first device to the second one.
        (
            json!({"requests": [request("r", json!({})), request("s", select("device.attributes['d.io'].bus == 1"))]}),
            "a b",
        ),
    ] {
        assert_eq!(bench([devices(&[1, 2]), devices(&[1, 3, 3])], &claim).feasible(POD), feasible, "{claim}");
    }
    let alternatives = [2, 1].map(|count| json!({"name": count.to_string(), "deviceClassName": "gpu", "count": count}));
    let mut bench =
        bench([devices(&[1]), devices(&[1, 1])], &json!({"requests": [{"name": "r", "firstAvailable": alternatives}]}));
    assert_eq!([bench.feasible(POD), bench.schedule(POD)], ["a b", "b"]);
}

// proves: SC-13
#[test]
fn reserved_tainted_and_overlapping_devices_are_unavailable() {
    let part = |name, cores| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": {"cores": {"value": cores}}}]});
    let tainted = json!([{"name": "t", "taints": [{"key": "k", "effect": "NoSchedule"}]}]);
    for (on_a, fields, left) in [
        (devices(&[1]), json!({}), ""),
        (devices(&[1]), json!({"tolerations": [{"key": "k"}]}), "b"),
        (devices(&[1]), json!({"adminAccess": true}), "a"),
        (devices(&[1, 1]), json!({"allocationMode": "All"}), ""),
        (json!([part("half", "1"), part("whole", "2")]), json!({}), ""),
        (json!([part("half", "1"), part("other", "1")]), json!({}), "a"),
    ] {
        let mut bench = bench([on_a.clone(), tainted.clone()], &json!({"requests": [request("r", fields.clone())]}));
        bench.profiles[0].reserve(&pod(POD), "a").unwrap();
        let second = POD.replace("first", "second");
        assert_eq!(bench.feasible(&second), left, "{on_a} {fields}");
        bench.profiles[0].unreserve(&pod(POD), "a");
        assert!(bench.feasible(&second).starts_with('a'));
    }
}

#[test]
fn members_of_a_gang_share_a_claim_before_its_allocation_is_written() {
    let mut bench = bench([devices(&[1]), devices(&[1])], &json!({"requests": [request("r", json!({}))]}));
    let [first, second] =
        ["p", "q"].map(|name| format!(r#"{name}{} spec={{"schedulingGroup":{{"podGroupName":"g"}}}}"#, &POD[1..]));
    bench.profiles[0].reserve(&pod(&first), "a").unwrap();
    assert_eq!(bench.feasible(&second), "a");
    let message = bench.schedule(&format!("alone{}", &POD[1..]));
    assert!(message.contains("is in the process of being allocated"), "{message}");
    // The device stays reserved as long as one of the members needs it.
    bench.profiles[0].reserve(&pod(&second), "a").unwrap();
    bench.profiles[0].unreserve(&pod(&first), "a");
    assert_eq!(bench.feasible(&POD.replace("first", "second")), "b");
}

#[test]
fn a_search_with_too_many_combinations_ends() {
    let claim = json!({"requests": [request("r", json!({"count": 16})), request("s", json!({"count": 16}))]});
    let message = bench([devices(&[1; 31]), devices(&[])], &claim).schedule(POD);
    assert!(message.contains("1 cannot allocate all claims, 1 timed out trying to allocate devices"), "{message}");
}

/// Otherwise ten such nodes use up the budget of the cycle, and hide the nodes after them.
#[test]
fn a_request_without_candidates_ends_the_search_at_once() {
    let absent = request("s", select("device.attributes['d.io'].bus == 2"));
    let claim = json!({"requests": [request("r", json!({"count": 4})), absent]});
    let message = bench([devices(&[1; 64]), devices(&[])], &claim).schedule(POD);
    assert!(message.contains("2 cannot allocate all claims"), "{message}");
}

/// The result for a pod with one request that has these selectors.
fn schedule_with(expressions: &[String]) -> String {
    let selectors: Vec<Value> = expressions.iter().map(|one| json!({"cel": {"expression": one}})).collect();
    let claim = json!({"requests": [request("r", json!({"selectors": selectors}))]});
    bench([devices(&[1]), devices(&[])], &claim).schedule(POD)
}

#[test]
fn the_selectors_of_one_request_are_limited() {
    let message = schedule_with(&vec![format!("{:10000}", true); 27]);
    assert!(message.contains("have more than 262144 bytes"), "{message}");
}

#[test]
fn the_selectors_of_a_pod_keep_a_limited_number_of_patterns() {
    // Only a pattern that is compiled in advance can be rejected although it is never evaluated.
    let mut expressions = vec!["device.driver.matches('^d')".to_owned(); 40];
    expressions.push("true || ''.matches('[b-a]')".to_owned());
    assert_eq!(schedule_with(&expressions), "a");
    expressions.reverse();
    assert!(schedule_with(&expressions).contains("invalid matches argument"));
}

#[test]
fn a_selector_pays_for_the_worst_case_of_its_search() {
    let message = schedule_with(&[format!("'{0}'.replace('a', '{0}').matches('b{{1000}}')", "a".repeat(200))]);
    assert!(message.contains("cost limit exceeded"), "{message}");
}

#[test]
fn the_tolerations_of_a_request_are_limited() {
    let schedule = |count: usize| {
        let tolerations = vec![json!({"operator": "Exists"}); count];
        let claim = json!({"requests": [request("r", json!({"tolerations": tolerations}))]});
        bench([devices(&[1]), devices(&[])], &claim).schedule(POD)
    };
    assert_eq!(schedule(16), "a");
    let message = schedule(17);
    assert!(message.contains("request r: has more than 16 tolerations"), "{message}");
}

#[test]
fn the_number_of_claims_of_a_pod_is_limited() {
    let mut bench = bench([devices(&[]), devices(&[])], &json!({}));
    let mut entries = Vec::new();
    for name in (0..257).map(|number| format!("c{number}")) {
        bench.listers.resource_claims.apply(object(json!({"metadata": {"name": name, "namespace": "a"}, "spec": {}})));
        entries.push(json!({"name": name, "resourceClaimName": name}));
    }
    let with = |entries: &[Value]| format!("p spec={}", json!({"resourceClaims": entries}));
    assert_eq!(bench.feasible(&with(&entries[1..])), "a b");
    let message = bench.schedule(&with(&entries));
    assert!(message.contains("the pod has more than 256 ResourceClaims"), "{message}");
}

#[test]
fn a_stream_of_events_does_not_repeat_the_slow_check_of_a_waiting_pod() {
    let bench = Bench::new(&[], &[]);
    bench.listers.resource_claims.apply(object(json!({"metadata": {"name": "first", "namespace": "a"}, "spec": {}})));
    let claims = std::iter::repeat_n("first", 20_000).chain(["missing"]).enumerate();
    let entries: Vec<Value> =
        claims.map(|(number, claim)| json!({"name": format!("e{number}"), "resourceClaimName": claim})).collect();
    let spec = json!({ "resourceClaims": entries });
    let mut queue = SchedulingQueue::new(bench.profiles, Backoff::default());
    assert!(queue.put(pod(&format!("p spec={spec}")), Instant::now()).is_some());
    for _ in 0..20_000 {
        queue.handle_event(&ClusterEvent::Devices, Instant::now());
    }
    assert_eq!(queue.lengths(), (1, 0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn changes_of_claims_do_not_retry_a_pod_before_its_status_names_its_claim() {
    let waiting = r#"p spec={"resourceClaims":[{"name":"x","resourceClaimTemplateName":"t"}]}"#;
    let status = r#"status={"resourceClaimStatuses":[{"name":"x","resourceClaimName":"first"}]}"#;
    for (text, lengths) in [(waiting.to_owned(), (0, 0, 0, 1)), (format!("{waiting} {status}"), (1, 0, 0, 0))] {
        let (mut queue, start) = (crate::testing::queue(), Instant::now());
        assert!(queue.put(pod(&text), start).is_some());
        // As if the hints for other pods had used up the time.
        tokio::time::advance(Duration::from_secs(1)).await;
        queue.handle_event(&ClusterEvent::Devices, start);
        assert_eq!(queue.lengths(), lengths, "{text}");
    }
}

#[test]
fn an_error_of_a_selector_ends_the_attempt_if_the_search_reaches_the_device() {
    let (good, bad) = (&devices(&[1])[0], &json!({"name": "bare"}));
    let error = r#"running "DynamicResources" filter plugin: claim a/first: selector #0: CEL runtime error: no such key: bus (device d.io/a/bare)"#;
    let selecting = |mut fields: Value| {
        fields["selectors"] = select("device.attributes['d.io'].bus == 1")["selectors"].take();
        request("r", fields)
    };
    for (on_a, requests, expected) in [
        (json!([bad, good]), json!([selecting(json!({}))]), error),
        (json!([good, bad]), json!([selecting(json!({}))]), "a"),
        (json!([bad, good]), json!([request("any", json!({})), selecting(json!({}))]), "a"),
        (json!([good, bad]), json!([selecting(json!({"allocationMode": "All"}))]), error),
        (json!([bad]), json!([selecting(json!({"count": 2}))]), error),
    ] {
        let mut bench = bench([on_a.clone(), devices(&[1, 1])], &json!({"requests": requests}));
        assert_eq!(bench.schedule(POD), expected, "{on_a} {requests}");
    }
}

/// Replaces the slice of a node.
fn publish(bench: &Bench, node: &str, pool: &Value, devices: &Value) {
    let spec = json!({"driver": "d.io", "nodeName": node, "pool": pool, "devices": devices});
    let metadata = json!({"name": node, "resourceVersion": pool["generation"].to_string()});
    bench.listers.resource_slices.apply(object(json!({"metadata": metadata, "spec": spec})));
}

#[test]
fn a_pool_can_have_slices_on_several_nodes() {
    let mut bench = bench([devices(&[]), devices(&[])], &json!({"requests": [request("r", json!({}))]}));
    for (node, generation, feasible) in [("a", 1, ""), ("b", 1, "a b"), ("b", 2, ""), ("a", 2, "a b")] {
        let pool = json!({"name": "rack", "generation": generation, "resourceSliceCount": 2});
        publish(&bench, node, &pool, &json!([{"name": node}]));
        assert_eq!(bench.feasible(POD), feasible, "{node} {generation}");
    }
}

#[test]
fn an_invalid_pool_is_reported_and_not_used() {
    let part = |set: &str, counter: &str| json!({"name": "part", "consumesCounters": [{"counterSet": set, "counters": {counter: {"value": "1"}}}]});
    for second in [json!({"name": "first"}), part("unknown", "cores"), part("card", "unknown")] {
        let on_a = json!([{"name": "first"}, second]);
        let message = bench([on_a, devices(&[])], &json!({"requests": [request("r", json!({}))]})).schedule(POD);
        assert!(
            message.contains("1 cannot allocate all claims, 1 invalid resource pools were encountered"),
            "{message}"
        );
    }
}

#[test]
fn an_alternative_is_skipped_if_later_requests_would_exceed_the_limit_of_the_claim() {
    let alternatives =
        [31, 8].map(|count| json!({"name": count.to_string(), "deviceClassName": "gpu", "count": count}));
    let claim = json!({"requests": [{"name": "r", "firstAvailable": alternatives}, request("s", json!({"count": 2}))]});
    assert_eq!(bench([devices(&[1; 64]), devices(&[])], &claim).schedule(POD), "a");
}

#[test]
fn a_missing_domain_is_an_empty_map_but_no_key_of_the_device() {
    let other = json!([{"name": "0", "attributes": {"other.io/bus": {"int": 1}}}]);
    for (expression, feasible) in [
        ("'d.io' in device.attributes && device.attributes['d.io'].bus == 1", "a"),
        ("['d.io'].exists(domain, domain in device.attributes)", "a"),
        ("device.attributes.exists(domain, domain in ['other.io'])", "b"),
        ("has(device.capacity[device.driver].memory)", "a"),
        ("device.attributes['x.io'] == {} && device.attributes.size() == 1", "a b"),
    ] {
        let claim = json!({"requests": [request("r", select(expression))]});
        assert_eq!(bench([devices(&[1]), other.clone()], &claim).feasible(POD), feasible, "{expression}");
    }
}

#[test]
fn an_attribute_with_its_domain_overrides_the_same_name_without_one() {
    let attributes = json!({"a": {"int": 1}, "d.io/a": {"int": 2}, "d.io/z": {"int": 2}, "z": {"int": 1}});
    let claim = json!({"requests": [request("r", select("device.attributes['d.io'] == {'a': 2, 'z': 2}"))]});
    assert_eq!(bench([json!([{"name": "0", "attributes": attributes}]), devices(&[1])], &claim).feasible(POD), "a");
}

#[test]
fn the_attributes_of_devices_count_for_the_limit_of_a_search() {
    let mut alternative = select("false");
    alternative["deviceClassName"] = request("r", json!({}))["exactly"]["deviceClassName"].clone();
    let alternatives = (0..8).map(|name| {
        alternative["name"] = format!("a{name}").into();
        alternative.clone()
    });
    let claim = json!({"requests": [{"name": "r", "firstAvailable": alternatives.collect::<Value>()}]});
    for (count, is_timed_out) in [(0, false), (32, true)] {
        let attributes: serde_json::Map<_, _> =
            (0..count).map(|name| (format!("a{name}"), json!({"int": 1}))).collect();
        let many = (0..2500).map(|name| json!({"name": name.to_string(), "attributes": attributes})).collect();
        let message = bench([many, devices(&[])], &claim).schedule(POD);
        assert_eq!(message.contains("timed out"), is_timed_out, "{message}");
    }
}

#[test]
fn the_counters_of_devices_count_for_the_limit_of_a_search() {
    let counters: serde_json::Map<_, _> = (0..32).map(|name| (name.to_string(), json!({"value": "1"}))).collect();
    let device = |name: usize| json!({"name": name.to_string(), "consumesCounters": [{"counterSet": "many", "counters": counters}]});
    let mut bench = bench([devices(&[]), devices(&[])], &json!({"requests": [request("r", json!({"count": 2}))]}));
    let spec = json!({"driver": "d.io", "nodeName": "a", "pool": {"name": "a", "resourceSliceCount": 1},
        "devices": (0..200).map(device).collect::<Value>(), "sharedCounters": [{"name": "many", "counters": counters}]});
    bench.listers.resource_slices.apply(object(json!({"metadata": {"name": "a"}, "spec": spec})));
    let message = bench.schedule(POD);
    assert!(message.contains("1 timed out trying to allocate devices"), "{message}");
}

#[test]
fn a_new_claim_does_not_get_the_planned_allocation_of_a_deleted_one_with_its_name() {
    let mut bench = bench([devices(&[1]), devices(&[2])], &json!({"requests": [request("r", json!({}))]}));
    bench.profiles[0].reserve(&pod(POD), "a").unwrap();
    let spec = json!({"devices": {"requests": [request("r", select("device.attributes['d.io'].bus == 2"))]}});
    let metadata = json!({"name": "first", "namespace": "a", "uid": "new"});
    bench.listers.resource_claims.apply(object(json!({"metadata": metadata, "spec": spec})));
    // A second pod with the same claim. Only members of a gang use a planned allocation.
    assert_eq!(bench.feasible(&format!(r#"q{} spec={{"schedulingGroup":{{"podGroupName":"g"}}}}"#, &POD[1..])), "b");
}
