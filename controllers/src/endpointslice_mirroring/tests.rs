//! Tests of the mirroring plan.

use super::plan::{self, ADDRESSES_MAX, Mirror, SLICES_BYTES_MAX};
use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use std::sync::Arc;

fn endpoints(subsets: Value) -> Endpoints {
    let annotations = json!({"kept": "yes", "kubectl.kubernetes.io/last-applied-configuration": "{}"});
    let meta = json!({"name": "db", "namespace": "a", "uid": "e", "labels": {"x": "y"}, "annotations": annotations});
    serde_json::from_value(json!({"metadata": meta, "subsets": subsets})).unwrap()
}

fn named(mirror: Mirror) -> Vec<Arc<EndpointSlice>> {
    let created = mirror.plan.create.into_iter().enumerate();
    let named = created.map(|(index, mut slice)| {
        slice.metadata.name = Some(format!("db-{index}"));
        Arc::new(slice)
    });
    named.collect()
}

// proves: CT-14
#[test]
fn addresses_are_mirrored_by_family_and_ports() {
    let ports = json!([{"name": "sql", "port": 5432, "protocol": "TCP"}]);
    let subset = json!({"addresses": [{"ip": "192.0.2.1", "nodeName": "n"}, {"ip": "2001:db8::1"}],
                        "notReadyAddresses": [{"ip": "192.0.2.2"}], "ports": ports});
    let endpoints = endpoints(json!([subset]));
    let mirror = plan::mirror(&endpoints, &[]);
    assert_eq!(mirror.plan.create.len(), 2);
    let slice = serde_json::to_value(&mirror.plan.create[0]).unwrap();
    assert_eq!(slice["addressType"], "IPv4");
    assert_eq!(slice["metadata"]["annotations"], json!({"kept": "yes"}));
    let labels = json!({"x": "y", "kubernetes.io/service-name": "db",
                        "endpointslice.kubernetes.io/managed-by": "endpointslicemirroring-controller.k8s.io"});
    assert_eq!(slice["metadata"]["labels"], labels);
    assert_eq!(slice["metadata"]["ownerReferences"][0]["kind"], "Endpoints");
    let wanted = json!([{"addresses": ["192.0.2.1"], "conditions": {"ready": true}, "nodeName": "n"},
                        {"addresses": ["192.0.2.2"], "conditions": {"ready": false}}]);
    assert_eq!((&slice["endpoints"], &slice["ports"]), (&wanted, &ports));
    assert_eq!(mirror.plan.create[1].endpoints.as_ref().unwrap()[0].addresses, ["2001:db8::1"]);
    assert_eq!(plan::mirror(&endpoints, &named(mirror)), Mirror::default());
}

#[test]
fn a_slice_whose_ports_are_gone_is_reused() {
    let with = |port: i32| endpoints(json!([{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": port}]}]));
    let slices = named(plan::mirror(&with(80), &[]));
    let mirror = plan::mirror(&with(81), &slices);
    assert_eq!((mirror.plan.create.len(), mirror.plan.update.len(), mirror.plan.delete.len()), (0, 1, 0));
    let update = &mirror.plan.update[0];
    assert_eq!((update.metadata.name.as_deref(), update.ports.as_ref().unwrap()[0].port), (Some("db-0"), Some(81)));
    assert_eq!(plan::mirror(&endpoints(json!([])), &slices).plan.delete, ["db-0"]);
}

#[test]
fn addresses_that_cannot_be_mirrored_are_counted() {
    let mut addresses: Vec<Value> =
        (0..=ADDRESSES_MAX).map(|n| json!({"ip": format!("10.0.{}.{}", n / 250, n % 250)})).collect();
    addresses.push(json!({"ip": "!"}));
    let mirror = plan::mirror(&endpoints(json!([{"addresses": addresses}])), &[]);
    assert_eq!((mirror.invalid, mirror.too_many), (1, 1));
    assert_eq!(mirror.plan.create[0].endpoints.as_ref().unwrap().len(), ADDRESSES_MAX);
}

#[test]
fn only_endpoints_of_services_without_a_selector_are_mirrored() {
    let service = |spec| serde_json::from_value::<Service>(json!({"metadata": {}, "spec": spec})).unwrap();
    let (without, with) = (service(json!({})), service(json!({"selector": {"a": "b"}})));
    let mut endpoints = endpoints(json!([]));
    assert!(plan::is_mirrored(&without, &endpoints) && !plan::is_mirrored(&with, &endpoints));
    let labels = endpoints.metadata.labels.get_or_insert_default();
    labels.insert("endpointslice.kubernetes.io/skip-mirror".to_owned(), "true".to_owned());
    assert!(!plan::is_mirrored(&without, &endpoints));
}

#[test]
fn ports_times_addresses_are_bounded() {
    let addresses: Vec<Value> = (0..5000).map(|n| json!({"ip": format!("10.0.{}.{}", n / 250, n % 250)})).collect();
    let ports: Vec<Value> = (1..5000).map(|port| json!({ "port": port })).collect();
    let mirror = plan::mirror(&endpoints(json!([{"addresses": addresses, "ports": ports}])), &[]);
    assert!(mirror.too_many >= 5000 && !mirror.plan.create.is_empty(), "{}", mirror.too_many);
}

/// This many subsets, each with one port and one address of its own.
fn small_subsets(count: usize) -> Vec<Value> {
    let subset =
        |n| json!({"addresses": [{"ip": format!("10.0.{}.{}", n / 250, n % 250)}], "ports": [{"port": n + 1}]});
    (0..count).map(subset).collect()
}

#[test]
fn many_small_subsets_are_all_mirrored() {
    let mirror = plan::mirror(&endpoints(json!(small_subsets(2000))), &[]);
    assert_eq!((mirror.plan.create.len(), mirror.too_many), (2000, 0));
}

#[test]
fn slices_that_repeat_many_short_labels_are_limited() {
    const LABELS: usize = 20_000;
    let subset = |n: usize| json!({"addresses": [{"ip": format!("10.0.0.{n}")}, {"ip": format!("fd::{n}")}], "ports": [{"port": n}]});
    let mut endpoints = endpoints((1..=30).map(subset).collect());
    endpoints.metadata.labels = Some((0..LABELS).map(|number| (number.to_string(), String::new())).collect());
    let mirror = plan::mirror(&endpoints, &[]);
    let copied_bytes = mirror.plan.create.len() * LABELS * 100;
    assert!((1..SLICES_BYTES_MAX).contains(&copied_bytes) && mirror.too_many > 0, "{copied_bytes}");
}

#[test]
fn slices_that_repeat_large_addresses_are_limited() {
    // Every port has the same large addresses and one of its own, so that no two ports share a subset.
    let large_bytes = 100_000;
    let large: Vec<Value> = (0..20)
        .map(|n| json!({"ip": format!("192.0.2.{n}"), "targetRef": {"fieldPath": "x".repeat(large_bytes)}}))
        .collect();
    let ports: Vec<Value> = (1..=5000).map(|port| json!({ "port": port })).collect();
    let mut subsets = small_subsets(5000);
    subsets.push(json!({"addresses": large, "ports": ports}));
    let mirror = plan::mirror(&endpoints(json!(subsets)), &[]);
    let created = mirror.plan.create.len();
    assert_eq!((created, mirror.too_many), (SLICES_BYTES_MAX / (20 * large_bytes), 5000 - created));
}

#[test]
fn a_long_uid_is_not_read_for_each_port() {
    let address = json!({"ip": "192.0.2.1", "targetRef": {"uid": "x".repeat(700_000)}});
    let ports: Vec<Value> = (1..=20_000).map(|port| json!({ "port": port })).collect();
    let mirror = plan::mirror(&endpoints(json!([{"addresses": [address], "ports": ports}])), &[]);
    assert_eq!((mirror.plan.create.len(), mirror.too_many), (1, 0));
}

#[test]
fn many_subsets_find_their_slices_in_linear_time() {
    let subsets = small_subsets(20_000);
    let slices = named(plan::mirror(&endpoints(json!(subsets[..15_000])), &[]));
    let plan = plan::mirror(&endpoints(json!(subsets[10_000..])), &slices).plan;
    assert_eq!((plan.create.len(), plan.update.len(), plan.delete.len()), (0, 5000, 5000));
}
