//! Finds the address behind the name in the path of a proxy: `NAME`, `NAME:PORT` or `SCHEME:NAME:PORT`.

use crate::handlers::Call;
use crate::handlers::kubelets::{Endpoint, Protocol};
use crate::http::forward;
use api_machinery::gotext::quote;
use api_machinery::names::SUBDOMAIN_BYTES_MAX;
use api_machinery::status::Status;
use api_machinery::value::{items_at, str_or_empty};
use rand::seq::{IteratorRandom, SliceRandom};
use serde_json::Value;
use std::net::IpAddr;

/// The longest name of a port.
const PORT_BYTES_MAX: usize = 63;
/// Random addresses of a Service among which one of a pod is searched.
const CANDIDATES_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq)]
struct Id<'a> {
    protocol: Protocol,
    name: &'a str,
    /// Number or name; may be empty.
    port: &'a str,
}

/// An address of a Service, and the pod that it is supposed to belong to.
#[derive(Debug, PartialEq, Eq)]
struct Candidate {
    pod: String,
    ip: String,
    port: u16,
}

impl Call<'_> {
    pub(super) async fn proxy_target(&self) -> Result<Endpoint, Status> {
        let invalid =
            || Status::bad_request(format!("invalid {} request {}", self.kind.info.singular, quote(self.name())));
        let id = parse(self.name()).ok_or_else(invalid)?;
        if self.cx.info.resource() == "services" {
            return self.service_target(&id).await;
        }
        let port: Option<u16> = (!id.port.is_empty()).then(|| id.port.parse()).transpose().map_err(|_| invalid())?;
        if self.cx.info.resource() == "nodes" {
            let kubelet = self.kubelet(id.name).await?;
            return Ok(match port {
                Some(port) if port != kubelet.port => Endpoint { port, protocol: id.protocol, name: None, ..kubelet },
                _ => kubelet,
            });
        }
        let target = self.read_core("pods", id.name, |pod| {
            let declared =
                items_at(pod, &["spec", "containers"]).iter().find_map(|one| number(&one["ports"][0]["containerPort"]));
            let port = port.or(declared).unwrap_or(if id.protocol == Protocol::Https { 443 } else { 80 });
            of_pod(pod, str_or_empty(pod, &["status", "podIP"]), port, id.protocol)
        });
        target.await?
    }

    async fn service_target(&self, id: &Id<'_>) -> Result<Endpoint, Status> {
        let port_name = match id.port.parse::<i64>() {
            Err(_) => id.port.to_owned(),
            Ok(number) => {
                let name = self.read_core("services", id.name, |service| {
                    let port = items_at(service, &["spec", "ports"]).iter().find(|port| port["port"] == number);
                    port.map(|port| str_or_empty(port, &["name"]).to_owned())
                });
                let missing = || format!("no service port {number} found for service {}", quote(id.name));
                name.await?.ok_or_else(|| Status::service_unavailable(missing()))?
            }
        };
        let found =
            self.read_core("endpoints", id.name, |endpoints| candidates(endpoints, self.namespace(), &port_name));
        // Users can write any address into Endpoints. Only those of their own pods are reached.
        for Candidate { pod, ip, port } in found.await? {
            let target = self.read_core("pods", &pod, |pod| {
                let is_own = items_at(pod, &["status", "podIPs"]).iter().any(|own| own["ip"] == ip);
                is_own.then(|| of_pod(pod, &ip, port, id.protocol))
            });
            if let Ok(Some(target)) = target.await {
                return target;
            }
        }
        Err(Status::service_unavailable(format!("no endpoints available for service {}", quote(self.name()))))
    }
}

pub(super) fn not_allowed() -> Status {
    Status::bad_request("address not allowed")
}

fn parse(id: &str) -> Option<Id<'_>> {
    let (protocol, name, port) = match id.split(':').collect::<Vec<_>>()[..] {
        [name] => (Protocol::Http, name, ""),
        [name, port] | ["" | "http", name, port] => (Protocol::Http, name, port),
        ["https", name, port] => (Protocol::Https, name, port),
        _ => return None,
    };
    (!name.is_empty() && port.len() <= PORT_BYTES_MAX).then_some(Id { protocol, name, port })
}

fn of_pod(pod: &Value, ip: &str, port: u16, protocol: Protocol) -> Result<Endpoint, Status> {
    let host = ip.parse::<IpAddr>().map_err(|_| not_allowed())?.to_string();
    // The status keeps the address, which can now be that of a pod in another namespace. NetworkPolicies do not stop its node.
    if matches!(str_or_empty(pod, &["status", "phase"]), "Succeeded" | "Failed") {
        return Err(forward::unreachable("the pod has ended"));
    }
    Ok(Endpoint { node: str_or_empty(pod, &["spec", "nodeName"]).to_owned(), host, port, protocol, name: None })
}

/// Ready addresses with this port that refer to a pod of the namespace, in random order.
fn candidates(endpoints: &Value, namespace: &str, port_name: &str) -> Vec<Candidate> {
    let subsets = items_at(endpoints, &["subsets"]).iter().filter_map(|subset| {
        let port = items_at(subset, &["ports"]).iter().find(|port| str_or_empty(port, &["name"]) == port_name)?;
        let port = number(&port["port"])?;
        Some(items_at(subset, &["addresses"]).iter().map(move |address| (address, port)))
    });
    let own = subsets.flatten().filter(|(address, _)| address["targetRef"]["namespace"] == namespace);
    // Validation does not limit these names, and the request keeps them while it waits.
    let own = own.filter(|(address, _)| str_or_empty(address, &["targetRef", "name"]).len() <= SUBDOMAIN_BYTES_MAX);
    let mut chosen = own.sample(&mut rand::rng(), CANDIDATES_MAX);
    chosen.shuffle(&mut rand::rng());
    let candidate = |(address, port): (&Value, u16)| Candidate {
        pod: str_or_empty(address, &["targetRef", "name"]).to_owned(),
        ip: str_or_empty(address, &["ip"]).to_owned(),
        port,
    };
    chosen.into_iter().map(candidate).collect()
}

fn number(port: &Value) -> Option<u16> {
    port.as_u64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_address_of_an_ended_pod_is_not_used() {
        let code = |phase| {
            let target = of_pod(&json!({"status": {"phase": phase}}), "10.0.0.1", 80, Protocol::Http);
            target.err().map(|status| status.http_code())
        };
        assert_eq!(["Pending", "Running", "Succeeded", "Failed"].map(code), [None, None, Some(503), Some(503)]);
    }

    #[test]
    fn a_name_that_is_too_long_for_a_pod_is_no_candidate() {
        let address =
            |bytes: usize| json!({"ip": "10.0.0.1", "targetRef": {"namespace": "n", "name": "a".repeat(bytes)}});
        let endpoints = json!({"subsets": [{"ports": [{"port": 80}], "addresses": [address(253), address(254)]}]});
        let lengths: Vec<usize> = candidates(&endpoints, "n", "").iter().map(|one| one.pod.len()).collect();
        assert_eq!(lengths, [253]);
    }
}
