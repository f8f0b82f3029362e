//! Checks a request and rewrites its headers for the backend. Pure.

use http::header::{CONNECTION, HOST, TRAILER, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use std::net::IpAddr;

/// Names in the `Trailer` headers of a message. hyper keeps an allocation for each until the body ends, and accepts no more trailers
/// than this over HTTP/1.1.
const TRAILER_NAMES_MAX: usize = 100;

/// The connection of a client.
#[derive(Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) address: IpAddr,
    pub(crate) is_tls: bool,
    /// The port of this proxy.
    pub(crate) port: u16,
}

/// Returns the requested host, or `None` for a malformed request. `is_chunked` is true for a body of unknown length.
pub(crate) fn prepare(request: &mut Parts, peer: Peer, is_chunked: bool) -> Option<Authority> {
    let headers = &mut request.headers;
    let host = request.uri.authority().cloned().or_else(|| headers.get(HOST)?.as_bytes().try_into().ok())?;
    // hyper would forward a CONNECT request without the path that it has matched, and log that path as a warning.
    if request.method == Method::CONNECT || !is_plain_host(&host) || !is_plain_path(request.uri.path()) {
        return None;
    }
    // Other protocols, such as h2c, could carry requests for paths that the Ingress does not publish.
    let upgrade =
        headers.get(UPGRADE).filter(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")).cloned();
    remove_hop_by_hop(headers);
    if let Some(protocol) = upgrade {
        headers.extend([(CONNECTION, HeaderValue::from_static("upgrade")), (UPGRADE, protocol)]);
    }
    if is_chunked {
        headers.remove(http::header::CONTENT_LENGTH);
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    for name in headers.keys().filter(|name| is_trusted(name)).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    // Without this header, hyper forwards no trailers. Some backends treat them as headers, so they could forge `X-Forwarded-For`.
    headers.remove(TRAILER);
    daemon::cookies::join(headers);
    let (address, port) = (peer.address.to_string(), peer.port.to_string());
    for (name, value) in [
        ("host", host.as_str()),
        ("x-forwarded-for", &address),
        ("x-forwarded-host", host.as_str()),
        ("x-forwarded-port", &port),
        ("x-forwarded-proto", if peer.is_tls { "https" } else { "http" }),
        ("x-real-ip", &address),
    ] {
        headers.insert(name, value.parse().ok()?);
    }
    request.version = Version::HTTP_11;
    Some(host)
}

/// Also removes `Trailer` if it has more than [`TRAILER_NAMES_MAX`] names.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    daemon::hop_by_hop::remove(headers);
    let names = headers.get_all(TRAILER).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    if names.count() > TRAILER_NAMES_MAX {
        headers.remove(TRAILER);
    }
}

/// True for the headers that backends expect from a proxy, not from its clients. CGI reads `Proxy` as `HTTP_PROXY`, and `_` as `-`.
/// PHP also reads `.` as `-`, and some servers all punctuation.
fn is_trusted(name: &HeaderName) -> bool {
    let name = name.as_str().replace(|character: char| !character.is_ascii_alphanumeric(), "-");
    name.starts_with("x-forwarded-") || ["forwarded", "proxy", "x-real-ip", "x-scheme"].contains(&name.as_str())
}

/// True for one host with an optional numeric port. [`Authority`] also accepts `a:80,b`, which backends read as a list of two hosts.
fn is_plain_host(host: &Authority) -> bool {
    let is_port =
        |rest: &str| rest.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    let rest = host.as_str().strip_prefix(host.host());
    !host.as_str().contains(['@', ',']) && rest.is_some_and(|rest| rest.is_empty() || is_port(rest))
}

/// False if a backend could resolve the path to one outside the prefix that it has matched.
fn is_plain_path(path: &str) -> bool {
    let decoded = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    path.starts_with('/') && decoded.split(['/', '\\', ';']).all(|segment| segment != "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_proxies_are_recognized_with_any_separator() {
        for name in ["x.forwarded.prefix", "x_forwarded~for", "x-real.ip", "x-scheme"] {
            assert!(is_trusted(&HeaderName::from_static(name)), "{name}");
        }
        assert!(!is_trusted(&HeaderName::from_static("x.request.id")));
    }

    #[test]
    fn only_the_first_names_of_a_long_connection_header_are_removed() {
        let listed = "a,".repeat(99) + "x,y";
        let mut headers = HeaderMap::new();
        for (name, value) in [("connection", listed.as_str()), ("x", "1"), ("y", "2"), ("upgrade", "h2c")] {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
        remove_hop_by_hop(&mut headers);
        assert_eq!(headers.keys().map(HeaderName::as_str).collect::<Vec<_>>(), ["y"]);
    }

    #[test]
    fn the_host_of_a_request_cannot_contain_a_second_one() {
        let is_accepted = |host: &str| {
            let request = http::Request::get("/").header(HOST, host).body(()).unwrap();
            let peer = Peer { address: [192, 0, 2, 1].into(), is_tls: false, port: 80 };
            prepare(&mut request.into_parts().0, peer, false).is_some()
        };
        for host in ["shop.test", "Shop_1.test.:80", "shop.test:", "[::1]", "[::1]:80"] {
            assert!(is_accepted(host), "{host}");
        }
        for host in ["shop.test:80,evil.test", "shop.test:evil.test", "internal,x.test", "[::1]evil", "a@a", "a:1@a"] {
            assert!(!is_accepted(host), "{host}");
        }
    }
}
