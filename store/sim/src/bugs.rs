//! The bugs that can be planted into members, to prove that the simulation finds them.

use store_simulated::probe::Bug;

/// All bugs.
pub const ALL: &[Bug] = &[
    Bug::AcknowledgeBeforeDisk,
    Bug::VoteForShorterLog,
    Bug::ReadWithoutLeader,
    Bug::ReuseReadIndex,
    Bug::ConfirmWithoutQuorum,
    Bug::ProposeRepeatedMessage,
    Bug::ApplyTwice,
    Bug::PurgeUnflushed,
    Bug::SkipAfterSnapshot,
    Bug::ProgressBeforeEvents,
    Bug::RenewWithoutQuorum,
    Bug::WatchCompacted,
];

/// The bug with this name.
pub fn by_name(name: &str) -> Option<Bug> {
    ALL.iter().copied().find(|bug| format!("{bug:?}") == name)
}
