//! The scheduler: selects a node for each pod.
//!
//! Everything up to binding is a pure function of a snapshot. [`queue`] orders the waiting pods, [`algorithm`] runs the
//! plugins of [`framework`] on the nodes of a [`snapshot`], and [`cache`] keeps decisions until the API server shows them.
//! [`topology`] counts pods for affinity and spreading. [`config`] creates the profiles, and [`run`] connects all parts to the API
//! server.

pub mod algorithm;
pub mod bind;
pub mod cache;
pub mod config;
pub mod framework;
pub mod host_ports;
pub mod listers;
pub mod metrics;
pub mod node_info;
pub mod node_view;
pub mod plugins;
pub mod pod_info;
pub mod queue;
pub mod run;
pub mod snapshot;
pub mod topology;

mod decide;
mod extender;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use config::Config;
pub use run::start;
