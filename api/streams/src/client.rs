//! Sends one HTTP/1.1 request on a connection of its own.

use crate::{Io, headers};
use bytes::Bytes;
use daemon::yielding::Yielding;
use futures::future::{BoxFuture, Fuse, FutureExt};
use http::header::{self, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

/// Size of the buffer of each direction. Responses with longer headers are errors.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Removed from responses, as in kube-apiserver. With them, any web page could read a backend through the `kubectl proxy` of its visitor.
const CORS_HEADERS: [HeaderName; 4] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
];

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type Connection = Fuse<BoxFuture<'static, hyper::Result<()>>>;

/// The body of a request; the default is empty.
pub type RequestBody = UnsyncBoxBody<Bytes, std::io::Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The status is 101 although no upgrade was requested, or neither 101 nor an error although one was.
    #[error("invalid upgrade response: status code {0}")]
    Upgrade(u16),
}

/// The response of a backend, with the headers that a proxy forwards.
pub enum Reply {
    Response(Response<Body>),
    /// The backend has switched to the requested protocol. In no other case may a client get access to the connection, on which
    /// it could send requests with the identity of the proxy (CVE-2018-1002105).
    Upgraded(HeaderMap, Io),
}

/// Sends the request and waits for the headers of the response. The caller sets the time limit.
///
/// # Errors
/// See [`Error`].
pub fn send(io: Io, request: Request<RequestBody>) -> BoxFuture<'static, Result<Reply, Error>> {
    exchange(io, request).boxed()
}

async fn exchange(io: Io, mut request: Request<RequestBody>) -> Result<Reply, Error> {
    let has_length = request.headers().contains_key(CONTENT_LENGTH) || request.body().size_hint().exact().is_some();
    if !has_length && !request.body().is_end_stream() {
        // Without this header, hyper drops the body of a GET.
        request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let wants_upgrade = headers::upgrade(request.headers()).is_some();
    let io = TokioIo::new(Yielding::new(io));
    let handshake = hyper::client::conn::http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).handshake(io);
    let (mut sender, connection) = handshake.await?;
    let mut connection = connection.with_upgrades().boxed().fuse();
    let mut response = drive(&mut connection, sender.send_request(request)).await?;
    let status = response.status();
    if wants_upgrade && status == StatusCode::SWITCHING_PROTOCOLS {
        let upgraded = drive(&mut connection, hyper::upgrade::on(&mut response)).await?;
        return Ok(Reply::Upgraded(headers::forwarded(response.headers()), Box::new(TokioIo::new(upgraded))));
    }
    if wants_upgrade && status < StatusCode::BAD_REQUEST {
        return Err(Error::Upgrade(status.as_u16()));
    }
    forwarded(response.map(|body| Body { body, connection })).map(Reply::Response)
}

/// The response to a request without an upgrade, reduced to the parts that a proxy forwards.
///
/// # Errors
/// The backend has switched to another protocol.
pub fn forwarded<B>(response: Response<B>) -> Result<Response<B>, Error> {
    let (head, body) = response.into_parts();
    if head.status.is_informational() {
        return Err(Error::Upgrade(head.status.as_u16()));
    }
    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    *response.headers_mut() = headers::end_to_end(&head.headers);
    for name in CORS_HEADERS {
        response.headers_mut().remove(name);
    }
    Ok(response)
}

/// Runs the connection until a step of the request is complete. Errors of the connection reach the step.
async fn drive<T>(connection: &mut Connection, step: impl Future<Output = T>) -> T {
    let mut step = pin!(step);
    std::future::poll_fn(|cx| {
        let _ = connection.poll_unpin(cx);
        step.as_mut().poll(cx)
    })
    .await
}

/// The body of a response. Dropping it closes the connection.
pub struct Body {
    body: Incoming,
    connection: Connection,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let _ = self.connection.poll_unpin(cx);
        Pin::new(&mut self.body).poll_frame(cx).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
