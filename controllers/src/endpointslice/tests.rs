//! Tests of the EndpointSlice plan. `reconciling` tests the controller against a server.

mod reconciling;

use super::plan::{self, Plan};
use api_client::testing::Server;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use std::sync::Arc;

fn service() -> Service {
    serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "a", "uid": "s"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}}))
    .unwrap()
}

fn pod(number: usize, ready: bool) -> Arc<Pod> {
    let status = if ready { "True" } else { "False" };
    let value = json!({"metadata": {"name": format!("p{number}"), "namespace": "a", "uid": format!("u{number}")},
        "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": format!("10.0.{}.{}", number / 250, number % 250 + 1),
                   "conditions": [{"type": "Ready", "status": status}]}});
    Arc::new(serde_json::from_value(value).unwrap())
}

fn planned(
    service: &Service,
    pods: &[Arc<Pod>],
    slices: &[Arc<EndpointSlice>],
    zone: fn(&str) -> Option<String>,
) -> Plan {
    plan::plan(service, plan::wanted(service, pods, zone), slices)
}

fn existing(plan: &Plan) -> Vec<Arc<EndpointSlice>> {
    let named = plan.create.iter().enumerate().map(|(index, slice)| {
        let mut slice = slice.clone();
        slice.metadata.name = Some(format!("web-{index}"));
        Arc::new(slice)
    });
    named.collect()
}

fn sizes(slices: &[EndpointSlice]) -> Vec<usize> {
    slices.iter().map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).collect()
}

// proves: CT-13
#[test]
fn a_service_gets_the_addresses_and_ports_of_its_pods() {
    let plan = planned(&service(), &[pod(0, true), pod(1, false)], &[], |_| None);
    assert_eq!((plan.create.len(), plan.update.len(), plan.delete.len()), (1, 0, 0));
    let slice = &plan.create[0];
    assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(8080));
    assert_eq!(slice.metadata.labels.as_ref().unwrap()[plan::SERVICE_NAME], "web");
    let ready: Vec<_> =
        slice.endpoints.as_ref().unwrap().iter().map(|endpoint| endpoint.conditions.as_ref().unwrap().ready).collect();
    assert_eq!(ready, [Some(true), Some(false)]);
}

// proves: NW-07
#[test]
fn a_traffic_distribution_becomes_hints() {
    let (zones, nodes) = (json!([{"name": "z"}]), json!([{"name": "n"}]));
    for (distribution, wanted) in [
        (None, json!(null)),
        (Some("PreferSameZone"), json!({"forZones": zones})),
        (Some("PreferSameNode"), json!({"forZones": zones, "forNodes": nodes})),
    ] {
        let mut service = service();
        service.spec.as_mut().unwrap().traffic_distribution = distribution.map(str::to_owned);
        let plan = planned(&service, &[pod(0, true)], &[], |_| Some("z".to_owned()));
        assert_eq!(json!(plan.create[0].endpoints)[0]["hints"], wanted);
    }
}

#[test]
fn correct_slices_are_not_changed() {
    let pods = [pod(0, true), pod(1, true)];
    let slices = existing(&planned(&service(), &pods, &[], |_| None));
    assert_eq!(planned(&service(), &pods, &slices, |_| None), Plan::default());
    let empty = existing(&planned(&service(), &[], &[], |_| None));
    assert_eq!(empty.len(), 1, "a service without pods has an empty slice");
    assert_eq!(planned(&service(), &[], &empty, |_| None), Plan::default());
}

#[test]
fn a_slice_has_at_most_100_endpoints_and_keeps_them() {
    let pods: Vec<_> = (0..150).map(|number| pod(number, true)).collect();
    let first = planned(&service(), &pods, &[], |_| None);
    assert_eq!(sizes(&first.create), [100, 50]);
    let slices = existing(&first);
    let fewer: Vec<_> = pods.iter().skip(1).cloned().collect();
    let plan = planned(&service(), &fewer, &slices, |_| None);
    assert_eq!(
        (plan.create.len(), plan.update.len(), plan.delete.len()),
        (0, 1, 0),
        "one endpoint less changes one slice"
    );
}

#[test]
fn endpoints_with_the_same_address_stay_in_their_slices() {
    let with_same_address =
        |number| Arc::new(Pod { status: pod(0, true).status.clone(), ..Pod::clone(&pod(number, true)) });
    let pods: Vec<_> = (0..150).map(with_same_address).collect();
    let first = planned(&service(), &pods, &[], |_| None);
    assert_eq!(sizes(&first.create), [100, 50]);
    let plan = planned(&service(), &pods, &existing(&first), |_| None);
    assert_eq!((plan.create.len(), plan.update.len(), plan.delete.len()), (0, 0, 0));
}

#[test]
fn the_empty_slice_of_a_service_is_used_for_its_first_pods() {
    let empty = existing(&planned(&service(), &[], &[], |_| None));
    let plan = planned(&service(), &[pod(0, true)], &empty, |_| None);
    assert_eq!((plan.create.len(), sizes(&plan.update), plan.delete.len()), (0, vec![1], 0));
    assert_eq!(plan.update[0].metadata.name.as_deref(), Some("web-0"));
}

#[test]
fn a_terminating_pod_is_serving_but_not_ready() {
    let mut leaving = pod(0, true).as_ref().clone();
    leaving.metadata.deletion_timestamp =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time("2026-01-01T00:00:00Z".parse().unwrap()));
    let plan = planned(&service(), &[Arc::new(leaving)], &[], |_| None);
    let conditions = plan.create[0].endpoints.as_ref().unwrap()[0].conditions.clone().unwrap();
    assert_eq!((conditions.ready, conditions.serving, conditions.terminating), (Some(false), Some(true), Some(true)));
}

#[test]
fn slices_have_the_labels_of_their_service() {
    let pods = [pod(0, true)];
    let slices = existing(&planned(&service(), &pods, &[], |_| None));
    let mut labelled = service();
    labelled.metadata.labels = Some([("team".to_owned(), "a".to_owned())].into());
    let plan = planned(&labelled, &pods, &slices, |_| None);
    assert_eq!((plan.create.len(), plan.update.len(), plan.delete.len()), (0, 1, 0));
    assert_eq!(plan.update[0].metadata.labels.as_ref().unwrap()["team"], "a");
}

#[test]
fn a_pod_with_the_services_name_as_subdomain_keeps_its_hostname() {
    let mut named = pod(0, true).as_ref().clone();
    let spec = named.spec.as_mut().unwrap();
    (spec.hostname, spec.subdomain) = (Some("zero".to_owned()), Some("web".to_owned()));
    let plan = planned(&service(), &[Arc::new(named.clone())], &[], |_| None);
    assert_eq!(plan.create[0].endpoints.as_ref().unwrap()[0].hostname.as_deref(), Some("zero"));
    named.spec.as_mut().unwrap().subdomain = Some("other".to_owned());
    let plan = planned(&service(), &[Arc::new(named)], &[], |_| None);
    assert_eq!(plan.create[0].endpoints.as_ref().unwrap()[0].hostname, None);
}

// proves: NW-08
#[test]
fn each_family_has_its_own_slices() {
    let mut dual = service();
    dual.spec.as_mut().unwrap().ip_families = Some(vec!["IPv4".to_owned(), "IPv6".to_owned()]);
    let empty = existing(&planned(&dual, &[], &[], |_| None));
    let mut both = pod(0, true).as_ref().clone();
    both.status.as_mut().unwrap().pod_ips =
        serde_json::from_value(json!([{"ip": "10.0.0.1"}, {"ip": "fd00::1"}])).unwrap();
    let plan = planned(&dual, &[Arc::new(both)], &empty, |_| None);
    let show = |slice: &EndpointSlice| {
        json!([slice.metadata.name, slice.address_type, json!(slice.endpoints)[0]["addresses"]])
    };
    let updated: Vec<_> = plan.update.iter().map(show).collect();
    assert_eq!(updated, [json!(["web-0", "IPv4", ["10.0.0.1"]]), json!(["web-1", "IPv6", ["fd00::1"]])]);

    let plan = planned(&dual, &[pod(0, true)], &empty, |_| None);
    assert_eq!(
        (plan.create.len(), sizes(&plan.update), plan.delete.len()),
        (0, vec![1], 0),
        "IPv6 keeps its empty slice"
    );
    let plan = planned(&service(), &[pod(0, true)], &empty[1..], |_| None);
    assert_eq!((sizes(&plan.create), plan.update.len(), plan.delete), (vec![1], 0, vec!["web-1".to_owned()]));
}

#[test]
fn slices_of_an_earlier_service_with_the_same_name_are_replaced() {
    let pods = [pod(0, true)];
    let slices = existing(&planned(&service(), &pods, &[], |_| None));
    let mut recreated = service();
    recreated.metadata.uid = Some("t".to_owned());
    let plan = planned(&recreated, &pods, &slices, |_| None);
    assert_eq!((sizes(&plan.create), plan.update.len(), plan.delete), (vec![1], 0, vec!["web-0".to_owned()]));
}

#[test]
fn slices_of_a_terminating_service_are_updated_but_not_created() {
    let pods = [pod(0, true), pod(1, true)];
    let slices = existing(&planned(&service(), &pods, &[], |_| None));
    let mut leaving = service();
    leaving.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    assert_eq!(sizes(&planned(&leaving, &pods[1..], &slices, |_| None).update), [1]);
    assert_eq!(planned(&leaving, &pods, &[], |_| None), Plan::default());
}

#[tokio::test]
async fn a_forbidden_creation_of_a_slice_is_an_error() {
    let server = Server::default();
    server.fail_requests(Some(403));
    let api = kube::Api::namespaced(server.client(), "a");
    let plan = planned(&service(), &[], &[], |_| None);
    assert!(super::carry_out(&api, plan, |_| ()).await.is_err());
}

#[test]
fn a_deleted_pod_changes_the_topology_hints_of_few_slices() {
    let shares: super::topology::Shares = ["a", "b", "c"].map(|zone| (zone.to_owned(), 1.0 / 3.0)).into();
    let with_hints = |pods: &[Arc<Pod>], slices: &[Arc<EndpointSlice>]| {
        let mut wanted = plan::wanted(&service(), pods, |_| Some("a".to_owned()));
        super::topology::add_hints(&mut wanted, "IPv4", &shares).unwrap();
        plan::plan(&service(), wanted, slices)
    };
    let pods: Vec<_> = (0..1000).map(|number| pod(number, true)).collect();
    let slices = existing(&with_hints(&pods, &[]));
    let updated = with_hints(&pods[1..], &slices).update.len();
    assert!(updated <= 3, "{updated} of {} slices", slices.len());
}

fn with_own_port(number: u16) -> Arc<Pod> {
    let mut pod = Pod::clone(&pod(number.into(), true));
    pod.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap()[0].container_port = number.into();
    Arc::new(pod)
}

#[test]
fn slices_that_repeat_many_labels_are_limited() {
    let pods: Vec<_> = (1..=20).map(with_own_port).collect();
    for (labels, slices) in [(1_000, 20), (50_000, 5)] {
        let mut service = service();
        service.metadata.labels = Some((0..labels).map(|number| (format!("{number:05}"), String::new())).collect());
        assert_eq!(planned(&service, &pods, &[], |_| None).create.len(), slices);
    }
}

#[test]
fn slices_that_repeat_many_ports_are_limited() {
    let mut service = service();
    let ports = service.spec.as_mut().unwrap().ports.as_mut().unwrap();
    let long = |port: i32| json!({"port": port, "name": format!("p{port:062}"), "appProtocol": "a".repeat(317)});
    ports.extend((1_001..2_000).map(|port| serde_json::from_value(long(port)).unwrap()));
    let pods: Vec<_> = (1..=100).map(with_own_port).collect();
    assert_eq!(planned(&service, &pods, &[], |_| None).create.len(), 66);
    assert_eq!(plan::wanted(&service, &pods, |_| None).len(), 67, "further groups must not be kept in memory");
}

/// kube-proxy ignores slices with this label.
#[test]
fn the_headless_label_is_not_copied_from_the_service() {
    let mut service = service();
    service.metadata.labels = Some([(plan::HEADLESS.to_owned(), String::new())].into());
    let plan = planned(&service, &[], &[], |_| None);
    assert!(!plan.create[0].metadata.labels.as_ref().unwrap().contains_key(plan::HEADLESS));
}

#[test]
fn an_address_that_a_slice_cannot_have_is_left_out() {
    let with = |ip: &str| {
        let mut forged = Pod::clone(&pod(1, true));
        forged.status.as_mut().unwrap().pod_ip = Some(ip.to_owned());
        Arc::new(forged)
    };
    for ip in ["127.0.0.1", "169.254.0.1", "0.0.0.0", "224.0.0.1", "64:ff9b::10.0.0.1"] {
        assert_eq!(sizes(&planned(&service(), &[pod(0, true), with(ip)], &[], |_| None).create), [1], "{ip}");
    }
    assert_eq!(plan::address(&with("FD00:0::1"), "IPv6").as_deref(), Some("fd00::1"));
}
