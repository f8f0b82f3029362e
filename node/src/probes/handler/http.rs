//! Sends the GET request of a probe or a hook, over HTTP or HTTPS.
//!
//! Certificates are not verified, as by the kubelet: the pod is addressed by its IP address, which certificates rarely
//! contain.

use super::url::{Url, encoded};
use super::{Target, connect, port, unknown_port};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction};
use rustls::pki_types::ServerName;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

/// Longest status line and headers that are read.
const HEAD_BYTES_MAX: u64 = 16 << 10;
/// Maximum number of requests, including those after redirects, as in Go's HTTP client.
const REQUESTS_MAX: usize = 10;
/// Status codes of redirects, which Go's HTTP client follows if the response has a `Location` header.
const REDIRECTS: [u16; 5] = [301, 302, 303, 307, 308];

/// Sends the request and returns the status code of the response. Redirects are followed on the same host only, as by the
/// kubelet.
///
/// # Errors
/// The request failed. The message is that of Go's HTTP client.
pub(super) async fn status(
    target: &Target,
    container: &Container,
    get: &HTTPGetAction,
    timeout: Duration,
) -> Result<u16, String> {
    let host = get.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.pod_ip);
    let port = port(&get.port, container).ok_or_else(|| unknown_port(&get.port))?;
    let path = get.path.as_deref().unwrap_or("/");
    let path = encoded(&if path.starts_with('/') { path.to_owned() } else { format!("/{path}") });
    let is_secure = get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    let mut url = Url { is_secure, host: host.to_owned(), port, path };
    let deadline = Instant::now() + timeout;
    for _ in 0..REQUESTS_MAX {
        let failed = |error: &str| format!("Get \"{url}\": {error}");
        let response = match tokio::time::timeout_at(deadline, send(target, get, &url, timeout)).await {
            Ok(response) => response.map_err(|error| failed(&error))?,
            Err(_) => {
                let late = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
                return Err(failed(late));
            }
        };
        match response.location.and_then(|location| url.join(&location)).filter(|next| next.host == url.host) {
            Some(next) => url = next,
            None => return Ok(response.code),
        }
    }
    Err(format!("Get \"{url}\": stopped after {REQUESTS_MAX} redirects"))
}

async fn send(target: &Target, get: &HTTPGetAction, url: &Url, timeout: Duration) -> Result<Response, String> {
    let request = request(get, url)?;
    let stream = connect(target, &url.host, url.port, timeout).await?;
    if !url.is_secure {
        return exchange(stream, &request).await;
    }
    let name = ServerName::try_from(url.host.clone()).map_err(|error| error.to_string())?;
    let stream = api_streams::tls::UNVERIFIED.connect(name, stream).await.map_err(|error| tls_error_message(&error))?;
    exchange(stream, &request).await
}

struct Response {
    code: u16,
    /// Target of a redirect.
    location: Option<String>,
}

/// The text of the request. A line break in a header would begin another header or request: with it, a pod could send anything
/// to any server that its node can reach.
fn request(get: &HTTPGetAction, url: &Url) -> Result<String, String> {
    let mut request = format!("GET {} HTTP/1.1\r\n", url.path);
    let mut own = BTreeSet::new();
    let mut add = |name: &str, value: &str| {
        if !is_header_name(name) {
            return Err(format!("net/http: invalid header field name {name:?}"));
        }
        if value.bytes().any(|byte| byte != b'\t' && byte.is_ascii_control()) {
            return Err(format!("net/http: invalid header field value for {name:?}"));
        }
        request.push_str(&format!("{name}: {value}\r\n"));
        Ok(())
    };
    for header in get.http_headers.iter().flatten() {
        own.insert(header.name.to_ascii_lowercase());
        // The kubelet omits a default header that the probe sets to an empty value.
        if !header.value.is_empty() {
            add(&header.name, &header.value)?;
        }
    }
    for (name, value) in [("Host", url.authority().as_str()), ("User-Agent", super::USER_AGENT), ("Accept", "*/*")] {
        if !own.contains(&name.to_ascii_lowercase()) {
            add(name, value)?;
        }
    }
    request.push_str("Connection: close\r\n\r\n");
    Ok(request)
}

/// True for a token of RFC 9110, 5.6.2.
fn is_header_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> Result<Response, String> {
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    let mut head = Vec::new();
    let mut limited = stream.take(HEAD_BYTES_MAX);
    // Only redirects need the headers.
    let is_redirect = |head: &[u8]| status_code(head).is_some_and(|code| REDIRECTS.contains(&code));
    while !head.contains(&b'\n') || (is_redirect(&head) && !head.windows(4).any(|end| end == b"\r\n\r\n")) {
        if limited.read_buf(&mut head).await.map_err(|error| error.to_string())? == 0 {
            break;
        }
    }
    match head.is_empty() {
        true => Err("EOF".to_owned()),
        false => {
            let code = status_code(&head).ok_or_else(|| malformed(&head))?;
            Ok(Response { code, location: location(&head).filter(|_| is_redirect(&head)) })
        }
    }
}

/// The value of the `Location` header.
fn location(head: &[u8]) -> Option<String> {
    let head = String::from_utf8_lossy(head);
    let headers = head.lines().skip(1).take_while(|line| !line.is_empty());
    let mut pairs = headers.filter_map(|line| line.split_once(':'));
    pairs.find(|(name, _)| name.eq_ignore_ascii_case("location")).map(|(_, value)| value.trim().to_owned())
}

fn status_code(head: &[u8]) -> Option<u16> {
    let line = std::str::from_utf8(first_line(head)?).ok()?;
    let mut words = line.split(' ');
    words.next().filter(|version| version.starts_with("HTTP/1."))?;
    words.next()?.parse().ok()
}

fn first_line(head: &[u8]) -> Option<&[u8]> {
    head.split(|byte| *byte == b'\r' || *byte == b'\n').next()
}

fn malformed(head: &[u8]) -> String {
    let line = String::from_utf8_lossy(first_line(head).unwrap_or_default());
    format!("net/http: HTTP/1.x transport connection broken: malformed HTTP response {line:?}")
}

/// Returns the message of Go's HTTP client for a failed TLS handshake. A server without TLS responds in plain HTTP.
fn tls_error_message(error: &std::io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidMessage(_)) => "http: server gave HTTP response to HTTPS client".to_owned(),
        Some(other) => format!("remote error: tls: {other}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn headers_of_the_probe_replace_the_default_ones() {
        let get = |headers| serde_json::from_value(json!({"port": 80, "httpHeaders": headers})).unwrap();
        let url = Url { is_secure: false, host: "h".to_owned(), port: 80, path: "/x".to_owned() };
        let headers = json!([{"name": "host", "value": "web"}, {"name": "Accept", "value": ""}]);
        assert_eq!(
            request(&get(headers), &url).unwrap(),
            format!(
                "GET /x HTTP/1.1\r\nhost: web\r\nUser-Agent: {}\r\nConnection: close\r\n\r\n",
                super::super::USER_AGENT
            )
        );
    }

    #[test]
    fn a_response_that_is_not_http_is_quoted_in_the_error() {
        assert_eq!(status_code(b"HTTP/1.1 204 No Content\r\n"), Some(204));
        assert_eq!(status_code(b"SSH-2.0\r\n"), None);
        assert!(malformed(b"SSH-2.0\r\n").ends_with("malformed HTTP response \"SSH-2.0\""));
    }
}
