//! Certificate signing requests: approves those of kubelets, signs approved ones for the four signers of Kubernetes, and
//! deletes old ones (kube-controller-manager: `pkg/controller/certificates`).

mod controller;
pub mod plan;
mod pod_requests;
#[cfg(test)]
mod tests;

pub(crate) use controller::condition;
pub use plan::Order;

use crate::Context;

pub fn start(context: &Context) {
    controller::start(context);
    pod_requests::start(context);
}
