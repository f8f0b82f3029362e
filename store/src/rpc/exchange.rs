//! One request of an HTTP/2 connection, and how a handler with bodies, such as one of tonic, serves it.

use bytes::Bytes;
use futures::future::BoxFuture;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::body::Body;

/// A request, and the handle for its response.
pub(super) struct Exchange {
    pub(super) request: Request<RecvStream>,
    pub(super) reply: SendResponse<Bytes>,
}

impl Exchange {
    /// Sends the response of `handle`. If the client cancels the request, the handler or its body is dropped.
    pub(super) fn serve(
        self,
        handle: impl FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    ) -> BoxFuture<'static, ()> {
        let response = handle(self.request.map(|body| Body::new(RequestBody(body))));
        Box::pin(async move {
            if let Err(error) = respond(response, self.reply).await {
                tracing::debug!(%error, "a request ended without its whole response");
            }
        })
    }
}

/// The next piece of a request's body. The client may then send as many further bytes.
pub(super) fn poll_data(body: &mut RecvStream, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, h2::Error>> {
    let data = ready!(body.poll_data(context)).transpose()?;
    if let Some(data) = &data {
        body.flow_control().release_capacity(data.len())?;
    }
    Poll::Ready(Ok(data))
}

/// The body of a request, without trailers. Clients of gRPC send none.
struct RequestBody(RecvStream);

impl hyper::body::Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        poll_data(&mut self.0, context).map(|data| Some(data.transpose()?.map(Frame::data)))
    }
}

async fn respond(response: BoxFuture<'_, Response<Body>>, mut reply: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let (head, body) = tokio::select! {
        biased;
        response = response => response.into_parts(),
        reason = poll_fn(|context| reply.poll_reset(context)) => return Err(reason?.into()),
    };
    let stream = reply.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
    if body.is_end_stream() { Ok(()) } else { send_body(body, stream).await }
}

async fn send_body(mut body: Body, mut stream: SendStream<Bytes>) -> Result<(), h2::Error> {
    loop {
        let frame = tokio::select! {
            biased;
            reason = poll_fn(|context| stream.poll_reset(context)) => return Err(reason?.into()),
            frame = body.frame() => frame,
        };
        match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => {
                wait_for_window(&mut stream).await?;
                stream.send_data(data, false)?;
            }
            Some(Ok(Err(other))) => return stream.send_trailers(other.into_trailers().unwrap_or_default()),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Err(Reason::INTERNAL_ERROR.into());
            }
            None => return stream.send_data(Bytes::new(), true),
        }
    }
}

/// Waits until the client has read enough of the earlier data. h2 would queue any amount.
async fn wait_for_window(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    // One byte, so that a waiting stream does not keep a part of the connection's window from the others.
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|context| stream.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
