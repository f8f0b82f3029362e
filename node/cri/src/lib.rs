//! Container runtimes for the node agent: the trait [`Runtime`], modelled on the Container Runtime Interface (CRI) v1,
//! a client of real runtimes, and a fake runtime for simulated nodes and tests.

pub mod child;
pub mod client;
pub mod fake;
pub mod image;
pub mod runtime;
pub mod supervise;
pub mod types;

pub use client::Client;
pub use runtime::{Error, ErrorKind, Result, Runtime};
pub use types::*;
