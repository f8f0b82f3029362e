//! EndpointSlice controller: writes the slices with the pods of each Service (kube-controller-manager:
//! `pkg/controller/endpointslice`).

mod controller;
pub mod plan;
pub mod ports;
pub mod selection;
mod topology;

#[cfg(test)]
mod tests;

pub use controller::start;
pub(crate) use controller::{carry_out, queue_on_slice_change, slices_of};
