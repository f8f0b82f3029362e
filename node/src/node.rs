//! The Node object: registration, heartbeats and conditions.

pub(crate) mod firewall;
pub mod heartbeat;
mod lease;
pub mod object;
pub mod runtime;
pub mod state;
mod transitions;
