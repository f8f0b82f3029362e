//! Node lifecycle controller: marks nodes without heartbeats as unknown, taints them and evicts their pods
//! (kube-controller-manager: `pkg/controller/nodelifecycle` and `tainteviction`).

mod controller;
pub mod plan;
mod zones;

#[cfg(test)]
mod tests;

pub use controller::start;
