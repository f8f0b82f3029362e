//! Gives each node a range of addresses for its pods, in `spec.podCIDRs` (kube-controller-manager: `pkg/controller/nodeipam`).

mod controller;
mod plan;
#[cfg(test)]
mod tests;

pub use controller::{ranges, start};
pub use plan::Pool;

/// The name in the flag `--controllers`.
pub const NAME: &str = "node-ipam-controller";
