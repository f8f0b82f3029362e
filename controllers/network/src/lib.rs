//! Controllers for the network features that Kubernetes leaves to add-ons: load balancers, Ingresses and NetworkPolicies.
//!
//! They have their own lease, so that they also run when a kube-controller-manager replaces the other controllers.

pub mod addresses;
pub mod policies;

use api_client::{InformerFactory, Recorder};
use daemon::Supervisor;
use kube::Client;

/// Name of the component, its lease and, with the prefix `system:`, its user.
pub const NAME: &str = "raftsman-network-controller";

/// The resources of one term of leadership.
#[derive(Clone)]
pub struct Context {
    pub client: Client,
    pub informers: InformerFactory,
    pub recorder: Recorder,
    pub term: Supervisor,
}
