//! Headers that concern one connection, and that a proxy therefore does not forward (RFC 9110, section 7.6.1).

use http::header::{AsHeaderName, CONNECTION, HeaderMap, HeaderValue, PROXY_AUTHENTICATE, TRAILER, UPGRADE};

/// The items of a header that is a list with commas.
pub fn items(headers: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

/// The protocol to which a request or response upgrades the connection.
pub fn upgrade(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(UPGRADE).filter(|_| items(headers, CONNECTION).any(|item| item.eq_ignore_ascii_case("upgrade")))
}

/// The headers that upgrade a connection to a protocol.
pub fn upgrading(protocol: HeaderValue) -> HeaderMap {
    HeaderMap::from_iter([(CONNECTION, HeaderValue::from_static("Upgrade")), (UPGRADE, protocol)])
}

/// The headers without those of the connection.
pub fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let mut kept = headers.clone();
    daemon::hop_by_hop::remove(&mut kept);
    kept.remove(PROXY_AUTHENTICATE);
    kept.remove(TRAILER);
    kept
}

/// As [`end_to_end`], but joins cookies and keeps an upgrade. One to HTTP/2 is dropped, because the requests that follow it would not
/// be authorized.
pub fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let mut kept = end_to_end(headers);
    daemon::cookies::join(&mut kept);
    let is_http = items(headers, UPGRADE).any(|protocol| protocol.eq_ignore_ascii_case("h2c"));
    if let Some(protocol) = upgrade(headers).filter(|protocol| protocol.to_str().is_ok() && !is_http) {
        kept.extend(upgrading(protocol.clone()));
    }
    kept
}
