//! Decides if this member may campaign, and runs the periodic work of a suspended member.

use std::convert::Infallible;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

use super::Replica;

/// Election timeouts in which an intact voter may try to be elected before a suspended member campaigns.
const TIMEOUTS_BEFORE_CAMPAIGN: u32 = 5;

impl Replica {
    /// False while this member is paused or suspended: a leader must write its log, and its state determines what clients get.
    /// Also false until the bootstrap is done: a restored member is a voter from its first start, and a candidate votes for itself.
    /// [`Self::help_intact_voter_to_lead`] makes the only exception.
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

    /// Does the periodic work of a suspended member, and updates the elections when the suspension ends. The state machine, which
    /// ends it, has no access to openraft. Runs until `stop`.
    pub(super) async fn watch_suspension(self: Arc<Self>, stop: CancellationToken) -> Result<(), Infallible> {
        let mut suspension = self.state.subscribe_suspension();
        let mut timeouts_without_leader = 0;
        loop {
            self.update_elections();
            let round = async {
                tokio::time::sleep(self.leadership.election_timeout()).await;
                self.help_intact_voter_to_lead(&mut timeouts_without_leader).await;
                // Last, because it changes the suspension, which cancels the round.
                if self.state.has_damage_mark_failed() {
                    self.mark_damaged();
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                // The sender lives in self: the wait cannot fail.
                _ = suspension.changed() => {}
                () = round, if self.state.is_suspended() => {}
            }
        }
    }

    /// Transfers the leadership of this suspended member, and campaigns if the intact voters fail to elect a leader.
    ///
    /// If the intact voters lack the newest entries, Raft requires this member to reject them as candidates. Its log is intact, so
    /// it becomes the leader, replicates these entries, and then transfers the leadership.
    async fn help_intact_voter_to_lead(&self, timeouts_without_leader: &mut u32) {
        if self.leadership.established_term().is_some() {
            self.transfer_leadership().await;
        }
        let is_blocked = self.leadership.leader_id().is_none() && self.has_intact_voter(|_| true).await == Some(true);
        *timeouts_without_leader = if is_blocked { timeouts_without_leader.saturating_add(1) } else { 0 };
        if *timeouts_without_leader > TIMEOUTS_BEFORE_CAMPAIGN && self.bootstrap.is_done() && !self.is_paused() {
            // An error means that consensus has ended, and its own task reports why.
            let _ = self.raft.trigger().elect(true).await;
        }
    }
}
