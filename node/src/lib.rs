//! The node agent: runs the pods that are bound to its node, and reports the status of the pods and of the node.
//!
//! It is an ordinary client of the API server. A watch returns the pods of its node, and the container runtime lists the
//! existing containers. [`pods::plan`] compares the two and decides what to do; each pod has a worker that carries out
//! its plan.

pub mod agent;
mod api_request;
mod cgroups;
pub mod container_setup;
mod credential_providers;
mod csi;
pub mod disk_reserve;
pub mod events;
mod eviction;
mod files;
mod hardware;
pub mod hollow;
pub mod hooks;
mod image_gc;
mod kubelet_config;
mod locks;
pub mod logs;
mod memory;
pub mod node;
pub mod options;
pub mod pod_network;
pub mod pods;
pub mod probes;
pub mod programs;
pub mod provisioner;
pub mod real;
mod records;
mod rpc;
pub mod server;
mod shutdown;
mod slots;
mod static_pods;
pub mod stats;
mod tasks;
#[cfg(test)]
mod testing;
mod user_namespaces;
pub mod volumes;

pub use agent::{Agent, StartError, start};
pub use credential_providers::CredentialProviders;
pub use hollow::start_hollow;
pub use kubelet_config::KubeletConfig;
pub use memory::MachineMemory;
pub use node_cri::image::tar;
pub use node_cri::supervise::{Mirror, Missing, Tools, find_program};
pub use options::{Capacity, CertificateSource, Certificates, HollowOptions, Options, Real, ServerOptions};
pub use real::{Engine, check_no_lost_containers, start_real, stop_containers};
