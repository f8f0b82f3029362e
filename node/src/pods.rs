//! Runs the pods of this node, each with its own worker.

pub mod admission;
pub mod backoff;
pub mod config;
pub(crate) mod decoded;
pub(crate) mod ephemeral;
pub(crate) mod image_name;
pub mod observed;
pub(crate) mod overdue;
pub mod plan;
pub(crate) mod resize;
pub(crate) mod resources;
pub(crate) mod roster;
pub mod status;
pub(crate) mod stored;
mod termination_order;
pub mod unsupported;
pub mod worker;

#[cfg(test)]
mod tests;
