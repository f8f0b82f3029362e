//! Errors of the etcd v3 API. Clients compare the messages, so the messages must not change.

/// Result of a store operation.
pub type Result<T> = std::result::Result<T, Error>;

/// Begins the message of [`Error::not_connected`].
const NOT_CONNECTED: &str = "failed to connect to the store: ";

/// gRPC status codes that the etcd v3 API uses, with their gRPC numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Code {
    /// The caller canceled the request.
    Canceled = 1,
    /// An error that the API does not document.
    Unknown = 2,
    /// The request is invalid. Do not retry it.
    InvalidArgument = 3,
    /// The deadline passed. The outcome is unknown.
    DeadlineExceeded = 4,
    /// The lease or member does not exist.
    NotFound = 5,
    /// The client lacks the permission.
    PermissionDenied = 7,
    /// No space left, or too many requests. Retry later.
    ResourceExhausted = 8,
    /// The state of the store does not allow the request.
    FailedPrecondition = 9,
    /// The revision is compacted, or higher than the current one.
    OutOfRange = 11,
    /// The server does not implement the method.
    Unimplemented = 12,
    /// Bug in the server.
    Internal = 13,
    /// There is no leader, or the server is shutting down. Retry later or on another member.
    Unavailable = 14,
    /// The data of the store is corrupt.
    DataLoss = 15,
    /// The client is not authenticated.
    Unauthenticated = 16,
}

/// An error of the store: a gRPC code and the message of etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub code: Code,
    /// Message. Documented errors start with `etcdserver: `.
    pub message: std::borrow::Cow<'static, str>,
}

macro_rules! documented {
    ($($(#[$doc:meta])* $name:ident = $code:ident, $text:literal;)*) => {
        impl Error {
            $($(#[$doc])* pub const $name: Error = Error { code: Code::$code, message: std::borrow::Cow::Borrowed(concat!("etcdserver: ", $text)) };)*
            /// All documented errors.
            pub const DOCUMENTED: &'static [Error] = &[$(Self::$name),*];
        }
    };
}

documented! {
    /// The revision is below the compacted revision.
    COMPACTED = OutOfRange, "mvcc: required revision has been compacted";
    /// The revision is higher than the current one.
    FUTURE_REVISION = OutOfRange, "mvcc: required revision is a future revision";
    /// The TTL of the lease is above 9,000,000,000 s.
    LEASE_TTL_TOO_LARGE = OutOfRange, "too large lease TTL";
    /// The store has reached its size limit.
    NO_SPACE = ResourceExhausted, "mvcc: database space exceeded";
    /// Too many committed entries are not applied yet, or a queue is full.
    TOO_MANY_REQUESTS = ResourceExhausted, "too many requests";
    EMPTY_KEY = InvalidArgument, "key is not provided";
    /// `ignore_value` or `ignore_lease` for a key that does not exist.
    KEY_NOT_FOUND = InvalidArgument, "key not found";
    /// The request has a value although `ignore_value` is set.
    VALUE_PROVIDED = InvalidArgument, "value is provided";
    /// The request has a lease although `ignore_lease` is set.
    LEASE_PROVIDED = InvalidArgument, "lease is provided";
    /// More than 128 operations in one transaction.
    TOO_MANY_OPS = InvalidArgument, "too many operations in txn request";
    /// Two operations of one transaction write the same key.
    DUPLICATE_KEY = InvalidArgument, "duplicate key given in txn request";
    /// Unknown sort order or target.
    INVALID_SORT_OPTION = InvalidArgument, "invalid sort option";
    REQUEST_TOO_LARGE = InvalidArgument, "request is too large";
    LEASE_NOT_FOUND = NotFound, "requested lease not found";
    LEASE_EXISTS = FailedPrecondition, "lease already exists";
    NOT_LEADER = FailedPrecondition, "not leader";
    NO_LEADER = Unavailable, "no leader";
    /// The leader changed during the request. The outcome is unknown.
    LEADER_CHANGED = Unavailable, "leader changed";
    STOPPED = Unavailable, "server stopped";
    /// No response in time. The outcome is unknown.
    TIMEOUT = Unavailable, "request timed out";
    /// This member cannot serve now, and another one may; or too few members respond to change them safely.
    UNHEALTHY = Unavailable, "unhealthy cluster";
    CORRUPT = DataLoss, "corrupt cluster";
    PEER_URL_EXISTS = FailedPrecondition, "Peer URLs already exists";
    /// The change would leave fewer started members than a quorum.
    NOT_ENOUGH_STARTED = FailedPrecondition, "re-configuration failed due to not enough started members";
    MEMBER_BAD_URLS = InvalidArgument, "given member URLs are invalid";
    MEMBER_NOT_FOUND = NotFound, "member not found";
    MEMBER_NOT_LEARNER = FailedPrecondition, "can only promote a learner member";
    LEARNER_NOT_READY = FailedPrecondition, "can only promote a learner member which is in sync with leader";
    TOO_MANY_LEARNERS = FailedPrecondition, "too many learner members in cluster";
    /// A member is older than the change that was requested.
    NOT_CAPABLE = FailedPrecondition, "not capable";
    BAD_LEADER_TRANSFEREE = FailedPrecondition, "bad leader transferee";
    LEADER_TRANSFER_TIMEOUT = Unknown, "request timed out, leader transfer took too long";
}

impl Error {
    /// Creates an error that the API does not document.
    pub fn new(code: Code, message: impl Into<std::borrow::Cow<'static, str>>) -> Self {
        Self { code, message: message.into() }
    }

    /// The error of a request that was not sent, because no connection could be opened.
    pub fn not_connected(cause: &str) -> Self {
        Self::new(Code::Unavailable, format!("{NOT_CONNECTED}{cause}"))
    }

    /// True for [`Self::not_connected`].
    pub fn is_unsent(&self) -> bool {
        self.message.starts_with(NOT_CONNECTED)
    }

    /// True if a write that returned this error may have been applied. It is false for `NO_SPACE` and `STOPPED`, although
    /// etcd, unlike this store, can return them for an applied write.
    pub fn outcome_unknown(&self) -> bool {
        matches!(self.code, Code::Unknown | Code::DeadlineExceeded | Code::Canceled | Code::Internal)
            || *self == Self::LEADER_CHANGED
            || *self == Self::TIMEOUT
            || (self.code == Code::Unavailable
                && *self != Self::NO_LEADER
                && *self != Self::STOPPED
                && !self.is_unsent())
    }

    /// True if the same request may succeed later or on another member.
    pub fn retryable(&self) -> bool {
        matches!(self.code, Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded)
    }
}

impl From<store_mvcc::Error> for Error {
    fn from(error: store_mvcc::Error) -> Self {
        use store_mvcc::Error as Rejection;
        match error {
            Rejection::Compacted => Self::COMPACTED,
            Rejection::FutureRevision => Self::FUTURE_REVISION,
            Rejection::KeyNotFound => Self::KEY_NOT_FOUND,
            Rejection::EmptyKey => Self::EMPTY_KEY,
            Rejection::ValueProvided => Self::VALUE_PROVIDED,
            Rejection::LeaseProvided => Self::LEASE_PROVIDED,
            Rejection::TooManyOps => Self::TOO_MANY_OPS,
            Rejection::DuplicateKey => Self::DUPLICATE_KEY,
            Rejection::InvalidSortOption => Self::INVALID_SORT_OPTION,
            Rejection::LeaseNotFound => Self::LEASE_NOT_FOUND,
            Rejection::LeaseExists => Self::LEASE_EXISTS,
            Rejection::LeaseTtlTooLarge => Self::LEASE_TTL_TOO_LARGE,
            Rejection::NoSpace => Self::NO_SPACE,
            Rejection::Corrupt => Self::CORRUPT,
            // With this code, clients neither retry the request nor assume that nothing was written.
            Rejection::ReadsTooLarge => Self::new(Code::Unknown, format!("etcdserver: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_state_machine_keep_their_message() {
        for error in [
            store_mvcc::Error::Compacted,
            store_mvcc::Error::KeyNotFound,
            store_mvcc::Error::DuplicateKey,
            store_mvcc::Error::LeaseTtlTooLarge,
        ] {
            assert_eq!(Error::from(error).message, format!("etcdserver: {error}"));
        }
    }

    #[test]
    fn errors_with_an_unknown_outcome_are_marked_as_such() {
        assert!(Error::TIMEOUT.outcome_unknown() && Error::LEADER_CHANGED.outcome_unknown());
        assert!(!Error::NO_LEADER.outcome_unknown() && !Error::COMPACTED.outcome_unknown());
    }
}
