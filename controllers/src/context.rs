//! Clients, informers, tasks and settings that every controller receives.

use crate::{Informers, certificates, tokens};
use api_client::Recorder;
use daemon::{OnError, Supervisor, TaskKind};
use kube::Client;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::watch;

const ROOT_CA: TaskKind = TaskKind { name: "changes of the root CA", on_error: OnError::ShutDown };

/// Creates a client that acts as the service account of this name in `kube-system`.
pub type ClientFor = Arc<dyn Fn(&str) -> Client + Send + Sync>;

/// Signs the token of a service account. The error is a message.
pub type SignToken = Arc<dyn Fn(&tokens::Claims) -> Result<String, String> + Send + Sync>;

/// Issues a certificate, as PEM.
pub type SignCertificate = Arc<dyn Fn(&certificates::Order) -> Result<String, SignError> + Send + Sync>;

/// The reason why no certificate was issued, as a message.
#[derive(Debug, PartialEq, Eq)]
pub enum SignError {
    /// The request can never be signed.
    Request(String),
    /// A later attempt may succeed, for example with a new CA.
    Signer(String),
}

#[derive(Clone)]
pub struct Options {
    /// The controllers that run.
    pub selection: crate::Selection,
    /// Certificates of the cluster CA in PEM, which are published in every namespace. They can change.
    pub root_ca_pem: watch::Receiver<String>,
    pub sign_token: SignToken,
    /// Signs with the cluster CA.
    pub sign_certificate: SignCertificate,
    /// The networks from which nodes get the ranges of their pods, one per address family.
    pub pod_pools: Vec<crate::node_ipam::Pool>,
    /// Networks of Services. No node gets a range in them.
    pub service_ranges: Vec<ipnet::IpNet>,
    /// Time without a heartbeat after which a node is unreachable (kube-controller-manager: 50 s).
    pub node_monitor_grace_period: std::time::Duration,
}

#[derive(Clone)]
pub struct Context {
    /// Client with the identity of the controller manager.
    pub client: Client,
    /// Creates clients with the identity of a controller.
    pub client_for: ClientFor,
    pub informers: Arc<Informers>,
    /// Posts events. Each controller sets its own name.
    pub recorder: Recorder,
    /// Runs the controllers' tasks. Its token is cancelled when the term of leadership ends.
    pub supervisor: Supervisor,
    pub options: Arc<Options>,
}

impl Context {
    /// Calls `requeue` after each change of the cluster CA.
    pub(crate) fn on_new_root_ca(&self, requeue: impl Fn() + Send + Sync + 'static) {
        let (mut changes, stop) = (self.options.root_ca_pem.clone(), self.supervisor.token().clone());
        // The first reconciliation of each key uses the present value.
        changes.mark_unchanged();
        self.supervisor.spawn(ROOT_CA, async move {
            while let Some(Ok(())) = stop.run_until_cancelled(changes.changed()).await {
                requeue();
            }
            Ok::<(), Infallible>(())
        });
    }
}
