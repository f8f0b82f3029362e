//! The client of a connection: its address and certificate chain.

use crate::auth::x509::CachedIdentity;
use crate::http::usage::Usage;
use rustls::pki_types::CertificateDer;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The client of a connection. All requests of the connection share it.
#[derive(Debug)]
pub struct Peer {
    pub address: SocketAddr,
    /// The certificates that the client sent, its own first; may be empty. `auth::x509` verifies them.
    pub chain: Vec<CertificateDer<'static>>,
    /// The result of verifying the chain, so that this happens once per connection.
    pub(crate) identity: CachedIdentity,
    pub(crate) usage: Arc<Usage>,
    /// True after a request has run without a turn, although its client was over the CPU budget.
    pub(crate) has_skipped_turn: AtomicBool,
}

impl Peer {
    pub fn new(address: SocketAddr, chain: Vec<CertificateDer<'static>>) -> Self {
        Self::accepted(address, chain, Arc::default())
    }

    pub(crate) fn accepted(address: SocketAddr, chain: Vec<CertificateDer<'static>>, usage: Arc<Usage>) -> Self {
        Self { address, chain, identity: CachedIdentity::default(), usage, has_skipped_turn: AtomicBool::new(false) }
    }
}
