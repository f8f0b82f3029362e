//! Removes the headers that concern one connection, and that a proxy therefore does not forward (RFC 9110, section 7.6.1).

use http::header::{CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderValue, TRANSFER_ENCODING};

const HOP_BY_HOP: [&str; 7] =
    ["connection", "keep-alive", "proxy-authorization", "proxy-connection", "te", "transfer-encoding", "upgrade"];
/// Further names in `Connection` are ignored. Each lookup can compare all headers, if the sender chose names with the same hash.
const CONNECTION_NAMES_MAX: usize = 100;

/// Removes the standard headers of a connection, and those that `Connection` names.
pub fn remove(headers: &mut HeaderMap) {
    // The length of a chunked message can be wrong (RFC 9112, section 6.3).
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let listed = headers.get_all(CONNECTION).iter().flat_map(HeaderValue::to_str).collect::<Vec<_>>().join(",");
    let names = listed.split(',').map(str::trim).filter(|name| !name.is_empty());
    for name in names.take(CONNECTION_NAMES_MAX).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
}
