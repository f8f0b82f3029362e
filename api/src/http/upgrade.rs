//! Responses that switch an HTTP/1.1 connection to another protocol.
//!
//! The session that follows is the body of the response 101: a body without data that ends when the session ends. So audit log,
//! metrics, blocked requests and the limits of connections treat it like any other stream. `connection` polls it in the task of
//! the connection.

use crate::http::{Body, BoxError};
use ::http::request::Parts;
use ::http::{HeaderMap, Response, StatusCode};
use api_machinery::status::Status;
use api_streams::Io;
use api_streams::client::Reply;
use bytes::Bytes;
use futures::future::{BoxFuture, Fuse, FutureExt};
use http_body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The response 101 with these headers. `session` gets the connection when the response has been sent.
///
/// # Errors
/// 400 if the request is not one for an upgrade.
pub(crate) fn switch<F>(
    request: &Parts,
    headers: HeaderMap,
    session: impl FnOnce(Io) -> F + Send + 'static,
) -> Result<Response<Body>, Status>
where
    F: Future<Output = io::Result<()>> + Send,
{
    let upgraded = pending(request)?.clone();
    let session = async move {
        let client = upgraded.await.map_err(io::Error::other)?;
        session(Box::new(TokioIo::new(client))).await
    };
    let mut response = Response::new(Body::boxed(Session(session.boxed().fuse())));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    Ok(response)
}

/// The upgrade that the client has requested.
///
/// # Errors
/// 400 if there is none.
pub(crate) fn pending(request: &Parts) -> Result<&OnUpgrade, Status> {
    let requested = api_streams::headers::upgrade(&request.headers);
    requested.and(request.extensions.get()).ok_or_else(|| Status::bad_request("Upgrade request required"))
}

/// Passes the response of a backend to the client, and joins their connections if it is an upgrade.
pub(crate) fn relay(request: &Parts, reply: Reply) -> Result<Response<Body>, Status> {
    match reply {
        Reply::Response(response) => Ok(response.map(Body::boxed)),
        Reply::Upgraded(headers, backend) => switch(request, headers, |client| api_streams::splice(client, backend)),
    }
}

struct Session(Fuse<BoxFuture<'static, io::Result<()>>>);

impl http_body::Body for Session {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.0.poll_unpin(cx).map(|ended| ended.err().map(|error| Err(error.into())))
    }
}
