//! Connections, TLS and HTTP: the accept loop, request and response bodies, query parameters, and limits of connections.
//!
//! The accept loop is our own, because the authentication filter needs the client's certificate chain. rustls only checks
//! that the client holds the private key; the filter checks that the certificate is trusted and which user it names.
//!
//! Not here: authentication and authorization (`filters`), and parsing of paths (`filters::request_info`).

pub mod accept;
pub mod body;
mod ciphers;
pub mod connection;
pub mod connections;
pub mod context;
pub(crate) mod delivery;
pub(crate) mod forward;
mod frame_counters;
mod handshake;
mod metered;
pub mod peer;
pub mod query;
mod records;
pub mod request_body;
pub mod respond;
pub(crate) mod segments;
pub(crate) mod shared_frames;
mod throttle;
pub mod tls;
mod unauthenticated;
pub(crate) mod upgrade;
pub(crate) mod usage;

pub use body::{Body, BoxError};
pub use context::RequestContext;
pub use peer::Peer;
pub use query::Query;
pub use request_body::RequestBody;
pub use tls::TlsMaterial;
