//! The HTTP proxy that serves Ingresses: host and path rules, TLS, HTTP/2 for clients, and WebSockets.
//!
//! It reads TLS Secrets of all namespaces, so it runs on the nodes of servers only. Requests go directly to the endpoints of a
//! Service. The ports are open only while there is an Ingress to serve.

mod body;
mod budget;
mod certificates;
mod client_socket;
mod connection;
mod endpoints;
mod forward;
mod headers;
mod response;
mod routes;
mod server;
#[cfg(test)]
mod tests;
mod unread;

pub use routes::is_served;
pub use server::start;

use api_client::Informer;
use api_client::cached::PodAddresses;
use api_client::isolation::SandboxAddresses;
use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub http: SocketAddr,
    pub https: SocketAddr,
    /// A further address for both ports, which the machine has only at times.
    pub virtual_address: Option<IpAddr>,
}

/// The objects that the proxy reads.
#[derive(Clone)]
pub struct Informers {
    pub ingresses: Arc<Informer<Ingress>>,
    pub classes: Arc<Informer<IngressClass>>,
    pub services: Arc<Informer<Service>>,
    pub slices: Arc<Informer<EndpointSlice>>,
    pub pods: Arc<Informer<PodAddresses>>,
    /// Needs to contain only those of the type `kubernetes.io/tls`.
    pub secrets: Arc<Informer<Secret>>,
    /// The pods of this machine, which no NetworkPolicy protects from the proxy.
    pub sandboxes: watch::Receiver<SandboxAddresses>,
}
