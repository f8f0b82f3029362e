//! Selects the service for a call by its path.

use http::{Request, Response};
use std::convert::Infallible;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};

use super::health::Health;
use super::health::proto::health_server::{self, HealthServer};
use super::proto::cluster_server::{self, ClusterServer};
use super::proto::kv_server::{self, KvServer};
use super::proto::lease_server::{self, LeaseServer};
use super::proto::maintenance_server::{self, MaintenanceServer};
use super::proto::watch_server::{self, WatchServer};
use super::services::Services;
use crate::local_store::LocalStore;

/// Bytes of a message that etcd allows in addition to the largest request. Larger ones are rejected by gRPC with
/// RESOURCE_EXHAUSTED (see `http_service.rs`), smaller ones above the request limit by the store with etcd's message.
pub(super) const OVERHEAD_BYTES: usize = 512 << 10;

/// The services of etcd's API. Cheap to clone.
#[derive(Clone)]
pub(super) struct Dispatch {
    kv: KvServer<Services>,
    watch: WatchServer<Services>,
    lease: LeaseServer<Services>,
    cluster: ClusterServer<Services>,
    maintenance: MaintenanceServer<Services>,
    health: HealthServer<Health>,
}

impl Dispatch {
    pub(super) fn new(store: &Arc<LocalStore>, stop: &CancellationToken) -> Self {
        let services = Arc::new(Services { store: Arc::clone(store), stop: stop.clone() });
        macro_rules! limited {
            ($server:ident) => {
                $server::from_arc(Arc::clone(&services))
                    .max_decoding_message_size(store.request_bytes_max() + OVERHEAD_BYTES)
                    .max_encoding_message_size(usize::MAX)
            };
        }
        Self {
            kv: limited!(KvServer),
            watch: limited!(WatchServer),
            lease: limited!(LeaseServer),
            cluster: limited!(ClusterServer),
            maintenance: limited!(MaintenanceServer),
            health: HealthServer::new(Health { stop: stop.clone() }),
        }
    }

    /// Calls the service in the path; `None` if there is no such service.
    pub(super) fn call(&self, request: Request<Body>) -> Option<BoxFuture<Response<Body>, Infallible>> {
        let (service, _) = request.uri().path().strip_prefix('/')?.split_once('/')?;
        Some(match service {
            kv_server::SERVICE_NAME => self.kv.clone().call(request),
            watch_server::SERVICE_NAME => self.watch.clone().call(request),
            lease_server::SERVICE_NAME => self.lease.clone().call(request),
            cluster_server::SERVICE_NAME => self.cluster.clone().call(request),
            maintenance_server::SERVICE_NAME => self.maintenance.clone().call(request),
            health_server::SERVICE_NAME => self.health.clone().call(request),
            _ => return None,
        })
    }
}
