//! The cluster's DNS server. Every node runs one for its own pods, so a lookup does not depend on another machine.
//!
//! The records are those of the "Kubernetes DNS-Based Service Discovery" specification 1.1.0. They are computed from the
//! informers for each query, so they are never older than the watch. Other names are forwarded.

mod backlog;
mod forward;
mod resolver;
mod reverse;
mod server;
#[cfg(test)]
mod tests;
mod transport;
mod turns;
mod zone;

pub use server::start;

use api_client::Informer;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Namespace and name of the optional ConfigMap with `stubDomains` and `upstreamNameservers`, in the format of kube-dns.
pub const SETTINGS: (&str, &str) = ("kube-system", "kube-dns");

#[derive(Clone, Debug)]
pub struct Options {
    pub listen: SocketAddr,
    /// Such as `cluster.local`.
    pub domain: String,
    /// The file with the machine's name servers.
    pub resolv_conf: PathBuf,
}

/// The objects that the server reads.
#[derive(Clone)]
pub struct Informers {
    pub services: Arc<Informer<Service>>,
    pub slices: Arc<Informer<EndpointSlice>>,
    /// Contains only [`SETTINGS`].
    pub settings: Arc<Informer<ConfigMap>>,
}
