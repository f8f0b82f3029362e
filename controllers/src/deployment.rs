//! Deployment controller: rolls out pod templates through ReplicaSets (kube-controller-manager:
//! `pkg/controller/deployment`).

mod controller;
pub mod numbers;
pub mod plan;
pub mod progress;
pub mod rollback;
pub mod scale;
pub mod template;

#[cfg(test)]
mod tests;

pub use controller::start;
