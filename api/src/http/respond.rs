//! Builds responses that are not objects: `Status`, plain text, JSON, and documents with an entity tag.

use crate::http::Body;
use ::http::header::{
    CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS,
};
use ::http::{HeaderMap, Response, StatusCode};
use api_machinery::status::Status;
use bytes::{Bytes, BytesMut};

/// The default `Cache-Control` of responses.
pub(crate) const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache, private");
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The media type that Go's `http.Error` sends.
pub const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// Number of headers of most responses, after the filters and hyper have added theirs.
const USUAL_HEADERS: usize = 7;
/// Capacity beyond twice its length that the buffer of a response may keep.
const SPARE_BYTES_MAX: usize = 1024;

/// A response with a [`Status`], its code, and `Retry-After` if the status has a delay.
pub fn status(status: &Status) -> Response<Body> {
    encoded_status(status, JSON, status.to_json())
}

/// As [`status`], for a status that is already encoded.
pub fn encoded_status(status: &Status, media_type: HeaderValue, bytes: Bytes) -> Response<Body> {
    let code = StatusCode::from_u16(status.http_code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = with_type(code, media_type, bytes);
    if let Some(seconds) = status.retry_after_seconds() {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// A response with encoded JSON.
pub fn json(code: StatusCode, bytes: Bytes) -> Response<Body> {
    with_type(code, JSON, bytes)
}

/// A response with JSON that is encoded while it is sent.
pub fn with_body(code: StatusCode, body: Body) -> Response<Body> {
    typed(code, JSON, body)
}

/// A response with bytes of any media type.
pub fn with_type(code: StatusCode, media_type: HeaderValue, bytes: Bytes) -> Response<Body> {
    typed(code, media_type, Body::full(bytes))
}

/// The content of a buffer, copied if most of the capacity is unused, as after a conversion to a shorter version. Limits count only
/// the length of a response.
pub(crate) fn compact(buffer: BytesMut) -> Bytes {
    if buffer.capacity() > 2 * buffer.len() + SPARE_BYTES_MAX {
        Bytes::copy_from_slice(&buffer)
    } else {
        buffer.freeze()
    }
}

fn typed(code: StatusCode, media_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.headers_mut() = HeaderMap::with_capacity(USUAL_HEADERS);
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    response
}

/// A response with plain text and the headers of Go's `http.Error`.
pub fn text(code: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = with_type(code, TEXT, text.into());
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A response with a document and its entity tag, or 304 without a body if the client has this version.
pub fn tagged(request: &HeaderMap, etag: &HeaderValue, media_type: HeaderValue, bytes: Bytes) -> Response<Body> {
    let known = request.get(IF_NONE_MATCH).is_some_and(|tags| matches(tags.as_bytes(), etag.as_bytes()));
    let mut response = if known {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        with_type(StatusCode::OK, media_type, bytes)
    };
    response.headers_mut().insert(ETAG, etag.clone());
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public"));
    response
}

fn matches(tags: &[u8], etag: &[u8]) -> bool {
    tags.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).any(|tag| {
        let tag = tag.strip_prefix(b"W/").unwrap_or(tag);
        tag == b"*" || tag == etag
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_that_the_client_has_is_not_sent_again() {
        let etag = HeaderValue::from_static("\"abc\"");
        for (sent, code) in
            [("\"abc\"", 304), ("W/\"abc\"", 304), ("\"x\", \"abc\"", 304), ("*", 304), ("\"abcd\"", 200), ("abc", 200)]
        {
            let mut headers = HeaderMap::new();
            headers.insert(IF_NONE_MATCH, HeaderValue::from_static(sent));
            assert_eq!(tagged(&headers, &etag, JSON, Bytes::from_static(b"{}")).status(), code, "{sent}");
        }
    }
}
