//! Errors of commands. An [`Error`] is a response that is the same on all members; a [`Fatal`] error stops the member.

use crate::revision::Revision;

/// A rejected request. The messages are those of etcd's v3 API after the prefix `etcdserver: `.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Error {
    /// The revision is below the compacted revision.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// The revision is higher than the current one.
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    /// `ignore_value` or `ignore_lease` for a key that does not exist, or an empty operation in a transaction.
    #[error("key not found")]
    KeyNotFound,
    #[error("key is not provided")]
    EmptyKey,
    /// The request has a value although `ignore_value` is set.
    #[error("value is provided")]
    ValueProvided,
    /// The request has a lease although `ignore_lease` is set.
    #[error("lease is provided")]
    LeaseProvided,
    /// More operations in one transaction than the limit, by default [`crate::check::TXN_OPERATIONS_MAX`].
    #[error("too many operations in txn request")]
    TooManyOps,
    /// Two operations of one transaction write the same key.
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// Unknown sort order or target.
    #[error("invalid sort option")]
    InvalidSortOption,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    /// TTL above [`crate::lease::TTL_SECONDS_MAX`].
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// A NOSPACE alarm is active.
    #[error("mvcc: database space exceeded")]
    NoSpace,
    /// A CORRUPT alarm is active.
    #[error("corrupt cluster")]
    Corrupt,
    /// The ranges of a transaction have used up their memory. Unlike the other errors, this one only replaces the
    /// response: the writes are applied.
    #[error("the ranges of the txn read too much data; its writes were applied")]
    ReadsTooLarge,
}

/// A failure of the backend. The member must stop, because the command may have succeeded on others.
#[derive(Debug, thiserror::Error)]
pub enum Fatal<E> {
    /// The backend failed.
    #[error("failed to read a value")]
    Values(#[source] E),
    /// The index refers to a row that the backend does not have.
    #[error("the value of revision {}.{} is missing from the backend", .0.main, .0.sub)]
    Missing(Revision),
}
