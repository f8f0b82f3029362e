//! The server of a client: a URL, or a port of a Service.

use super::Error;
use crate::bootstrap;
use crate::registry::{Kind, Registry};
use ::http::Uri;
use api_machinery::status::Status;
use api_machinery::value::{i64_at, items_at, str_or_empty};
use api_storage::{ListOptions, ListRevision, ReadRevision, StorageError, Stored};
use rand::seq::IndexedRandom;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

const HTTPS_PORT: u16 = 443;
/// EndpointSlices of a Service that are read. Endpoints in further ones get no requests.
const SLICES_MAX: usize = 16;
/// Time for reading a Service and its endpoints. A list waits 3 s for an unfilled cache before it reads the store.
const READ_TIME_MAX: Duration = Duration::from_secs(10);

/// An IP address or host name, a port, and the node of an endpoint.
pub(super) type Address = (String, u16, Option<String>);
/// The order in which endpoints are preferred; the lowest first.
type Rank = (bool, bool);

pub(super) struct Target {
    /// The name in the server's certificate.
    pub host: String,
    pub authority: String,
    pub path: String,
    port: u16,
    /// Namespace and name.
    service: Option<(String, String)>,
    /// Locked while it is updated, so that concurrent calls share that work.
    resolved: Mutex<Resolved>,
}

/// The addresses of a Service. They are kept because its objects can have megabytes, which take too long to decode for each call.
#[derive(Default)]
struct Resolved {
    /// The resource versions of the Service and its EndpointSlices.
    versions: Vec<i64>,
    addresses: Vec<Address>,
}

impl Target {
    pub(super) fn of(config: &Value) -> Self {
        let service = &config["service"];
        if service.is_object() {
            let [namespace, name, path] =
                ["namespace", "name", "path"].map(|field| str_or_empty(service, &[field]).to_owned());
            let (host, port) = (format!("{name}.{namespace}.svc"), port_of(service).unwrap_or(HTTPS_PORT));
            let path = if path.is_empty() { "/".to_owned() } else { path };
            let (authority, service) = (format!("{host}:{port}"), Some((namespace, name)));
            return Self { authority, host, path, port, service, resolved: Mutex::default() };
        }
        let url: Uri = str_or_empty(config, &["url"]).parse().unwrap_or_default();
        Self {
            host: url.host().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            authority: url.authority().map(ToString::to_string).unwrap_or_default(),
            path: url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path())),
            port: url.port_u16().unwrap_or(HTTPS_PORT),
            service: None,
            resolved: Mutex::default(),
        }
    }

    /// Updates the [`addresses`] of a Service. If the store fails, the last ones stay in use.
    pub(super) async fn refresh(&self, registry: Option<&Registry>) -> Result<(), Error> {
        let (Some((namespace, name)), Some(registry)) = (&self.service, registry) else { return Ok(()) };
        let read = tokio::time::timeout(READ_TIME_MAX, read_service(registry, namespace, name)).await;
        let mut resolved = self.resolved.lock().await;
        let (service, slices) = match read.unwrap_or_else(|_| Err(Error::Store(Error::Timeout.to_string()))) {
            Err(Error::Store(_)) if !resolved.addresses.is_empty() => return Ok(()),
            read => read?,
        };
        let versions: Vec<i64> = std::iter::once(&service).chain(&slices).map(|one| one.resource_version()).collect();
        if resolved.versions != versions {
            let found = addresses(registry, &service, &slices, self.port).await;
            *resolved = Resolved { versions, addresses: found.map_err(|error| Error::Service(error.to_string()))? };
        }
        Ok(())
    }

    /// The address for the next request. That of a Service is a random one of the last [`Self::refresh`].
    pub(super) async fn choose(&self, registry: Option<&Registry>) -> Result<Address, Error> {
        let (Some((_, name)), Some(_)) = (&self.service, registry) else {
            return Ok((self.host.clone(), self.port, None));
        };
        let chosen = self.resolved.lock().await.addresses.choose(&mut rand::rng()).cloned();
        chosen.ok_or_else(|| Error::Service(format!("no endpoints available for service {name:?}")))
    }
}

/// A Service and its EndpointSlices, from the watch caches.
pub(crate) async fn read_service(
    registry: &Registry,
    namespace: &str,
    name: &str,
) -> Result<(Arc<Stored>, Vec<Arc<Stored>>), Error> {
    let store = |group, resource| {
        let kind = registry.kinds().stored(group, resource).ok_or_else(Status::unknown_resource);
        kind.and_then(Kind::store).map_err(|status| Error::Service(status.message))
    };
    let failed = |error: StorageError| match error {
        // kube-apiserver uses the singular here, and clients match it.
        StorageError::NotFound { .. } => Error::Service(format!("service {name:?} not found")),
        _ if error.is_unavailable() => Error::Store(error.to_string()),
        _ => Error::Service(error.to_string()),
    };
    let service = store("", "services")?.get(Some(namespace), name, ReadRevision::Any).await.map_err(failed)?;
    let options =
        ListOptions { namespace: Some(namespace.to_owned()), revision: ListRevision::Any, ..ListOptions::default() };
    let listed = store("discovery.k8s.io", "endpointslices")?.list(options).await.map_err(failed)?;
    let own = listed.items.iter().filter(|slice| slice.label("kubernetes.io/service-name") == Some(name));
    Ok((service, own.take(SLICES_MAX).cloned().collect()))
}

/// The addresses that a connection to a port of a Service would reach.
async fn addresses(
    registry: &Registry,
    service: &Stored,
    slices: &[Arc<Stored>],
    port: u16,
) -> Result<Vec<Address>, StorageError> {
    // The result serves all users, so it must not wait for the other requests of one.
    let user = bootstrap::server();
    let service = registry.decode_in_turn(&user, service).await?;
    if service["spec"]["type"] == "ExternalName" {
        return Ok(vec![(str_or_empty(&service, &["spec", "externalName"]).to_owned(), port, None)]);
    }
    let mut found = Vec::new();
    for slice in slices {
        if let Ok(slice) = registry.decode_in_turn(&user, slice).await {
            found.extend(endpoints(&service, &slice, port));
        }
    }
    Ok(preferred(found))
}

/// The endpoints in a slice that serve a port of a Service. Ready ones rank before terminating ones. Then those of the primary IP
/// family rank first, because many servers listen only on that.
pub(super) fn endpoints(service: &Value, slice: &Value, port: u16) -> Vec<(Rank, Address)> {
    let Some(port) = target_port(service, slice, port).filter(|_| slice["addressType"] != "FQDN") else {
        return Vec::new();
    };
    let is_secondary = slice["addressType"] != service["spec"]["ipFamilies"][0];
    let mut found = Vec::new();
    for endpoint in items_at(slice, &["endpoints"]) {
        let conditions = &endpoint["conditions"];
        let is_unready = conditions["ready"] == false;
        let is_draining = conditions["serving"] == true && conditions["terminating"] == true;
        if let Some(address) = endpoint["addresses"][0].as_str().filter(|_| !is_unready || is_draining) {
            let node = endpoint["nodeName"].as_str().map(str::to_owned);
            found.push(((is_unready, is_secondary), (address.to_owned(), port, node)));
        }
    }
    found
}

/// The addresses with the best rank.
pub(super) fn preferred(found: Vec<(Rank, Address)>) -> Vec<Address> {
    let best = found.iter().map(|(rank, _)| *rank).min();
    found.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, address)| address).collect()
}

/// The port of the endpoints in a slice for a port of a Service.
fn target_port(service: &Value, slice: &Value, port: u16) -> Option<u16> {
    let is_wanted = |one: &&Value| port_of(one) == Some(port) && one["protocol"] == "TCP";
    let wanted = items_at(service, &["spec", "ports"]).iter().find(is_wanted)?;
    let has_name = |one: &&Value| str_or_empty(one, &["name"]) == str_or_empty(wanted, &["name"]);
    items_at(slice, &["ports"]).iter().find(has_name).and_then(port_of)
}

fn port_of(object: &Value) -> Option<u16> {
    i64_at(object, &["port"])?.try_into().ok()
}
