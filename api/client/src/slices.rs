//! Finds the EndpointSlices of a Service, and the Service of an EndpointSlice.

use crate::{Delta, Index, Key};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use std::net::IpAddr;
use std::sync::Arc;

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// True if the endpoints of this Service are made from pods. Other clients write those of a Service without a selector, and
/// a Service of type ExternalName has none.
///
/// The selector of `default/kubernetes` is ignored. Agents read the addresses of the servers from its endpoints, and any user who may
/// edit Services in `default` could replace them.
pub fn has_endpoints(service: &Service) -> bool {
    let Some(spec) = service.spec.as_ref().filter(|_| !is_api(service)) else { return false };
    spec.type_.as_deref() != Some("ExternalName") && spec.selector.as_ref().is_some_and(|selector| !selector.is_empty())
}

/// True for the Service through which pods reach the API server.
pub fn is_api(service: &Service) -> bool {
    let metadata = &service.metadata;
    metadata.namespace.as_deref() == Some("default") && metadata.name.as_deref() == Some("kubernetes")
}

pub fn of_service(slices: &Index<EndpointSlice>, service: &Key) -> Vec<Arc<EndpointSlice>> {
    slices.labelled(&service.namespace, &[(SERVICE_NAME.to_owned(), service.name.clone())].into())
}

pub fn service_of(slice: &EndpointSlice) -> Option<Key> {
    Some(Key::new(slice.metadata.namespace.as_ref()?, slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?))
}

/// The Services of a slice before and after a change.
pub fn affected_services(delta: &Delta<EndpointSlice>) -> impl Iterator<Item = Key> {
    delta.states().into_iter().flatten().filter_map(service_of)
}

/// The ready endpoints with their addresses. A name of the type FQDN can look like an address, such as a loopback address, but
/// has not been validated as one.
pub fn ready(slice: &EndpointSlice) -> impl Iterator<Item = (IpAddr, &Endpoint)> {
    let endpoints = slice.endpoints.iter().flatten().filter(|_| slice.address_type != "FQDN");
    let ready = endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|all| all.ready) != Some(false));
    ready.filter_map(|endpoint| Some((endpoint.addresses.first()?.parse().ok()?, endpoint)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_services_with_a_selector_and_an_address_have_endpoints() {
        let has = |spec| has_endpoints(&serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap());
        assert!(has(json!({"selector": {"app": "web"}})));
        assert!(!has(json!({"selector": {"app": "web"}, "type": "ExternalName"})));
        assert!(!has(json!({"type": "ClusterIP"})));
        assert!(!has(json!({"selector": {}})));
    }

    #[test]
    fn pods_cannot_become_endpoints_of_the_api() {
        for (namespace, wanted) in [("default", false), ("other", true)] {
            let service =
                json!({"metadata": {"namespace": namespace, "name": "kubernetes"}, "spec": {"selector": {"a": "b"}}});
            assert_eq!(has_endpoints(&serde_json::from_value(service).unwrap()), wanted);
        }
    }
}
