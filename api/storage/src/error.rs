//! Errors of storage operations, and the API status that each is reported as.

use crate::encryption::DecryptError;
use crate::envelope::EnvelopeError;
use api_machinery::gvk::GroupResource;
use api_machinery::status::{Expired, Status};

/// Seconds after which a client should retry when the storage is not ready.
pub const RETRY_AFTER_SECONDS: u32 = 1;
const DECRYPTION_FAILED: &str = "DecryptionFailed";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    #[error("key not found: {key}")]
    NotFound {
        /// The key as kube-apiserver's messages show it.
        key: String,
    },
    /// An object to be created exists already.
    #[error("key exists: {key}")]
    AlreadyExists {
        /// The key as kube-apiserver's messages show it.
        key: String,
    },
    /// A precondition does not hold.
    #[error("StorageError: invalid object, Code: 4, Key: {key}, ResourceVersion: 0, AdditionalErrorMsg: {message}")]
    InvalidObject {
        /// The key as kube-apiserver's messages show it.
        key: String,
        /// The precondition and the actual value.
        message: String,
    },
    /// An update was given up because other writers changed the object between each read and write.
    #[error("{key} changes too fast: {attempts} attempts to update it failed")]
    Contended {
        /// The key as kube-apiserver's messages show it.
        key: String,
        attempts: u32,
    },
    /// The requested revision does not exist yet, or the cache did not reach it within the time limit.
    #[error("Too large resource version: {requested}, current: {current}")]
    TooLargeResourceVersion { requested: i64, current: i64 },
    /// A list or get at a compacted revision.
    #[error("the resourceVersion for the provided list is too old")]
    ListExpired,
    /// A continue token with a compacted revision.
    #[error("the provided continue parameter is too old")]
    ContinueExpired {
        /// Token that continues with the rest of the list at the current state, which may be inconsistent with earlier
        /// pages.
        inconsistent: String,
    },
    /// A watch from a compacted revision, or from one that is available only in a history that it may not read.
    #[error("too old resource version: {requested} ({oldest})")]
    WatchExpired {
        requested: i64,
        /// The oldest revision that can still be watched, or else the current one of the cache.
        oldest: i64,
    },
    /// A streaming list of the current state, from a store without reliable progress marks.
    #[error("streaming lists need etcd 3.4.31, 3.5.13 or newer")]
    NoStreamingLists,
    /// The watch cache is being filled.
    #[error("storage is (re)initializing")]
    Initializing,
    /// Too many long lists are being read.
    #[error("Too many requests, please try again later.")]
    Busy,
    /// An invalid request; the message is kube-apiserver's.
    #[error("{0}")]
    BadRequest(String),
    /// A stored value has an invalid header.
    #[error("{key}: {source}")]
    Corrupt { key: String, source: EnvelopeError },
    /// A stored value cannot be decrypted.
    #[error("unable to transform key {key:?}: {source}")]
    Unreadable { key: String, source: DecryptError },
    /// The object cannot be encoded.
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    /// The JSON of a stored object is invalid.
    #[error("{key}: {message}")]
    Undecodable {
        /// The key as kube-apiserver's messages show it.
        key: String,
        /// The decoder's message.
        message: String,
    },
    /// The store returned an error.
    #[error(transparent)]
    Store(#[from] store_client::Error),
}

impl StorageError {
    pub const TOO_LARGE: Self = Self::Store(store_client::Error::REQUEST_TOO_LARGE);

    /// True if a write that failed with this error may still have taken effect.
    pub fn outcome_unknown(&self) -> bool {
        // Unlike the built-in store, etcd applies the write that exceeds its quota, and can stop after it has proposed a write.
        let of_etcd = [store_client::Error::NO_SPACE, store_client::Error::STOPPED];
        matches!(self, Self::Store(error) if error.outcome_unknown() || of_etcd.contains(error))
    }

    /// True if a read has failed because of the state of the store, not because of the request or a stored object.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Store(_) | Self::Initializing | Self::Busy)
    }

    /// True if the object exceeds the store's limit for a request.
    pub fn is_too_large(&self) -> bool {
        matches!(self, Self::Store(error) if *error == store_client::Error::REQUEST_TOO_LARGE)
    }

    /// True if `status` reports that the store is full, or that an object is too large for it.
    pub fn is_size_limit(status: &Status) -> bool {
        let limits = [store_client::Error::NO_SPACE, store_client::Error::REQUEST_TOO_LARGE];
        limits.iter().any(|error| *status == store_status(error))
    }

    /// True if `status` reports an object that cannot be decrypted.
    pub fn is_decryption_failure(status: &Status) -> bool {
        status.details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == DECRYPTION_FAILED)
    }

    /// The response for the client, with kube-apiserver's message.
    pub fn status(&self, resource: GroupResource<'_>, name: &str) -> Status {
        match self {
            Self::NotFound { .. } => Status::not_found(resource, name),
            Self::AlreadyExists { .. } => Status::already_exists(resource, name),
            Self::InvalidObject { .. } => Status::conflict(resource, name, self),
            // Not 409: clients would conclude that their precondition has failed, and that the object is gone.
            Self::Contended { .. } => Status::too_many_requests(self.to_string(), RETRY_AFTER_SECONDS),
            Self::TooLargeResourceVersion { requested, current } => {
                Status::too_large_resource_version(*requested, *current, RETRY_AFTER_SECONDS)
            }
            Self::ListExpired => Status::expired(Expired::List),
            Self::ContinueExpired { inconsistent } => {
                Status::expired(Expired::Continue { inconsistent: Some(inconsistent) })
            }
            Self::WatchExpired { requested, oldest } => {
                Status::expired(Expired::Watch { requested: *requested, oldest: *oldest })
            }
            Self::Initializing | Self::Busy => Status::too_many_requests(self.to_string(), RETRY_AFTER_SECONDS),
            Self::BadRequest(message) => Status::bad_request(message.clone()),
            Self::Store(error) => store_status(error),
            // Only the error of a list names the object, as in kube-apiserver.
            Self::Unreadable { source, .. } if !name.is_empty() => decryption_status(source),
            Self::Unreadable { .. } => decryption_status(self),
            Self::NoStreamingLists | Self::Corrupt { .. } | Self::Envelope(_) | Self::Undecodable { .. } => {
                Status::internal_error(self)
            }
        }
    }
}

/// Status 500 with the store's message and no reason, as kube-apiserver reports errors of etcd. It has no retryAfterSeconds:
/// clients would repeat a write that may have taken effect, and without a quorum `kubectl` would wait for minutes instead of
/// showing the error.
fn store_status(error: &store_client::Error) -> Status {
    Status::failure(500, "", error.to_string())
}

/// An internal error. Unlike in kube-apiserver, its cause has a reason, by which a starting server knows that it must wait for a key.
fn decryption_status(error: impl std::fmt::Display) -> Status {
    let mut status = Status::internal_error(error);
    for cause in status.details.iter_mut().flat_map(|details| &mut details.causes) {
        DECRYPTION_FAILED.clone_into(&mut cause.reason);
    }
    status
}

/// Failure of [`crate::ResourceStore::guaranteed_update`]: a storage error, or the error returned by the caller's function.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError<E> {
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The caller's function rejected the current state.
    #[error("{0}")]
    Rejected(E),
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: GroupResource<'static> = GroupResource { group: "", resource: "pods" };

    #[test]
    fn errors_have_the_status_and_message_of_kube_apiserver() {
        let key = || "/registry/pods/default/web".to_owned();
        let message = "Precondition failed: UID in precondition: a, UID in object meta: b".to_owned();
        for (error, code, reason, text) in [
            (StorageError::NotFound { key: key() }, 404, "NotFound", r#"pods "web" not found"#),
            (StorageError::AlreadyExists { key: key() }, 409, "AlreadyExists", r#"pods "web" already exists"#),
            (
                StorageError::InvalidObject { key: key(), message },
                409,
                "Conflict",
                "Operation cannot be fulfilled on pods \"web\": StorageError: invalid object, Code: 4, \
                 Key: /registry/pods/default/web, ResourceVersion: 0, \
                 AdditionalErrorMsg: Precondition failed: UID in precondition: a, UID in object meta: b",
            ),
            (
                StorageError::TooLargeResourceVersion { requested: 9, current: 3 },
                504,
                "Timeout",
                "Timeout: Too large resource version: 9, current: 3",
            ),
            (StorageError::WatchExpired { requested: 1, oldest: 7 }, 410, "Expired", "too old resource version: 1 (7)"),
            (StorageError::Initializing, 429, "TooManyRequests", "storage is (re)initializing"),
            (StorageError::Store(store_client::Error::NO_LEADER), 500, "", "etcdserver: no leader"),
            (StorageError::Store(store_client::Error::TIMEOUT), 500, "", "etcdserver: request timed out"),
        ] {
            let status = error.status(PODS, "web");
            assert_eq!((status.code, status.reason.as_str(), status.message.as_str()), (code, reason, text));
        }
    }

    #[test]
    fn a_write_that_always_loses_against_others_is_retried_by_clients() {
        let status = StorageError::Contended { key: "key".into(), attempts: 100 }.status(PODS, "web");
        assert_eq!(status, Status::too_many_requests(status.message.clone(), RETRY_AFTER_SECONDS));
    }

    #[test]
    fn the_error_for_an_expired_continue_token_contains_a_new_token() {
        let status = StorageError::ContinueExpired { inconsistent: "next".into() }.status(PODS, "");
        assert_eq!((status.code, status.metadata.continue_token.as_str()), (410, "next"));
    }

    #[test]
    fn a_full_or_stopping_etcd_may_have_applied_a_write() {
        use store_client::Error;
        for (error, is_unknown) in [(Error::NO_SPACE, true), (Error::STOPPED, true), (Error::NO_LEADER, false)] {
            assert_eq!(StorageError::Store(error).outcome_unknown(), is_unknown);
        }
    }
}
