//! Cluster addresses and node ports of services.
//!
//! A claim is one stored object per address or port, so that two API servers cannot allocate the same one, even if
//! their caches are stale. It is created before the service is written, and released if the write fails. A crash in
//! between leaves a claim without a service, which [`repair`] removes.
//!
//! Not here: the addresses and ports that a service needs (`resources/core/service`).

mod addresses;
mod claims;
mod networks;
mod ports;
mod range;
pub mod repair;

pub use addresses::{AddressError, Addresses};
pub use claims::Held;
pub use networks::{Networks, NetworksError};
pub use ports::{NodePorts, PortError};

/// The group under which allocated node ports are stored. It is not served.
pub(crate) const PORTS_GROUP: &str = "alloc.raftsman";
