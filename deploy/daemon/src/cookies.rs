//! Prepares the cookies of an HTTP/2 request for a backend that speaks HTTP/1.1.

use http::header::{COOKIE, HeaderMap, HeaderValue};

/// Joins all `Cookie` headers into one. HTTP/2 can send each cookie separately, but HTTP/1.1 cannot (RFC 9113, section 8.2.3).
pub fn join(headers: &mut HeaderMap) {
    let cookies: Vec<_> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::try_from(cookies.join(&b"; "[..])).expect("all parts are valid in a header");
        headers.insert(COOKIE, joined);
    }
}
