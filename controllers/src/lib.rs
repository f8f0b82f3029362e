//! The built-in controllers. Each is a client of the API server with its own identity, and has no privilege that a
//! third-party client with the same role would not have.
//!
//! Most controllers are a folder: `plan.rs` decides (a pure function from observed state to actions), `controller.rs`
//! watches objects and carries out the plan, and `tests.rs` contains tests with tables.

pub mod context;
pub mod informers;

pub mod attach_detach;
pub mod autoscaler;
pub mod bootstrap_tokens;
pub mod certificates;
pub mod clusterrole_aggregation;
pub mod cronjob;
pub mod daemonset;
pub mod deployment;
pub mod device_taints;
pub mod disruption;
pub mod endpoints;
pub mod endpointslice;
pub mod endpointslice_mirroring;
pub mod ephemeral_volumes;
pub mod garbage_collector;
pub mod job;
pub mod machine_approver;
pub mod namespace;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod persistent_volumes;
pub mod pod_gc;
pub mod replicaset;
pub mod resource_claims;
pub mod resource_quota;
pub mod root_ca;
pub mod service_cidr;
pub mod serviceaccount;
pub mod statefulset;
pub mod storage_migration;
pub mod storage_protection;
pub mod tokens;
pub mod trust_bundle;
pub mod ttl;
pub mod ttl_after_finished;
pub mod volume_expansion;

mod discover;
mod history;
mod objects;
mod ownership;
mod pods;
mod replacements;
mod search;
mod selection;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod trigger_time;

pub use context::{ClientFor, Context, Options, SignCertificate, SignError, SignToken};
pub use informers::Informers;
pub use selection::{Selection, SelectionError};

/// Starts each selected controller as soon as its informers are synced. They run until the token of the context's
/// supervisor is cancelled.
pub fn start(context: &Context) {
    context.options.selection.start(context);
}
