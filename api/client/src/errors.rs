//! Classifies errors of the API server.

use kube::core::Status;

/// Messages of etcd and gRPC. The API server returns them with the code 500, like timeouts of the store.
const SIZE_MESSAGES: [&str; 2] = ["request is too large", "message larger than max"];

/// True if a write has failed because the object would be too large.
pub fn is_too_large(status: &Status) -> bool {
    status.code == 413 || SIZE_MESSAGES.iter().any(|message| status.message.contains(message))
}

/// Ignores the error of an optional write that would make the object too large. A retry would fail, too.
pub fn ignore_too_large(written: Result<(), kube::Error>) -> Result<(), kube::Error> {
    match written {
        Err(kube::Error::Api(status)) if is_too_large(&status) => Ok(()),
        written => written,
    }
}
