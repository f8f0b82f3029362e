//! Moves watches away from a server whose store has lost its leader. The other servers may continue without it.
//!
//! Watches end as at their timeout, so clients resume them without a list. New ones are short instead of rejected: if all servers
//! are without a leader, clients still get the cached objects, and are not in a backoff when the quorum returns. A new watch without
//! `sendInitialEvents` gets 410 if it times out between its initial events.

use super::{Call, Handlers};
use api_storage::{ResourceStore, Storage, WatchOptions};
use rand::RngExt;
use std::convert::Infallible;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Without a leader, watches end after a random time between this and its double. client-go lists again after a watch of less
/// than a second.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

impl Handlers {
    /// Ends the running watches whenever the store has lost its leader. Returns when the server shuts down.
    pub(crate) async fn end_watches_without_leader(&self, storage: &Storage) -> Result<(), Infallible> {
        while self.closing.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
            if storage.store().is_cut_off() {
                let running = std::mem::replace(&mut *self.leader_lost.lock(), self.closing.child_token());
                running.cancel();
            }
        }
        Ok(())
    }
}

impl Call<'_> {
    /// Drains the connection if the store has no leader. An informer whose watch has expired repeats its list on this connection,
    /// and opens no watch that would drain it.
    pub(super) fn drain_after_failed_list(&self) {
        if let Some(connection) = &self.cx.connection
            && self.kind.store().is_ok_and(ResourceStore::is_cut_off)
        {
            connection.drain();
        }
    }

    /// Returns the token that ends a new watch. Without a leader, it also shortens the watch and drains its connection.
    pub(super) fn limit_watch(&self, store: &ResourceStore, options: &mut WatchOptions) -> CancellationToken {
        // Clients in this process cannot use another server.
        let Some(connection) = &self.cx.connection else { return self.handlers.closing.clone() };
        if !store.is_cut_off() {
            return self.handlers.leader_lost.lock().clone();
        }
        // A load balancer for TCP chooses another server only for a new connection.
        connection.drain();
        let timeout_max = TIMEOUT_MIN.mul_f64(1.0 + rand::rng().random::<f64>());
        options.timeout = options.timeout.map(|timeout| timeout.min(timeout_max));
        self.handlers.closing.clone()
    }
}
