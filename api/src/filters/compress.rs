//! Compresses large responses with gzip for clients that accept it.
//!
//! The body is compressed piece by piece while it is sent, so the compressed body is never in memory as a whole. The compressed
//! segments of lists are kept for further lists of the same objects.

mod cache;
mod gzip;

use crate::auth::UserInfo;
use crate::filters::request_info::Verb;
use crate::http::Body;
use crate::outbound::turns::Turns;
use ::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap, HeaderValue, VARY};
use ::http::{Response, StatusCode};
use cache::SegmentCache;
use gzip::Gzip;
use std::sync::Arc;

/// Smaller responses are not compressed (kube-apiserver's value).
pub const COMPRESSED_BYTES_MIN: u64 = 128 * 1024;
/// Approximate memory of an encoder. Segments are not added: a list waits for its client only between them, when it has neither an
/// uncompressed segment nor an encoder.
const ENCODER_BYTES: usize = 320 * 1024;
/// Frames of one user that are compressed at the same time. Most responses have no seats by then, so only this limits their CPU time
/// and the memory of their segments.
const USER_FRAMES_MAX: usize = 8;

/// The state that all compressed responses share.
#[derive(Default)]
pub(crate) struct Compressor {
    pub(crate) cache: SegmentCache,
    turns: Turns<USER_FRAMES_MAX, { usize::MAX }>,
}

/// True if the headers of the request accept gzip.
pub fn wanted(request: &HeaderMap) -> bool {
    request.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok()).any(|value| {
        value.split(',').any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            parts.next() == Some("gzip") && !parts.any(|part| part == "q=0" || part == "q=0.0")
        })
    })
}

/// Compresses the response to a get or list if it is large enough.
pub(crate) fn apply(
    wanted: bool,
    verb: Verb,
    response: Response<Body>,
    compressor: &Arc<Compressor>,
    user: &Arc<UserInfo>,
) -> Response<Body> {
    let long_enough = http_body::Body::size_hint(response.body()).lower() >= COMPRESSED_BYTES_MIN;
    if !wanted
        || !long_enough
        || response.body().is_long_running()
        || !matches!(verb, Verb::Get | Verb::List)
        || response.status() != StatusCode::OK
        || response.headers().contains_key(CONTENT_ENCODING)
    {
        return response;
    }
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    head.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    // A whole body is in memory already while it waits for its turn.
    let bytes = body.whole().map_or(body.occupied_bytes(), |whole| whole.len()) + ENCODER_BYTES;
    let gzip = Gzip::new(body, Arc::clone(compressor), Arc::clone(user));
    let kept = Some(gzip.kept());
    Response::from_parts(head, Body::boxed(gzip.into_body()).occupying(bytes).keeping(kept))
}

#[cfg(test)]
mod tests {
    use super::gzip::STEP_BYTES;
    use super::*;
    use crate::http::BoxError;
    use bytes::Bytes;
    use http_body::Frame;
    use http_body_util::BodyExt;
    use std::io::Read;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    fn respond(verb: Verb, body: Body) -> Response<Body> {
        apply(true, verb, Response::new(body), &Arc::default(), &user())
    }

    fn user() -> Arc<UserInfo> {
        Arc::new(UserInfo::new("jane", ["dev"]))
    }

    struct Pieces(std::vec::IntoIter<Bytes>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
            Poll::Ready(self.0.next().map(|piece| Ok(Frame::data(piece))))
        }

        fn size_hint(&self) -> http_body::SizeHint {
            http_body::SizeHint::with_exact(self.0.as_slice().iter().map(|piece| piece.len() as u64).sum())
        }
    }

    fn streamed(content: impl Into<Bytes>) -> Body {
        Body::boxed(Pieces(vec![content.into()].into_iter()))
    }

    fn headers(value: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(value));
        headers
    }

    #[test]
    fn only_requests_that_accept_gzip_get_it() {
        assert!(wanted(&headers("gzip")));
        assert!(wanted(&headers("deflate, gzip;q=0.5")));
        assert!(!wanted(&headers("gzip;q=0")));
        assert!(!wanted(&headers("identity")));
        assert!(!wanted(&HeaderMap::new()));
    }

    // proves: AM-29
    #[tokio::test]
    async fn a_large_response_is_compressed_and_decompresses_to_the_same_bytes() {
        let text: Vec<u8> = (0..300_000u32).flat_map(|number| number.to_string().into_bytes()).collect();
        let whole = Bytes::from(text);
        let pieces = vec![whole.slice(..100_000), whole.slice(100_000..100_001), whole.slice(100_001..)];
        let response = respond(Verb::List, Body::boxed(Pieces(pieces.into_iter())));
        assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
        let sent = response.into_body().collect().await.expect("in memory").to_bytes();
        assert!(sent.len() < whole.len() / 2);
        let mut back = Vec::new();
        flate2::read::GzDecoder::new(&sent[..]).read_to_end(&mut back).expect("gzip");
        assert_eq!(back, whole);
    }

    #[tokio::test]
    async fn small_responses_and_responses_to_writes_are_not_compressed() {
        let small = respond(Verb::List, Body::full(vec![b'x'; 1000]));
        assert!(!small.headers().contains_key(CONTENT_ENCODING));
        let written = respond(Verb::Create, Body::full(vec![b'x'; 200_000]));
        assert!(!written.headers().contains_key(CONTENT_ENCODING));
    }

    #[test]
    fn a_connection_has_memory_for_the_compressed_responses_of_64_informers() {
        let bytes = respond(Verb::List, streamed(vec![b'x'; 200_000])).body().occupied_bytes();
        assert!(64 * bytes < crate::http::connection::UNREAD_BYTES_MAX, "{bytes}");
    }

    #[tokio::test]
    async fn a_response_that_compresses_well_lets_others_run() {
        const STEPS: usize = 64;
        let mut body = respond(Verb::List, Body::full(vec![b'x'; STEPS * STEP_BYTES])).into_body();
        let mut runs = 0;
        while futures::poll!(body.frame()).is_pending() {
            tokio::task::yield_now().await;
            runs += 1;
        }
        assert!(runs >= STEPS, "{runs}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_responses_of_a_user_take_turns_and_unread_ones_keep_none() {
        let (compressor, content) = (Arc::default(), Bytes::from(vec![b'x'; 8 * STEP_BYTES]));
        let start =
            |_| apply(true, Verb::Get, Response::new(streamed(content.clone())), &compressor, &user()).into_body();
        let mut bodies: Vec<Body> = (0..3 * USER_FRAMES_MAX).map(start).collect();
        for body in &mut bodies {
            assert!(futures::poll!(body.frame()).is_pending());
        }
        tokio::task::yield_now().await;
        assert_eq!(bodies.iter().filter(|body| kept_bytes(body) > 0).count(), USER_FRAMES_MAX);
        let last = bodies.pop().expect("a body").collect();
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), last).await.is_ok());
        assert!((1..content.len()).contains(&kept_bytes(&bodies[0])), "the unread output counts");
    }

    fn kept_bytes(body: &Body) -> usize {
        body.kept().and_then(|kept| kept.upgrade()).map_or(0, |kept| kept.kept_bytes())
    }

    #[tokio::test]
    async fn the_frame_that_is_being_compressed_counts_as_memory() {
        let text: Vec<u8> = (0..150_000u32).flat_map(|number| number.to_string().into_bytes()).collect();
        let text_bytes = text.len();
        let mut body = respond(Verb::Get, streamed(text)).into_body();
        body.frame().await.expect("a frame").expect("in memory");
        assert_eq!(kept_bytes(&body), text_bytes);
        while body.frame().await.is_some() {}
        assert_eq!(kept_bytes(&body), 0);
    }

    #[tokio::test]
    async fn a_whole_body_counts_as_memory_once_and_before_its_turn() {
        for bytes in [1_000_000, 3_000_000] {
            let mut body = respond(Verb::Get, Body::full(vec![b'x'; bytes])).into_body();
            assert_eq!(body.occupied_bytes(), bytes + ENCODER_BYTES);
            assert!(futures::poll!(body.frame()).is_pending());
            tokio::task::yield_now().await;
            assert_eq!(kept_bytes(&body), 0);
        }
    }
}
