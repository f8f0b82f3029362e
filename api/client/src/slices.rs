//! Finds the EndpointSlices of a Service, and the Service of an EndpointSlice.

use crate::{Delta, Index, Key};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use std::net::IpAddr;
use std::sync::Arc;

const SERVICE_NAME: &str = "kubernetes.io/service-name";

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
