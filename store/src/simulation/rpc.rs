//! Takes the place of the listeners and of gRPC between members. A simulated member has neither: clients call its store, and
//! the configuration has a [`Transport`].

use async_trait::async_trait;
use bytes::Bytes;
use daemon::Supervisor;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Tls;
use crate::error::StartError;
use crate::identity::Identity;
use crate::local_store::LocalStore;
use crate::peer::{CallError, Method, SharedHandler, Target, Transport};

const NONE: &str = "a simulated member has no listeners and no gRPC";

pub(crate) struct Listener;

pub(crate) struct ServerTls;

impl ServerTls {
    pub(crate) fn new(_files: &Tls) -> Result<Arc<Self>, StartError> {
        Err(StartError::Config(NONE.into()))
    }

    pub(crate) fn reload(&self) {}
}

pub(crate) async fn bind(urls: &[String]) -> Result<Vec<Listener>, StartError> {
    if urls.is_empty() { Ok(Vec::new()) } else { Err(StartError::Config(NONE.into())) }
}

pub(crate) fn addresses(_listeners: &[Listener]) -> Vec<SocketAddr> {
    Vec::new()
}

pub(crate) fn serve_clients(
    _listeners: Vec<Listener>,
    _tls: Option<&Arc<ServerTls>>,
    _store: &Arc<LocalStore>,
    _supervisor: &Supervisor,
) {
}

pub(crate) fn serve_metrics(
    _urls: &[String],
    _listeners: Vec<Listener>,
    _tls: Option<&Arc<ServerTls>>,
    _store: &Arc<LocalStore>,
    _supervisor: &Supervisor,
) {
}

pub(crate) fn serve_peers(
    _listeners: Vec<Listener>,
    _tls: Option<&Arc<ServerTls>>,
    _identity: Identity,
    _handler: &SharedHandler,
    _supervisor: &Supervisor,
) -> std::io::Result<()> {
    Ok(())
}

/// Reaches no member.
pub(crate) struct GrpcTransport;

impl GrpcTransport {
    pub(crate) fn new(_identity: Identity, _tls: Option<Tls>) -> Self {
        Self
    }

    pub(crate) async fn shows_certificate(&self, _: &Target, _: Duration) -> bool {
        false
    }
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn call(&self, _: &Target, _: Method, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        Err(CallError::Unreachable(NONE.into()))
    }

    async fn is_refused(&self, _: &Target, _: Duration) -> bool {
        false
    }
}

/// Counters of gRPC calls, which stay 0.
pub(crate) mod call_metrics {
    use prometheus::IntCounter;

    #[derive(Clone)]
    pub(crate) struct CallMetrics {
        started: IntCounter,
        handled: IntCounter,
    }

    impl CallMetrics {
        pub(crate) fn new() -> Self {
            let counter = |name| IntCounter::new(name, "0 in a simulation.").expect("the name is valid");
            Self { started: counter("grpc_server_started_total"), handled: counter("grpc_server_handled_total") }
        }

        pub(crate) fn started(&self) -> &IntCounter {
            &self.started
        }

        pub(crate) fn handled(&self) -> &IntCounter {
            &self.handled
        }
    }
}
