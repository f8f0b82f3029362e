//! Waits until this member can serve linearizable reads from its own state.

use store_client::Error;
use tokio::sync::oneshot;

use super::{LEADER_POLL, REQUEST_TIMEOUT, Replica};
use crate::probe::{Bug, planted};

impl Replica {
    /// Waits until this member shows everything that was committed when the call was made.
    ///
    /// # Errors
    /// "request timed out" if no leader confirmed in time, as in etcd; "server stopped" if this member shuts down.
    pub(crate) async fn linearize(&self) -> Result<(), Error> {
        if self.leadership.is_alone_and_ready() || planted(Bug::ReadWithoutLeader) {
            return Ok(());
        }
        tokio::time::timeout(REQUEST_TIMEOUT, self.wait_for_confirmed_index()).await.map_err(|_| Error::TIMEOUT)?
    }

    /// Retries until a leader confirms an index, and waits until that is applied.
    async fn wait_for_confirmed_index(&self) -> Result<(), Error> {
        loop {
            match self.read_index().await {
                // The usual case needs no subscription.
                Ok(index) if self.state.applied().is_some_and(|applied| applied.index >= index) => return Ok(()),
                Ok(index) => {
                    self.state.wait_applied(index).await;
                    return Ok(());
                }
                Err(error) if error == Error::STOPPED => return Err(error),
                Err(_) => tokio::time::sleep(LEADER_POLL).await,
            }
        }
    }

    /// An index that covers everything that is committed now.
    pub(super) async fn read_index(&self) -> Result<u64, Error> {
        let (waiting, reply) = oneshot::channel();
        self.reads.send(waiting).await.map_err(|_| Error::STOPPED)?;
        self.returning_readers.arrive();
        reply.await.map_err(|_| Error::STOPPED)?
    }
}
