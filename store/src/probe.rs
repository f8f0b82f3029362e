//! Hooks for the simulation (`store/sim`): it observes what members apply, ends processes at any step that writes files, and
//! plants bugs to prove that it would find them. In the store itself these functions do nothing.

#[cfg(not(simulation))]
mod disabled {
    use crate::raft::types::{LogId, StoredMembership};
    use store_mvcc::{Change, Meta};
    use store_types::Command;

    /// True if the simulation has planted this bug.
    pub(crate) const fn planted(_bug: super::Bug) -> bool {
        false
    }

    /// Called before each change of a file.
    pub(crate) fn writing() {
        #[cfg(test)]
        crate::state::recorded_bugs::interrupt();
    }

    /// Called when an entry was applied, with the revisions after it.
    pub(crate) fn applied(_position: LogId, _commands: &[Command], _changes: &[Change], _meta: Meta) {}

    /// Called when an entry with the members of the cluster was applied.
    pub(crate) fn members_changed(_membership: &StoredMembership) {}
}

#[cfg(simulation)]
pub(crate) use crate::simulation::hooks::{applied, members_changed, planted, writing};
#[cfg(not(simulation))]
pub(crate) use disabled::{applied, members_changed, planted, writing};

/// A bug that a simulation can plant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// An entry counts as durable before it is on disk (etcd bug 14370).
    AcknowledgeBeforeDisk,
    /// A vote is given to a candidate whose log is shorter.
    VoteForShorterLog,
    /// A linearizable read does not ask the leader.
    ReadWithoutLeader,
    /// A read index is used for reads that arrived after it was requested (etcd bug 20418).
    ReuseReadIndex,
    /// The request of any follower for a read index confirms the leader.
    ConfirmWithoutQuorum,
    /// A forwarded command is proposed again if its message arrives again.
    ProposeRepeatedMessage,
    /// The position of an entry is written with the next one, so a restart applies the last entry again.
    ApplyTwice,
    /// The log is purged up to entries that are not in the flushed state.
    PurgeUnflushed,
    /// Watchers miss the revisions that an installed snapshot contains (etcd bug 15271).
    SkipAfterSnapshot,
    /// A progress notification is sent before the events up to its revision (etcd bug 15220).
    ProgressBeforeEvents,
    /// A lease is renewed without confirming that this member still leads.
    RenewWithoutQuorum,
    /// A watch below the compacted revision misses events instead of being cancelled (etcd bug 18089).
    WatchCompacted,
}
