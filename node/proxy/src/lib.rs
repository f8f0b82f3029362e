//! The service proxy of a node: it forwards connections to a Service to one of its endpoints, as kube-proxy does.
//!
//! `plan` computes the routes of a Service, `table` compares them with those in effect, and `sync` passes the differences to
//! `nftables`, `iptables`, `ipvs` or `sockets`. The rules in the kernel outlast the process, as its containers do.

mod affinity;
mod command;
mod conntrack;
mod cost;
pub mod firewall;
pub mod host;
mod iptables;
mod ipvs;
mod kernel;
mod metrics;
mod nftables;
mod options;
mod plan;
mod route;
mod sockets;
mod sync;
mod table;
#[cfg(test)]
mod tests;

pub use command::Error;
pub use ipvs::check_ipvs;
pub use kernel::remove_rules;
pub use options::{CLOSED_PORT, Mode, Options};
pub use sync::{Informers, start};
