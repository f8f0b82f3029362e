//! The cluster version: the newest version that all members of a cluster support.
//!
//! It is replicated and never decreases. It limits the format that members write to the log and send to each other. A
//! member can read all versions up to its own. A cluster with a newer version rejects it.
//!
//! | version | adds |
//! |--:|---|
//! | 1 | the initial format |
//! | 2 | [`Operation::ClusterVersion`](crate::Operation::ClusterVersion); forwarded commands have an id, to detect duplicates |
//! | 3 | members can change: memberships with members that were added to a running cluster |
//! | 4 | transactions with more than 128 operations on a path |

/// The version of a cluster in which no version was set yet.
pub const OLDEST: u8 = 1;

/// The first version in which all members apply transactions with more than 128 operations on a path.
pub const LONG_TRANSACTIONS: u8 = 4;

/// The newest version that this program supports.
pub const NEWEST: u8 = 4;
