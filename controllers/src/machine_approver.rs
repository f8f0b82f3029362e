//! Approves the certificate requests of machines that join with `raftsman agent`. kube-controller-manager has no equivalent.
//!
//! A token gets the client certificate of a node only if no other machine has that name. The node then requests its other
//! certificates itself. Serving certificates with host names or addresses are left to an administrator.

mod controller;
mod plan;
#[cfg(test)]
mod tests;

pub use controller::start;
