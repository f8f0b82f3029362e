//! Runs a handler so that a panic or a timeout affects only its own request: the client gets 500 or 504.
//!
//! Reads are cancelled at their deadline and when their client disconnects. Writes run in a task of the server and are
//! never cancelled, so that they can always release their claims.

use crate::filters::deadline;
use crate::http::{Body, respond};
use ::http::{Response, StatusCode};
use futures::FutureExt;
use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Marks the response to a request whose handler has panicked, with the message of the panic.
#[derive(Clone, Debug)]
pub struct Panicked(pub String);

/// Runs a read for at most `limit`. Pass a large future pinned: the result has the size of its argument twice.
pub async fn read(limit: Option<Duration>, handler: impl Future<Output = Response<Body>>) -> Response<Body> {
    let caught = AssertUnwindSafe(handler).catch_unwind();
    match limit {
        None => caught.await.unwrap_or_else(panicked),
        Some(limit) => match tokio::time::timeout(limit, caught).await {
            Ok(outcome) => outcome.unwrap_or_else(panicked),
            Err(_) => deadline::exceeded(),
        },
    }
}

/// Runs a write as one of `tasks` and waits for its response until `end`. The write is not cancelled; it checks a
/// [`deadline::Deadline`] between its steps.
pub async fn write(
    end: Instant,
    tasks: &TaskTracker,
    handler: impl Future<Output = Response<Body>> + Send + 'static,
) -> Response<Body> {
    match tokio::time::timeout_at(end, tasks.spawn(handler)).await {
        Ok(outcome) => {
            outcome.unwrap_or_else(|error| panicked(error.try_into_panic().unwrap_or_else(|error| Box::new(error))))
        }
        Err(_) => deadline::exceeded(),
    }
}

/// kube-apiserver's response after a panic. The log has the message of the panic.
fn panicked(payload: Box<dyn Any + Send>) -> Response<Body> {
    tracing::error!("a request handler panicked");
    let text = "This request caused apiserver to panic. Look in the logs for details.\n";
    let mut response = respond::text(StatusCode::INTERNAL_SERVER_ERROR, text);
    let message = match payload.downcast::<String>() {
        Ok(message) => *message,
        Err(payload) => payload.downcast_ref::<&str>().copied().unwrap_or("unknown reason").to_owned(),
    };
    response.extensions_mut().insert(Panicked(message));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use tokio::sync::oneshot;

    const LIMIT: Duration = Duration::from_secs(60);

    async fn text(response: Response<Body>) -> (u16, String) {
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.expect("in memory").to_bytes();
        (code, String::from_utf8(bytes.to_vec()).expect("text"))
    }

    async fn panics() -> Response<Body> {
        if true {
            panic!("on purpose");
        }
        Response::new(Body::empty())
    }

    #[tokio::test]
    async fn a_client_whose_request_panics_gets_500() {
        let tasks = TaskTracker::new();
        let want = (500, "This request caused apiserver to panic. Look in the logs for details.\n".to_owned());
        assert_eq!(text(read(Some(LIMIT), panics()).await).await, want);
        assert_eq!(text(read(None, panics()).await).await, want);
        assert_eq!(text(write(Instant::now() + LIMIT, &tasks, panics()).await).await, want);
    }

    // proves: OP-02
    #[tokio::test(start_paused = true)]
    async fn a_request_that_takes_too_long_gets_504_with_the_message_of_kube_apiserver() {
        let (code, text) = text(read(Some(LIMIT), std::future::pending()).await).await;
        assert_eq!(code, 504);
        let status: serde_json::Value = serde_json::from_str(&text).expect("a Status");
        assert_eq!(status["message"], "Timeout: request did not complete within the allotted timeout");
        assert_eq!(status["reason"], "Timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_completes_after_its_client_got_a_timeout() {
        let (tasks, (finish, finished)) = (TaskTracker::new(), oneshot::channel::<()>());
        let (done, was_done) = oneshot::channel();
        let slow = async move {
            finished.await.expect("the test signals the end");
            done.send(()).expect("the test waits for it");
            Response::new(Body::empty())
        };
        assert_eq!(write(Instant::now() + LIMIT, &tasks, slow).await.status(), 504);
        finish.send(()).expect("the write still runs");
        was_done.await.expect("the write was finished");
    }
}
