//! Serves the frequent calls that have one request and one response, without tonic.
//!
//! tonic treats every call as a stream, with a buffer of 8 KiB in each direction. Here a request that arrives in one frame is
//! not copied, and the response is encoded into a buffer of its size. Unlike gRPC for Go, this waits for the end of the request, and
//! rejects a second message.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use prost::Message;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use super::call_metrics::GRPC_STATUS;
use super::status::message_too_large;

/// A message begins with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;
/// Header of a client that compresses its messages.
const GRPC_ENCODING: &str = "grpc-encoding";

/// False if the request names an encoding. It is left to tonic then, which rejects compression with the right error.
pub(super) fn is_plain(request: &Request<Body>) -> bool {
    !request.headers().contains_key(GRPC_ENCODING)
}

/// Reads the request, passes it to `method` of a service, and returns its response or error.
pub(super) async fn call<
    Input: Message + Default,
    Output: Message,
    Handled: Future<Output = Result<tonic::Response<Output>, Status>>,
>(
    request: Request<Body>,
    request_bytes_max: usize,
    method: impl FnOnce(tonic::Request<Input>) -> Handled,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let input = read(body, request_bytes_max).await?;
    let input = Input::decode(input).map_err(|error| Status::internal(error.to_string()))?;
    let request = tonic::Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, input);
    respond(method(request).await?.get_ref())
}

/// Reads the only message of a request, without its prefix.
async fn read(mut body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut received = Bytes::new();
    let mut expected = None;
    while !body.is_end_stream()
        && let Some(frame) = body.frame().await
    {
        let Ok(data) = frame?.into_data() else { continue };
        received = append(received, data);
        expected = length(&received, bytes_max)?.map(|length| PREFIX_BYTES + length);
        if expected.is_some_and(|expected| received.len() > expected) {
            return Err(Status::internal("grpc: received more than one request message"));
        }
    }
    if expected != Some(received.len()) {
        return Err(Status::internal("grpc: the request message is missing or incomplete"));
    }
    Ok(received.split_off(PREFIX_BYTES))
}

/// Adds a piece of a request. A single piece is not copied. The buffer grows with what has arrived, not with the announced length.
fn append(received: Bytes, piece: Bytes) -> Bytes {
    if received.is_empty() {
        return piece;
    }
    if piece.is_empty() {
        return received;
    }
    let mut joined = BytesMut::from(received);
    joined.put(piece);
    joined.freeze()
}

/// The length of the message with which `received` begins; `None` if its prefix is incomplete.
fn length(mut received: &[u8], bytes_max: usize) -> Result<Option<usize>, Status> {
    if received.len() < PREFIX_BYTES {
        return Ok(None);
    }
    match (received.get_u8(), received.get_u32() as usize) {
        (0, length) if length <= bytes_max => Ok(Some(length)),
        (0, length) => Err(message_too_large(length, bytes_max)),
        _ => Err(Status::internal("grpc: compressed flag set with identity or empty encoding")),
    }
}

fn respond(reply: &impl Message) -> Result<Response<Body>, Status> {
    let length = reply.encoded_len();
    let prefix = u32::try_from(length).map_err(|_| {
        Status::resource_exhausted(format!("grpc: trying to send message larger than max ({length} vs. {})", u32::MAX))
    })?;
    let mut message = Vec::with_capacity(PREFIX_BYTES + length);
    message.put_u8(0);
    message.put_u32(prefix);
    reply.encode_raw(&mut message);
    let mut response = Response::new(Body::new(Success::Message(message.into())));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

/// Body of a successful response: one message, then the status in the trailers. The variant is what comes next.
enum Success {
    Message(Bytes),
    Status,
    Nothing,
}

impl hyper::body::Body for Success {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(match std::mem::replace(&mut *self, Self::Nothing) {
            Self::Message(message) => {
                *self = Self::Status;
                Some(Ok(Frame::data(message)))
            }
            Self::Status => {
                let ok = (const { HeaderName::from_static(GRPC_STATUS) }, const { HeaderValue::from_static("0") });
                Some(Ok(Frame::trailers(HeaderMap::from_iter([ok]))))
            }
            Self::Nothing => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::StreamBody;
    use store_types::etcdserverpb::PutRequest;
    use tonic::Code;

    const BYTES_MAX: usize = 100;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// Calls a method that returns its request, with frames of `frame_bytes`.
    async fn echo(bytes: &[u8], frame_bytes: usize) -> Result<Response<Body>, Status> {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames: Vec<_> = bytes.chunks(frame_bytes).map(frame).collect();
        let request = Request::new(Body::new(StreamBody::new(futures::stream::iter(frames))));
        call::<PutRequest, _, _>(request, BYTES_MAX, |request| Box::pin(async { Ok(request.into_inner().into()) }))
            .await
    }

    #[tokio::test]
    async fn a_request_may_be_split_anywhere() {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
        for message in [framed(&put.encode_to_vec()), framed(&[])] {
            for frame_bytes in 1..=message.len() {
                let body = echo(&message, frame_bytes).await.unwrap().into_body().collect().await.unwrap();
                assert_eq!(body.trailers().unwrap()[GRPC_STATUS], "0");
                assert_eq!(body.to_bytes(), message);
            }
        }
    }

    #[tokio::test]
    async fn a_malformed_request_does_not_reach_the_method() {
        for (bytes, code) in [
            (vec![], Code::Internal),
            (vec![0, 0, 0], Code::Internal),
            (vec![0, 0, 0, 0, 9, 10], Code::Internal),
            (vec![1, 0, 0, 0, 0], Code::Internal),
            (framed(&[0xff]), Code::Internal),
            ([framed(&[]), framed(&[])].concat(), Code::Internal),
            (vec![0, 0, 0, 0, BYTES_MAX as u8 + 1], Code::ResourceExhausted),
        ] {
            for frame_bytes in [1, 100] {
                assert_eq!(echo(&bytes, frame_bytes).await.unwrap_err().code(), code, "{bytes:?}");
            }
        }
    }
}
