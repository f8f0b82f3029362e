//! Decides if this member may campaign.

use std::convert::Infallible;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

use super::Replica;

impl Replica {
    /// False while this member is paused or suspended: a leader must write its log, and its state determines what clients get.
    /// Also false until the bootstrap is done: a restored member is a voter from its first start, and a candidate votes for itself.
    pub(crate) fn may_campaign(&self) -> bool {
        self.bootstrap.is_done() && !self.is_paused() && !self.state.is_suspended()
    }

    /// Enables or disables elections after a timeout. Must be called after each change of [`Self::may_campaign`].
    ///
    /// openraft ignores this setting for a triggered election and for a transfer of the leadership.
    pub(super) fn update_elections(&self) {
        // The state is read under the lock, so that an older decision cannot overwrite a newer one.
        let _updating = self.updating_elections.lock();
        self.raft.runtime_config().elect(self.may_campaign());
    }

    /// Updates the elections when a suspension ends. The state machine, which ends it, has no access to openraft. Runs until `stop`.
    pub(super) async fn watch_suspension(self: Arc<Self>, stop: CancellationToken) -> Result<(), Infallible> {
        let mut suspension = self.state.subscribe_suspension();
        loop {
            self.update_elections();
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                // The sender lives in self: the wait cannot fail.
                _ = suspension.changed() => {}
            }
        }
    }
}
