//! Proxied and upgraded connections, for the API server and the node agent.
//!
//! ```text
//! client                                   API server          node agent     container runtime
//! WebSocket up to v4 --------------------- splice ------------ splice ------- the same protocol
//! SPDY ----------------------------------- splice ------------ spdy::filter - the same protocol
//! WebSocket v5.channel.k8s.io ------------ channels::run ----- spdy::filter - SPDY, v4.channel.k8s.io
//! WebSocket SPDY/3.1+portforward.k8s.io -- websocket::tunnel - spdy::filter - SPDY, portforward.k8s.io
//! ```
//!
//! Nothing here starts a task or has a queue. A connection needs constant memory, whatever the size of its messages, and a slow
//! receiver slows down the sender.

pub mod body;
pub mod channels;
pub mod client;
pub mod headers;
pub mod links;
mod relay;
pub mod spdy;
pub mod tls;
pub mod websocket;

pub use relay::{Duplex, Io, Stall, configure, remove_unsent_limit, splice, splice_observed};

#[cfg(test)]
mod tests;
