//! Limits the size of request bodies. Handlers read their body only through this module.

use crate::http::RequestBody;
use crate::http::request_body::ReadError;
use api_machinery::status::Status;
use bytes::Bytes;
use std::time::Duration;

/// The largest request body (kube-apiserver's value). Larger ones get 413.
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Time for which a handler waits for a body while it holds seats. Then the client gets 429. Bodies are normally buffered before the
/// request gets seats, but not if the server did not know the kind or the user's permission yet when the request arrived.
const UNBUFFERED_WAIT_MAX: Duration = Duration::from_secs(1);

/// Reads the whole body now, so that [`read`] returns it to the handler without waiting.
pub async fn buffer(body: RequestBody) -> RequestBody {
    body.buffered(BODY_BYTES_MAX).await
}

/// Reads the whole body.
///
/// # Errors
/// 413 above [`BODY_BYTES_MAX`]; 400 if the client disconnects before the end of the body; 429 after
/// `UNBUFFERED_WAIT_MAX`.
pub async fn read(body: RequestBody) -> Result<Bytes, Status> {
    let outcome = if body.is_buffered() {
        body.read(BODY_BYTES_MAX).await
    } else {
        let timed = tokio::time::timeout(UNBUFFERED_WAIT_MAX, body.read(BODY_BYTES_MAX)).await;
        timed.map_err(|_| Status::too_many_requests("timed out reading the request body, please try again", 1))?
    };
    outcome.map_err(|error| match error {
        ReadError::TooLarge { .. } => Status::request_entity_too_large(error),
        ReadError::Broken(_) => Status::bad_request(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::Full;

    // proves: OP-02
    #[tokio::test]
    async fn a_body_of_3_mib_is_read_and_one_byte_more_gets_413() {
        let body = |bytes| RequestBody::boxed(Full::new(Bytes::from(vec![b'x'; bytes])));
        assert_eq!(read(body(BODY_BYTES_MAX)).await.expect("fits").len(), BODY_BYTES_MAX);
        let error = read(body(BODY_BYTES_MAX + 1)).await.expect_err("too large");
        assert_eq!(error.http_code(), 413);
        assert_eq!(error.message, "Request entity too large: limit is 3145728");
    }

    #[tokio::test(start_paused = true)]
    async fn a_handler_does_not_wait_long_for_a_body_that_was_not_buffered() {
        let frames = futures::stream::pending::<Result<http_body::Frame<Bytes>, std::io::Error>>();
        let body = RequestBody::boxed(http_body_util::StreamBody::new(frames));
        let outcome = tokio::time::timeout(Duration::from_secs(10), read(body)).await;
        assert_eq!(outcome.expect("the read ends").expect_err("there is no body").http_code(), 429);
    }
}
