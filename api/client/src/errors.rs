//! Classifies errors of the API server.

use kube::core::Status;

const SIZE_MESSAGES: [&str; 3] = [
    // From etcd and gRPC. The API server returns them with the code 500, like timeouts of the store.
    "request is too large",
    "message larger than max",
    // From `api/src/registry/typed_size.rs`, with the code 422.
    "has too many list items",
];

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

/// True if a webhook has denied a write. It can do so with any code, such as 404 or 409.
pub fn is_denied_by_webhook(status: &Status) -> bool {
    status.message.starts_with("admission webhook ")
}

/// True if kube has not sent a request because no object can have this name, such as one with `/` or `%`.
pub fn is_invalid_name(error: &kube::Error) -> bool {
    matches!(error, kube::Error::BuildRequest(kube::core::request::Error::Validation(_)))
}

/// Treats an object with an impossible name as missing. A name from a reference can be any text, and a retry would fail, too.
pub fn none_if_invalid_name<T>(read: Result<Option<T>, kube::Error>) -> Result<Option<T>, kube::Error> {
    read.or_else(|error| if is_invalid_name(&error) { Ok(None) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_with_too_many_list_items_is_too_large() {
        let message =
            r#"Pod "p" is invalid: status: Forbidden: has too many list items, such as volumes or containers"#;
        assert!(is_too_large(&Status { code: 422, message: message.to_owned(), ..Status::default() }));
    }
}
