//! Store errors as gRPC statuses, and errors of our gRPC library with the messages of gRPC for Go.

use std::fmt::Display;
use store_client::{Code, Error};
use tonic::Status;

/// The status with the code and message of `error`.
pub(super) fn status(error: Error) -> Status {
    Status::new(code(error.code), error.message.into_owned())
}

/// The status of a failed proposal. If there was no leader in time, etcd returns the error of an expired context.
pub(super) fn proposal_status(error: Error) -> Status {
    if error == Error::NO_LEADER {
        return deadline_exceeded();
    }
    // etcd returns "leader changed" only for reads. A client could wrongly conclude from it that nothing was written.
    status(if error == Error::LEADER_CHANGED { Error::TIMEOUT } else { error })
}

/// The error of gRPC for Go when the deadline of a call has passed.
pub(super) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn code(code: Code) -> tonic::Code {
    match code {
        Code::Canceled => tonic::Code::Cancelled,
        Code::Unknown => tonic::Code::Unknown,
        Code::InvalidArgument => tonic::Code::InvalidArgument,
        Code::DeadlineExceeded => tonic::Code::DeadlineExceeded,
        Code::NotFound => tonic::Code::NotFound,
        Code::PermissionDenied => tonic::Code::PermissionDenied,
        Code::ResourceExhausted => tonic::Code::ResourceExhausted,
        Code::FailedPrecondition => tonic::Code::FailedPrecondition,
        Code::OutOfRange => tonic::Code::OutOfRange,
        Code::Unimplemented => tonic::Code::Unimplemented,
        Code::Internal => tonic::Code::Internal,
        Code::Unavailable => tonic::Code::Unavailable,
        Code::DataLoss => tonic::Code::DataLoss,
        Code::Unauthenticated => tonic::Code::Unauthenticated,
    }
}

/// Replaces the error for a message above the limit by that of gRPC for Go; returns every other status unchanged.
pub(super) fn too_large(status: Status) -> Status {
    let numbers = || {
        let rest = status.message().strip_prefix("Error, decoded message length too large: found ")?;
        rest.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")
    };
    match numbers() {
        Some((found, limit)) if status.code() == tonic::Code::OutOfRange => message_too_large(found, limit),
        _ => status,
    }
}

/// The error of gRPC for Go for a message above the limit.
pub(super) fn message_too_large(found: impl Display, limit: impl Display) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({found} vs. {limit})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_keep_their_numbers() {
        for error in Error::DOCUMENTED {
            assert_eq!(i32::from(status(error.clone()).code()), error.code as i32);
        }
    }

    #[test]
    fn a_write_that_a_change_of_leader_interrupts_is_reported_as_timed_out() {
        let status = proposal_status(Error::LEADER_CHANGED);
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(status.message().starts_with("etcdserver: request timed out"), "{status}");
    }

    #[test]
    fn only_the_librarys_own_error_is_replaced() {
        let compacted = Status::out_of_range("etcdserver: mvcc: required revision has been compacted");
        assert_eq!(too_large(compacted).code(), tonic::Code::OutOfRange);
        let large = "Error, decoded message length too large: found 7 bytes, the limit is: 5 bytes";
        let large = too_large(Status::out_of_range(large));
        assert_eq!(large.code(), tonic::Code::ResourceExhausted);
        assert_eq!(large.message(), "grpc: received message larger than max (7 vs. 5)");
    }
}
