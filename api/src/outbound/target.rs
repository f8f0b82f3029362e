//! The server of a client: a URL, or a port of a Service.

use super::Error;
use crate::registry::Registry;
use ::http::Uri;
use api_machinery::status::Status;
use api_machinery::value::{i64_at, items_at, str_or_empty};
use api_storage::{ListOptions, ListRevision, ReadRevision};
use rand::seq::IndexedRandom;
use serde_json::Value;

const HTTPS_PORT: u16 = 443;
/// EndpointSlices of a Service that are read. Endpoints in further ones get no requests.
const SLICES_MAX: usize = 16;

/// An IP address or host name, a port, and the node of an endpoint.
pub(super) type Address = (String, u16, Option<String>);

pub(super) struct Target {
    /// The name in the server's certificate.
    pub host: String,
    pub authority: String,
    pub path: String,
    port: u16,
    /// Namespace and name.
    service: Option<(String, String)>,
}

impl Target {
    pub(super) fn of(config: &Value) -> Self {
        let service = &config["service"];
        if service.is_object() {
            let [namespace, name, path] =
                ["namespace", "name", "path"].map(|field| str_or_empty(service, &[field]).to_owned());
            let (host, port) = (format!("{name}.{namespace}.svc"), port_of(service).unwrap_or(HTTPS_PORT));
            let path = if path.is_empty() { "/".to_owned() } else { path };
            return Self { authority: format!("{host}:{port}"), host, path, port, service: Some((namespace, name)) };
        }
        let url: Uri = str_or_empty(config, &["url"]).parse().unwrap_or_default();
        Self {
            host: url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            authority: url.authority().map(ToString::to_string).unwrap_or_default(),
            path: url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())),
            port: url.port_u16().unwrap_or(HTTPS_PORT),
            service: None,
        }
    }

    /// The address for the next request. That of a Service is a random one of its [`endpoints`].
    pub(super) async fn resolve(&self, registry: Option<&Registry>) -> Result<Address, Error> {
        let (Some((namespace, name)), Some(registry)) = (&self.service, registry) else {
            return Ok((self.host.clone(), self.port, None));
        };
        let (service, slices) = read_service(registry, namespace, name).await.map_err(|status| match status.code {
            // kube-apiserver uses the singular here, and clients match it.
            404 => Error::Service(format!("service {name:?} not found")),
            _ => Error::Service(status.message),
        })?;
        let chosen = endpoints(&service, &slices, self.port).choose(&mut rand::rng()).cloned();
        chosen.ok_or_else(|| Error::Service(format!("no endpoints available for service {name:?}")))
    }
}

/// A Service and its EndpointSlices, from the watch caches.
pub(crate) async fn read_service(
    registry: &Registry,
    namespace: &str,
    name: &str,
) -> Result<(Value, Vec<Value>), Status> {
    let kind = |group, resource| registry.kinds().stored(group, resource).ok_or_else(Status::unknown_resource);
    let (services, slices) = (kind("", "services")?, kind("discovery.k8s.io", "endpointslices")?);
    let service = services.store()?.get(Some(namespace), name, ReadRevision::Any).await;
    let service = service.and_then(|stored| stored.decode()).map_err(|error| services.status(&error, name))?;
    let options =
        ListOptions { namespace: Some(namespace.to_owned()), revision: ListRevision::Any, ..ListOptions::default() };
    let listed = slices.store()?.list(options).await.map_err(|error| slices.status(&error, ""))?;
    let own = listed.items.iter().filter(|slice| slice.label("kubernetes.io/service-name") == Some(name));
    Ok((service, own.filter_map(|slice| slice.decode().ok()).take(SLICES_MAX).collect()))
}

/// The endpoints of a port of a Service that a connection to its cluster IP would reach: the ready ones, or else the terminating ones
/// that still serve. Those of the primary IP family are preferred, because many servers listen only on that.
pub(super) fn endpoints(service: &Value, slices: &[Value], port: u16) -> Vec<Address> {
    if service["spec"]["type"] == "ExternalName" {
        return vec![(str_or_empty(service, &["spec", "externalName"]).to_owned(), port, None)];
    }
    let is_wanted = |one: &&Value| port_of(one) == Some(port) && one["protocol"] == "TCP";
    let Some(wanted) = items_at(service, &["spec", "ports"]).iter().find(is_wanted) else { return Vec::new() };
    let mut found = Vec::new();
    for slice in slices.iter().filter(|slice| slice["addressType"] != "FQDN") {
        let has_name = |one: &&Value| str_or_empty(one, &["name"]) == str_or_empty(wanted, &["name"]);
        let Some(port) = items_at(slice, &["ports"]).iter().find(has_name).and_then(port_of) else { continue };
        let is_secondary = slice["addressType"] != service["spec"]["ipFamilies"][0];
        for endpoint in items_at(slice, &["endpoints"]) {
            let conditions = &endpoint["conditions"];
            let is_unready = conditions["ready"] == false;
            let is_draining = conditions["serving"] == true && conditions["terminating"] == true;
            if let Some(address) = endpoint["addresses"][0].as_str().filter(|_| !is_unready || is_draining) {
                let node = endpoint["nodeName"].as_str().map(str::to_owned);
                found.push(((is_unready, is_secondary), (address.to_owned(), port, node)));
            }
        }
    }
    let best = found.iter().map(|(rank, _)| *rank).min();
    found.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, address)| address).collect()
}

fn port_of(object: &Value) -> Option<u16> {
    i64_at(object, &["port"])?.try_into().ok()
}
