//! Creates the service `default/kubernetes`, whose Endpoints and EndpointSlice contain the addresses of the API servers.
//!
//! Each server adds its own address at startup and removes it at shutdown. The others remove that of a server that has crashed.

use super::{Bootstrap, identity};
use crate::outbound::{Client, Error};
use crate::registry::Part;
use ::http::Request;
use api_machinery::status::{Status, reason};
use api_machinery::value;
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";
/// Port of the service. The servers may listen on another one.
const PORT: u16 = 443;
/// Time in which another server must report that it is ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A longer response fails the probe.
const PROBE_BYTES_MAX: usize = 1024;
/// Addresses that are checked in one sync.
const CHECKS_MAX: usize = 8;

/// Removes the server's address from the endpoints, at shutdown.
pub(super) async fn withdraw(bootstrap: &Bootstrap<'_>, address: SocketAddr) -> Result<(), Status> {
    set_address(bootstrap, address, false).await
}

/// Removes the addresses of servers that neither renew their Lease nor are ready. The Lease alone does not decide,
/// because clocks can differ, and servers with the same host name share one.
pub(super) async fn withdraw_crashed(bootstrap: &Bootstrap<'_>, own: SocketAddr) -> Result<(), Status> {
    let listed = listed(bootstrap).await?;
    let running = identity::running(bootstrap).await?;
    let silent: Vec<SocketAddr> = listed
        .into_iter()
        .map(|ip| SocketAddr::new(ip, own.port()))
        .filter(|address| *address != own && !running.contains(&address.ip()))
        .take(CHECKS_MAX)
        .collect();
    for address in silent {
        if !is_serving(address).await {
            tracing::info!(%address, "removing a stopped API server from the endpoints of the kubernetes service");
            withdraw(bootstrap, address).await?;
        }
    }
    Ok(())
}

/// The addresses in the Endpoints or in the EndpointSlice. The two differ if a removal was interrupted between its writes.
async fn listed(bootstrap: &Bootstrap<'_>) -> Result<BTreeSet<IpAddr>, Status> {
    let endpoints = bootstrap.find(bootstrap.kind("", "endpoints")?, NAMESPACE, NAME).await?.unwrap_or_default();
    let slices = bootstrap.kind("discovery.k8s.io", "endpointslices")?;
    let slice = bootstrap.find(slices, NAMESPACE, NAME).await?.unwrap_or_default();
    let in_endpoints = value::items_at(&endpoints["subsets"][0], &["addresses"]).iter().map(|one| &one["ip"]);
    let in_slice = value::items_at(&slice, &["endpoints"]).iter().map(|one| &one["addresses"][0]);
    Ok(in_endpoints.chain(in_slice).filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok()).collect())
}

/// Probes the readiness of a server. One that is frozen or cut off from the store still accepts connections.
async fn is_serving(address: SocketAddr) -> bool {
    // The request has no credentials, and a forged response can only keep an address that is already listed.
    let client = Client::of(&json!({"url": format!("https://{address}"), "insecureSkipTLSVerify": true}));
    let request = Request::get("/readyz").body(Bytes::new()).expect("the path is valid");
    match client.call(None, request, PROBE_TIMEOUT, PROBE_BYTES_MAX).await {
        // The server may reject anonymous requests.
        Err(Error::Status(code)) => !code.is_server_error(),
        outcome => outcome.is_ok(),
    }
}

/// True if other machines can use the address. A loopback address would refer to another machine on every node, and
/// validation rejects it.
pub(super) fn is_advertisable(address: SocketAddr) -> bool {
    !address.ip().is_loopback() && !address.ip().is_unspecified()
}

pub(super) async fn write(bootstrap: &Bootstrap<'_>, advertise: Option<SocketAddr>) -> Result<(), Status> {
    let services = bootstrap.kind("", "services")?;
    let target = advertise.map_or(6443, |address| address.port());
    let address = bootstrap.registry.addresses().first().to_string();
    let service = json!({"kind": "Service", "apiVersion": "v1",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {"type": "ClusterIP", "clusterIP": address, "sessionAffinity": "None",
            "ports": [{"name": "https", "port": PORT, "protocol": "TCP", "targetPort": target}]}});
    bootstrap.ensure(services, service).await?;
    ensure_endpoints(bootstrap, advertise).await?;
    match advertise {
        Some(address) if is_advertisable(address) => set_address(bootstrap, address, true).await,
        _ => Ok(()),
    }
}

/// Creates Endpoints and EndpointSlice. They exist without addresses if no server can be reached from other machines.
async fn ensure_endpoints(bootstrap: &Bootstrap<'_>, advertise: Option<SocketAddr>) -> Result<(), Status> {
    let endpoints = json!({"kind": "Endpoints", "apiVersion": "v1",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}}});
    bootstrap.ensure(bootstrap.kind("", "endpoints")?, endpoints).await?;
    let of_service = bootstrap.registry.addresses().first();
    let own = advertise.filter(|address| is_advertisable(*address)).map(|address| address.ip());
    let is_ipv4 = own.unwrap_or(of_service).is_ipv4();
    let slice = json!({"kind": "EndpointSlice", "apiVersion": "discovery.k8s.io/v1",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}},
        "addressType": if is_ipv4 { "IPv4" } else { "IPv6" }, "endpoints": [],
        "ports": [{"name": "https", "port": advertise.map_or(6443, |address| address.port()), "protocol": "TCP"}]});
    let slices = bootstrap.kind("discovery.k8s.io", "endpointslices")?;
    let Some(stored) = bootstrap.find(slices, NAMESPACE, NAME).await? else {
        return bootstrap.create(slices, slice).await;
    };
    // `addressType` is immutable, so the slice is replaced. A server of another IP family than the Service replaces only an empty
    // slice. Otherwise two servers would keep replacing each other's slice.
    let may_replace = is_ipv4 == of_service.is_ipv4() || value::items_at(&stored, &["endpoints"]).is_empty();
    if own.is_some() && stored["addressType"] != slice["addressType"] && may_replace {
        return bootstrap.replace(slices, &stored, slice).await;
    }
    Ok(())
}

async fn set_address(bootstrap: &Bootstrap<'_>, address: SocketAddr, present: bool) -> Result<(), Status> {
    let ip = address.ip().to_string();
    let cx = bootstrap.cx(NAMESPACE);
    let endpoints = bootstrap.kind("", "endpoints")?;
    let change = |current: &Value| {
        let mut addresses: Vec<Value> = value::items_at(current, &["subsets"])
            .iter()
            .flat_map(|subset| value::items_at(subset, &["addresses"]).to_vec())
            .collect();
        replace_own(&mut addresses, |known| known["ip"] == ip, present.then(|| json!({"ip": ip})));
        let mut new = current.clone();
        let ports = json!([{"name": "https", "port": address.port(), "protocol": "TCP"}]);
        let subsets = if addresses.is_empty() { json!([]) } else { json!([{"addresses": addresses, "ports": ports}]) };
        value::set(&mut new, &["subsets"], subsets);
        Ok(new)
    };
    tolerate_absence(bootstrap.registry.update(endpoints, &cx, NAME, Part::Main, change).await.map(|_| ()))?;

    let slices = bootstrap.kind("discovery.k8s.io", "endpointslices")?;
    let change = |current: &Value| {
        let mut addresses = value::items_at(current, &["endpoints"]).to_vec();
        let own = present.then(|| json!({"addresses": [ip], "conditions": {"ready": true}}));
        replace_own(&mut addresses, |endpoint| endpoint["addresses"][0] == ip, own);
        let mut new = current.clone();
        value::set(&mut new, &["endpoints"], addresses);
        value::set(&mut new, &["ports"], json!([{"name": "https", "port": address.port(), "protocol": "TCP"}]));
        Ok(new)
    };
    tolerate_absence(bootstrap.registry.update(slices, &cx, NAME, Part::Main, change).await.map(|_| ()))
}

/// Adds, replaces or removes the entry of a server. It keeps its position, or each sync of each server would change the list.
fn replace_own(entries: &mut Vec<Value>, is_own: impl Fn(&Value) -> bool, own: Option<Value>) {
    let position = entries.iter().position(&is_own).unwrap_or(entries.len());
    entries.retain(|entry| !is_own(entry));
    if let Some(own) = own {
        entries.insert(position, own);
    }
}

/// The objects can be deleted at any time; the next run creates them again.
fn tolerate_absence(outcome: Result<(), Status>) -> Result<(), Status> {
    match outcome {
        Err(status) if status.reason == reason::NOT_FOUND => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::testing::Server;

    #[tokio::test]
    async fn an_unready_or_frozen_server_does_not_count_as_serving() {
        for (content, want) in [("ok", true), ("unready", false)] {
            let server = Server::start(move |_, _| json!(content)).await;
            assert_eq!(is_serving(SocketAddr::from(([127, 0, 0, 1], server.port))).await, want, "{content}");
        }
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        tokio::time::pause();
        assert!(!is_serving(frozen.local_addr().unwrap()).await);
    }
}
