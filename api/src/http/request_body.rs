//! Reads request bodies into memory, up to a limit.

use crate::http::body::{BoxError, BoxedBody};
use crate::http::connection::STREAM_WINDOW_BYTES;
use crate::http::usage::{HeldBytes, UnreadBody, Usage};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, StreamBody};
use std::fmt;
use std::sync::Arc;

/// Bytes that are read and discarded of a body above the limit. If more follow, the connection ends.
pub const DRAINED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A request body from a connection or from a client in this process.
pub struct RequestBody(State);

enum State {
    Incoming(hyper::body::Incoming, UnreadBody),
    Boxed(BoxedBody),
    Read { outcome: Result<Bytes, ReadError>, _held: Option<HeldBytes> },
}

/// Failure to read a request body.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The body is larger than the limit.
    #[error("limit is {limit}")]
    TooLarge {
        /// The limit, in bytes.
        limit: usize,
    },
    /// The client disconnected or violated the protocol.
    #[error("failed to read the request body: {0}")]
    Broken(BoxError),
}

impl RequestBody {
    /// A body from a connection. It counts as memory of the connection before and while it is read.
    pub(crate) fn incoming(body: hyper::body::Incoming, usage: Arc<Usage>) -> Self {
        if http_body::Body::is_end_stream(&body) {
            return Self::default();
        }
        Self(State::Incoming(body, UnreadBody::new(usage)))
    }

    /// A body from a client in this process.
    pub fn boxed<B>(body: B) -> Self
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Self(State::Boxed(Box::pin(body.map_err(Into::into))))
    }

    /// The body for a forwarded request. It has no limit, because it is not kept.
    pub(crate) fn streamed(self) -> api_streams::client::RequestBody {
        let body: BoxedBody = match self.0 {
            State::Boxed(body) => body,
            State::Read { outcome: Ok(bytes), .. } if bytes.is_empty() => return Default::default(),
            State::Read { outcome: Ok(bytes), .. } => Box::pin(super::Body::full(bytes)),
            State::Read { outcome: Err(error), .. } => {
                Box::pin(StreamBody::new(futures::stream::iter([Err(error.into())])))
            }
            State::Incoming(body, _) if http_body::Body::is_end_stream(&body) => return Default::default(),
            State::Incoming(body, mut unread) => {
                // HTTP/2 keeps at least this much while the backend does not read.
                let window = unread.usage().hold_until_dropped(STREAM_WINDOW_BYTES as usize);
                let counted = body.inspect_frame(move |frame| {
                    let _held = &window;
                    unread.taken(frame.data_ref().map_or(0, Bytes::len));
                });
                Box::pin(counted.map_err(BoxError::from))
            }
        };
        body.map_err(std::io::Error::other).boxed_unsync()
    }

    /// Reads the whole body now, for [`Self::read`] to return later. Until then it counts as memory of its connection.
    pub async fn buffered(self, bytes_max: usize) -> Self {
        let usage = if let State::Incoming(_, unread) = &self.0 { Some(Arc::clone(unread.usage())) } else { None };
        let outcome = self.read(bytes_max).await;
        let held = usage.map(|usage| usage.hold_until_dropped(outcome.as_ref().map_or(0, Bytes::len)));
        Self(State::Read { outcome, _held: held })
    }

    /// True if [`Self::read`] returns without waiting.
    pub(crate) fn is_buffered(&self) -> bool {
        matches!(self.0, State::Read { .. })
    }

    /// Reads the whole body, at most `bytes_max`.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read(self, bytes_max: usize) -> Result<Bytes, ReadError> {
        match self.0 {
            State::Read { outcome, .. } => outcome,
            State::Boxed(body) => read(body, None, bytes_max).await,
            State::Incoming(body, unread) => {
                let usage = Arc::clone(unread.usage());
                // From now on, frames are taken as they arrive.
                drop(unread);
                read(body, Some(&usage), bytes_max).await
            }
        }
    }
}

impl Default for RequestBody {
    /// An empty body.
    fn default() -> Self {
        Self(State::Read { outcome: Ok(Bytes::new()), _held: None })
    }
}

impl fmt::Debug for RequestBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RequestBody")
    }
}

async fn read<B>(mut body: B, usage: Option<&Usage>, bytes_max: usize) -> Result<Bytes, ReadError>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let too_large = Err(ReadError::TooLarge { limit: bytes_max });
    let announced = body.size_hint().lower();
    if announced > bytes_max as u64 {
        if announced <= (bytes_max + DRAINED_BYTES_MAX) as u64 {
            drain(body, usage).await;
        }
        return too_large;
    }
    let mut held = Held { usage, bytes: 0 };
    let mut joined = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| ReadError::Broken(error.into()))?.into_data() else { continue };
        if held.bytes + data.len() > bytes_max {
            drop((held, joined));
            drain(body, usage).await;
            return too_large;
        }
        held.add(data.len());
        // Without `usage`, the body does not come directly from a connection, so one frame needs no copy.
        if usage.is_none() && joined.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        // Copied now, because a frame of one byte can keep a connection's input buffer of many kilobytes in memory.
        joined.extend_from_slice(&data);
    }
    Ok(joined.freeze())
}

/// Reads and discards the rest of a body, up to [`DRAINED_BYTES_MAX`]. Clients that send the whole body before they read
/// would otherwise not see the response.
async fn drain<B: http_body::Body<Data = Bytes> + Unpin>(mut body: B, usage: Option<&Usage>) {
    let mut left = DRAINED_BYTES_MAX;
    while let Some(Ok(frame)) = body.frame().await {
        let bytes = frame.into_data().map_or(0, |data| data.len());
        usage.iter().for_each(|usage| usage.consumed(bytes));
        if bytes > left {
            return;
        }
        left -= bytes;
    }
}

/// Counts the part of a body that has been read as memory of its connection, until dropped.
struct Held<'a> {
    usage: Option<&'a Usage>,
    bytes: usize,
}

impl Held<'_> {
    fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(usage) = self.usage {
            usage.consumed(bytes);
            usage.hold(bytes);
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.usage.iter().for_each(|usage| usage.release(self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::UserInfo;
    use futures::{FutureExt, StreamExt};
    use http_body::Frame;
    use http_body_util::{Full, StreamBody};
    use hyper::body::Incoming;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::AsyncWriteExt;

    fn pieces(pieces: &'static [&'static str]) -> RequestBody {
        let frames = pieces.iter().map(|piece| Ok::<_, BoxError>(Frame::data(Bytes::from_static(piece.as_bytes()))));
        RequestBody::boxed(StreamBody::new(futures::stream::iter(frames)))
    }

    #[tokio::test]
    async fn the_frames_of_a_body_are_joined_in_order() {
        assert_eq!(pieces(&["ab", "c", "", "def"]).read(6).await.expect("fits"), "abcdef");
        assert_eq!(RequestBody::boxed(Full::new(Bytes::from("x"))).read(1).await.expect("fits"), "x");
        assert_eq!(pieces(&[]).read(0).await.expect("empty"), "");
    }

    /// An input buffer with one byte of a body.
    struct Buffer {
        _owner: Arc<()>,
    }

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            b"{"
        }
    }

    #[tokio::test]
    async fn a_body_of_one_frame_does_not_keep_the_buffer_that_it_arrived_in() {
        let buffer = Arc::new(());
        let frame = Full::new(Bytes::from_owner(Buffer { _owner: Arc::clone(&buffer) }));
        let body = read(frame, Some(&Usage::default()), 10).await.expect("fits");
        assert_eq!((&body[..], Arc::strong_count(&buffer)), (&b"{"[..], 1));
    }

    #[tokio::test]
    async fn an_unfinished_body_does_not_keep_the_buffer_that_it_arrived_in() {
        let buffer = Arc::new(());
        let frame = Frame::data(Bytes::from_owner(Buffer { _owner: Arc::clone(&buffer) }));
        let frames = futures::stream::iter([Ok::<_, BoxError>(frame)]).chain(futures::stream::pending());
        let mut read = Box::pin(RequestBody::boxed(StreamBody::new(frames)).read(10));
        assert!((&mut read).now_or_never().is_none());
        assert_eq!(Arc::strong_count(&buffer), 1);
    }

    #[tokio::test]
    async fn a_body_above_the_limit_is_rejected_with_and_without_a_known_length() {
        let streamed = pieces(&["abc", "def"]).read(5).await;
        assert!(matches!(streamed, Err(ReadError::TooLarge { limit: 5 })), "{streamed:?}");
        let known = RequestBody::boxed(Full::new(Bytes::from("abcdef"))).read(5).await;
        assert!(matches!(known, Err(ReadError::TooLarge { limit: 5 })), "{known:?}");
    }

    #[tokio::test]
    async fn the_rest_of_a_rejected_body_is_read_up_to_a_limit() {
        const CHUNK_BYTES: usize = 1024 * 1024;
        for (sent, taken_max) in [(5, 5), (100, 2 + DRAINED_BYTES_MAX / CHUNK_BYTES)] {
            let taken = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&taken);
            let chunks = (0..sent).map(move |_| {
                counted.fetch_add(1, Ordering::SeqCst);
                Ok::<_, BoxError>(Frame::data(Bytes::from(vec![b'x'; CHUNK_BYTES])))
            });
            let body = RequestBody::boxed(StreamBody::new(futures::stream::iter(chunks)));
            assert!(body.read(10).await.is_err());
            assert_eq!(taken.load(Ordering::SeqCst), taken_max);
        }
    }

    /// The body of a request whose client has sent only the head.
    async fn incoming() -> Incoming {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\n").await.expect("there is space");
        let (sender, mut bodies) = tokio::sync::mpsc::channel(1);
        let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
            sender.try_send(request.into_body()).expect("there is one request");
            std::future::pending::<Result<hyper::Response<Full<Bytes>>, BoxError>>()
        });
        let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(server), service);
        tokio::select! {
            body = bodies.recv() => body.expect("the connection has the sender"),
            outcome = connection => panic!("the connection has ended: {outcome:?}"),
        }
    }

    #[tokio::test]
    async fn all_input_counts_as_memory_while_a_body_is_not_read() {
        const INPUT_BYTES: usize = 100 << 20;
        let usage = Arc::new(Usage::default());
        usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
        let waiting = RequestBody::incoming(incoming().await, Arc::clone(&usage));
        assert!(usage.received(INPUT_BYTES));
        drop(usage.begin());
        assert!(usage.memory_bytes() >= INPUT_BYTES, "the request waits");
        let forwarded = waiting.streamed();
        assert!(usage.received(INPUT_BYTES));
        assert!(usage.memory_bytes() >= 2 * INPUT_BYTES, "the backend does not read");
        drop(forwarded);
        assert!(usage.memory_bytes() < INPUT_BYTES);
    }

    #[tokio::test]
    async fn only_the_last_windows_of_a_long_upload_count_as_memory() {
        const WINDOW_BYTES: usize = STREAM_WINDOW_BYTES as usize;
        let usage = Arc::new(Usage::default());
        usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
        let mut body = UnreadBody::new(Arc::clone(&usage));
        for _ in 0..100 {
            assert!(usage.received(WINDOW_BYTES));
            body.taken(WINDOW_BYTES);
        }
        assert_eq!(usage.memory_bytes(), WINDOW_BYTES);
    }

    /// Sends an HTTP/2 request with one byte of body and then `last_frame`. True if the body is read or forwarded without an error.
    async fn is_complete(last_frame: &[u8], is_forwarded: bool) -> bool {
        const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        const POST: &[u8] = b"\0\0\x06\x01\x04\0\0\0\x01\x83\x87\x84\x01\x01x";
        const DATA: &[u8] = b"\0\0\x01\0\0\0\0\0\x01a";
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(&[PREFACE_AND_SETTINGS, POST, DATA].concat()).await.expect("there is space");
        let (sender, mut bodies) = tokio::sync::mpsc::channel(1);
        let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
            sender.try_send(request.into_body()).expect("there is one request");
            std::future::pending::<Result<hyper::Response<Full<Bytes>>, BoxError>>()
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let connection = builder.serve_connection(TokioIo::new(server), service);
        let reading = async {
            let body = bodies.recv().await.expect("the connection has the sender");
            let body = RequestBody::incoming(body, Arc::default());
            client.write_all(last_frame).await.expect("there is space");
            if is_forwarded { BodyExt::collect(body.streamed()).await.is_ok() } else { body.read(10).await.is_ok() }
        };
        tokio::select! {
            is_read = reading => is_read,
            outcome = connection => panic!("the connection has ended: {outcome:?}"),
        }
    }

    #[tokio::test]
    async fn a_body_whose_stream_is_reset_without_an_error_is_incomplete() {
        const END_STREAM: &[u8] = b"\0\0\0\0\x01\0\0\0\x01";
        const TRAILERS: &[u8] = b"\0\0\x05\x01\x05\0\0\0\x01\0\x01k\x01v";
        const RESET: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
        for is_forwarded in [false, true] {
            assert!(is_complete(END_STREAM, is_forwarded).await);
            assert!(is_complete(TRAILERS, is_forwarded).await);
            assert!(!is_complete(RESET, is_forwarded).await);
        }
    }
}
