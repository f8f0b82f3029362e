//! Ends open gRPC streams when the member stops or loses its leader.

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use std::task::{Poll, ready};
use store_client::Error;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::status::status;

/// Ends the stream when the member stops. Otherwise its client would wait in vain until the process exits, instead of continuing on
/// another member.
pub(super) fn until_stopped<T: 'static>(
    stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
    stop: &CancellationToken,
) -> BoxStream<'static, Result<T, Status>> {
    // Each poll locks the token, so streams do not share one.
    until(stream, stop.child_token().cancelled_owned(), Error::STOPPED)
}

/// Ends the stream with `error` as soon as `event` has happened and no item is ready.
pub(super) fn until<T: 'static>(
    stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
    event: impl Future<Output = ()> + Send + 'static,
    error: Error,
) -> BoxStream<'static, Result<T, Status>> {
    let mut running = Some((Box::pin(stream), Box::pin(event)));
    let poll = move |cx: &mut std::task::Context<'_>| {
        let Some((stream, event)) = &mut running else { return Poll::Ready(None) };
        if let Poll::Ready(item) = stream.poll_next_unpin(cx) {
            return Poll::Ready(item);
        }
        ready!(event.poll_unpin(cx));
        running = None;
        Poll::Ready(Some(Err(status(error.clone()))))
    };
    futures::stream::poll_fn(poll).boxed()
}
