//! Scales workloads by their metrics (kube-controller-manager: `horizontal-pod-autoscaler-controller`).
//!
//! `metrics` reads the values, `replicas` turns each into a number of replicas, and `behavior` limits the highest of them.

mod behavior;
mod controller;
mod metrics;
mod replicas;
mod report;
#[cfg(test)]
mod tests;

pub use controller::start;
