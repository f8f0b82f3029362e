//! Decides if this member may campaign.

use super::Replica;

impl Replica {
    /// False while this member is paused or suspended: a leader must write its log, and its state determines what clients get.
    pub(crate) fn may_campaign(&self) -> bool {
        !self.is_paused() && !self.state.is_suspended()
    }

    /// Enables or disables elections after a timeout. Must be called after each change of a pause or a suspension.
    ///
    /// openraft ignores this setting for a triggered election and for a transfer of the leadership.
    pub(super) fn update_elections(&self) {
        // The state is read under the lock, so that an older decision cannot overwrite a newer one.
        let _updating = self.updating_elections.lock();
        self.raft.runtime_config().elect(self.may_campaign());
    }
}
