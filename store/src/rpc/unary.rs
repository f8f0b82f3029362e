//! Serves the frequent calls that have one request and one response, without tonic.
//!
//! tonic treats every call as a stream, with a buffer of 8 KiB in each direction. Here a request that arrives in one frame is
//! not copied, and the response is encoded into a buffer of its size. Unlike gRPC for Go, this waits for the end of the request, and
//! rejects a second message.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::OptionFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use prost::Message;
use std::future::poll_fn;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

use super::call_metrics::GRPC_STATUS;
use super::exchange::{Exchange, poll_data};
use super::status::{deadline_exceeded, message_too_large};

/// A message begins with a flag for compression and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// A call without its headers.
pub(super) struct UnaryCall {
    body: RecvStream,
    reply: SendResponse<Bytes>,
    request_bytes_max: usize,
    deadline: Option<Instant>,
}

impl UnaryCall {
    pub(super) fn new(exchange: Exchange, request_bytes_max: usize, deadline: Option<Instant>) -> Self {
        Self { body: exchange.request.into_body(), reply: exchange.reply, request_bytes_max, deadline }
    }

    /// Reads the request, passes it to `method`, and sends its response or error. Returns the code with which the call has ended.
    pub(super) async fn serve<Input, Output, Handled>(&mut self, method: impl FnOnce(Input) -> Handled) -> Code
    where
        Input: Message + Default,
        Output: Message,
        Handled: Future<Output = Result<Output, Status>>,
    {
        let handled = async {
            let input = read(&mut self.body, self.request_bytes_max).await?;
            let input = Input::decode(input).map_err(|error| Status::internal(error.to_string()))?;
            encode(&method(input).await?)
        };
        let outcome = tokio::select! {
            biased;
            outcome = handled => outcome,
            _ = poll_fn(|context| self.reply.poll_reset(context)) => return Code::Cancelled,
            Some(()) = OptionFuture::from(self.deadline.map(sleep_until)) => Err(deadline_exceeded()),
        };
        // Sending fails if the client has left.
        self.send(outcome).unwrap_or(Code::Cancelled)
    }

    /// Queues the whole response. h2 sends it as fast as the client reads.
    fn send(&mut self, outcome: Result<Bytes, Status>) -> Result<Code, h2::Error> {
        let message = match outcome {
            Ok(message) => message,
            Err(status) => {
                let code = status.code();
                return self.reply.send_response(status.into_http(), true).map(|_| code);
            }
        };
        let mut head = Response::new(());
        *head.headers_mut() = one_header(header::CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") });
        let mut stream = self.reply.send_response(head, false)?;
        stream.send_data(message, false)?;
        let ok = one_header(const { HeaderName::from_static(GRPC_STATUS) }, const { HeaderValue::from_static("0") });
        stream.send_trailers(ok).map(|()| Code::Ok)
    }
}

fn one_header(name: HeaderName, value: HeaderValue) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    headers.insert(name, value);
    headers
}

/// Reads the only message of a request or response, without its prefix.
pub(super) async fn read(body: &mut RecvStream, bytes_max: usize) -> Result<Bytes, Status> {
    let mut received = Bytes::new();
    let mut expected = None;
    while let Some(data) = poll_fn(|context| poll_data(body, context)).await? {
        received = append(received, data);
        expected = length(&received, bytes_max)?.map(|length| PREFIX_BYTES + length);
        if expected.is_some_and(|expected| received.len() > expected) {
            return Err(Status::internal("grpc: received more than one request message"));
        }
    }
    if expected != Some(received.len()) {
        return Err(Status::internal("grpc: the request message is missing or incomplete"));
    }
    received.advance(PREFIX_BYTES);
    Ok(received)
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

/// The message with its prefix.
fn encode(reply: &impl Message) -> Result<Bytes, Status> {
    let length = reply.encoded_len();
    let prefix = u32::try_from(length).map_err(|_| {
        Status::resource_exhausted(format!("grpc: trying to send message larger than max ({length} vs. {})", u32::MAX))
    })?;
    let mut message = Vec::with_capacity(PREFIX_BYTES + length);
    message.put_u8(0);
    message.put_u32(prefix);
    reply.encode_raw(&mut message);
    Ok(message.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::http2::tests::{Connected, read_to_end, wait_until_idle};
    use futures::FutureExt;
    use std::future::{pending, ready};
    use std::time::Duration;
    use store_types::etcdserverpb::PutRequest;
    use tokio::sync::mpsc;

    const BYTES_MAX: usize = 100;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// Calls a method that returns its request, with frames of `frame_bytes`. Returns the response and the code.
    async fn echo(bytes: &[u8], frame_bytes: usize) -> (Vec<u8>, Code) {
        let mut connected = Connected::new(|exchange| {
            let mut call = UnaryCall::new(exchange, BYTES_MAX, None);
            async move { call.serve(|request: PutRequest| ready(Ok(request))).await }.map(drop).boxed()
        })
        .await;
        let (response, mut body) = connected.request();
        for piece in bytes.chunks(frame_bytes) {
            body.send_data(Bytes::copy_from_slice(piece), false).unwrap();
        }
        body.send_data(Bytes::new(), true).unwrap();
        read_to_end(response).await
    }

    #[tokio::test]
    async fn a_request_may_be_split_anywhere() {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
        for message in [framed(&put.encode_to_vec()), framed(&[])] {
            for frame_bytes in 1..=message.len() {
                assert_eq!(echo(&message, frame_bytes).await, (message.clone(), Code::Ok));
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
                assert_eq!(echo(&bytes, frame_bytes).await, (Vec::new(), code), "{bytes:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_method_that_does_not_return_ends_at_the_deadline_or_when_the_client_cancels() {
        let (codes, mut ended) = mpsc::channel(1);
        let mut connected = Connected::new(move |exchange| {
            let mut call = UnaryCall::new(exchange, BYTES_MAX, Some(Instant::now() + Duration::from_secs(2)));
            let codes = codes.clone();
            let never = |_: PutRequest| pending::<Result<PutRequest, Status>>();
            async move { codes.send(call.serve(never).await).await.unwrap() }.boxed()
        })
        .await;
        let (response, mut body) = connected.request();
        body.send_data(framed(&[]).into(), true).unwrap();
        assert_eq!(read_to_end(response).await, (Vec::new(), Code::DeadlineExceeded));
        assert_eq!(ended.recv().await, Some(Code::DeadlineExceeded));

        let (_response, mut body) = connected.request();
        body.send_data(framed(&[]).into(), true).unwrap();
        wait_until_idle().await;
        body.send_reset(h2::Reason::CANCEL);
        assert_eq!(ended.recv().await, Some(Code::Cancelled));
    }
}
