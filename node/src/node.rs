//! The Node object: registration, heartbeats and conditions.

pub mod heartbeat;
mod lease;
pub mod object;
pub mod runtime;
pub mod state;
mod transitions;
