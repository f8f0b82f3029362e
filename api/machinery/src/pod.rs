//! Facts that are computed from a pod: the resources that it requests, and its quality of service.

pub mod quality;
mod resources;

pub(crate) use resources::infeasible_generation;
pub use resources::{Basis, container_resources, is_whole_pod_limited, resources};
