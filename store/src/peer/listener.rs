//! The sockets on which a member serves the others. The only member of a cluster opens them when another one is to join.

use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;

use super::SharedHandler;
use crate::error::StartError;
use crate::identity::Identity;
use crate::rpc::{self, ServerTls};
use daemon::Supervisor;

/// Serves the other members on one set of addresses.
pub(crate) struct PeerListener {
    pub(crate) identity: Identity,
    pub(crate) tls: Option<Arc<ServerTls>>,
    pub(crate) handler: SharedHandler,
    pub(crate) supervisor: Supervisor,
    pub(crate) addresses: Mutex<Vec<SocketAddr>>,
}

impl PeerListener {
    /// Opens these addresses, unless there are open ones. Returns false in that case.
    ///
    /// # Errors
    /// An address cannot be listened on.
    pub(crate) async fn open(self: &Arc<Self>, urls: &[String]) -> Result<bool, StartError> {
        let (listener, urls) = (Arc::clone(self), urls.to_vec());
        let opened = async move { listener.open_here(&urls).await };
        match self.supervisor.runtime() {
            // Sockets belong to the runtime that opens them.
            Some(runtime) => {
                runtime.spawn(opened).await.unwrap_or_else(|error| Err(StartError::Raft(error.to_string())))
            }
            None => opened.await,
        }
    }

    async fn open_here(&self, urls: &[String]) -> Result<bool, StartError> {
        if !self.addresses.lock().is_empty() {
            return Ok(false);
        }
        let listeners = rpc::bind(urls).await?;
        let addresses = rpc::addresses(&listeners);
        rpc::serve_peers(listeners, self.tls.as_ref(), self.identity, &self.handler, &self.supervisor)
            .map_err(|error| StartError::Listen { url: urls.join(","), error })?;
        *self.addresses.lock() = addresses;
        Ok(true)
    }
}
