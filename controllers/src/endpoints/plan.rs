//! Computes the Endpoints object of a Service. Pure.

use super::subsets::{Subsets, truncate};
use crate::endpointslice::plan::{HEADLESS, address, hostname, is_headless};
use crate::endpointslice::ports;
use crate::objects::{Labels, is_finished, is_terminating, ready_condition, reference};
use crate::trigger_time::set_trigger_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use std::sync::Arc;

/// Label with the name of the controller that manages the object.
pub const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// This controller's value of [`MANAGED_BY`], as in kube-controller-manager.
pub const MANAGER: &str = "endpoint-controller";
/// Annotation of an object from which addresses were left out.
pub const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Annotation of Endpoints that are the lock of a leader election. They have no Service.
pub const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

/// The object to write, or `None` if the existing one is correct. A new object has no resourceVersion.
pub fn plan(
    service: &Service,
    pods: &[Arc<Pod>],
    existing: Option<&Endpoints>,
    changed: Option<Timestamp>,
) -> Option<Endpoints> {
    let (mut subsets, is_complete) = subsets(service, pods);
    let is_truncated = truncate(&mut subsets) || !is_complete;
    let labels = labels(service);
    if let Some(existing) = existing {
        let annotations = existing.metadata.annotations.as_ref();
        let was_truncated = annotations.is_some_and(|annotations| annotations.contains_key(OVER_CAPACITY));
        let same = existing.subsets.as_deref().unwrap_or_default() == subsets
            && existing.metadata.labels.as_ref() == Some(&labels)
            && was_truncated == is_truncated;
        if same {
            return None;
        }
    }
    let metadata = existing.map(|endpoints| endpoints.metadata.clone()).unwrap_or_else(|| ObjectMeta {
        name: service.metadata.name.clone(),
        namespace: service.metadata.namespace.clone(),
        ..ObjectMeta::default()
    });
    let mut endpoints = Endpoints { metadata, subsets: (!subsets.is_empty()).then_some(subsets) };
    endpoints.metadata.labels = Some(labels);
    let annotations = endpoints.metadata.annotations.get_or_insert_default();
    if is_truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    } else {
        annotations.remove(OVER_CAPACITY);
    }
    set_trigger_time(&mut endpoints.metadata, changed);
    Some(endpoints)
}

fn labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    if is_headless(service) {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels
}

/// Returns the subsets, and true if they contain all addresses.
fn subsets(service: &Service, pods: &[Arc<Pod>]) -> (Vec<EndpointSubset>, bool) {
    let spec = service.spec.clone().unwrap_or_default();
    let publish = spec.publish_not_ready_addresses.unwrap_or(false);
    let ports = ports::of(service);
    // Endpoints have addresses of one family only, which is the first one of the Service.
    let family = spec.ip_families.iter().flatten().next().map_or("IPv4", String::as_str);
    let (mut subsets, mut is_complete) = (Subsets::default(), true);
    for pod in pods.iter().filter(|pod| !is_finished(pod) && (publish || !is_terminating(&pod.metadata))) {
        let Some(ip) = address(pod, family) else { continue };
        let address = EndpointAddress {
            ip,
            hostname: hostname(service, pod),
            node_name: Some(pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default()),
            target_ref: Some(reference(pod)),
        };
        let position = subsets.register(&address);
        let is_ready = publish || ready_condition(pod).is_some();
        if ports.is_empty() && is_headless(service) {
            is_complete &= subsets.add(None, position, is_ready);
        }
        for (port, number) in ports::resolve(pod, ports) {
            let port = EndpointPort {
                name: port.name.clone().filter(|name| !name.is_empty()),
                port: number,
                protocol: port.protocol.clone(),
                app_protocol: port.app_protocol.clone(),
            };
            is_complete &= subsets.add(Some(port), position, is_ready);
        }
        if !is_complete {
            break;
        }
    }
    (subsets.pack().collect(), is_complete)
}
