//! Sends the GET request of a probe or a hook, over HTTP or HTTPS.
//!
//! Certificates are not verified, as by the kubelet: the pod is addressed by its IP address, which certificates rarely
//! contain.
//!
//! hyper is not used: its errors do not have the first line of a malformed response, which the kubelet's message quotes. Its decoder
//! of chunks cannot be used alone.

use super::url::Url;
use super::{TEXT_BYTES_MAX, Target, bracketed, connect, text};
use api_streams::tls::{TOO_MANY_TICKETS, explain};
use k8s_openapi::api::core::v1::HTTPGetAction;
use rustls::pki_types::ServerName;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Take};
use tokio::time::Instant;

/// Longest status line and headers that are read.
const HEAD_BYTES_MAX: u64 = 16 << 10;
/// Limit for the host, path and headers of a request, which are encoded again for each probe.
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// Maximum number of requests, including those after redirects, as in Go's HTTP client.
const REQUESTS_MAX: usize = 10;
/// Status codes of redirects, which Go's HTTP client follows if the response has a `Location` header.
const REDIRECTS: [u16; 5] = [301, 302, 303, 307, 308];

/// A failed request. The messages are those of Go's HTTP client.
#[derive(Debug, thiserror::Error)]
#[error("Get \"{url}\": {cause}")]
pub(super) struct Error {
    url: String,
    pub(super) cause: Cause,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Cause {
    #[error("http: server gave HTTP response to HTTPS client")]
    PlainResponse,
    #[error("{0}")]
    Other(String),
}

/// Sends the request and returns the status code of the response and the beginning of its body. Redirects are followed on the
/// same host only, as by the kubelet.
pub(super) async fn fetch(
    target: &Target,
    get: &HTTPGetAction,
    port: u16,
    user_agent: &str,
    timeout: Duration,
) -> Result<(u16, String), Error> {
    let is_secure = get.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    if request_bytes(get) > REQUEST_BYTES_MAX {
        let cause = Cause::Other(format!("the host, path and headers have more than {REQUEST_BYTES_MAX} bytes"));
        return Err(Error { url: format!("{}:{port}", bracketed(&target.pod_ip)), cause });
    }
    let mut url = Url { is_secure, host: host(target, get).to_owned(), port, path: "/".to_owned() };
    // The kubelet parses the path as a URL, and replaces its scheme and host.
    if let Some(parsed) = url.join(get.path.as_deref().unwrap_or_default()) {
        url.path = parsed.path;
    }
    let deadline = Instant::now() + timeout;
    for _ in 0..REQUESTS_MAX {
        let failed = |cause: Cause| Error { url: url.to_string(), cause };
        let request = request(get, &url, user_agent).map_err(Cause::Other).map_err(failed)?;
        let mut response = match tokio::time::timeout_at(deadline, send(target, &request, &url, timeout)).await {
            Ok(response) => response.map_err(failed)?,
            Err(_) => {
                let late = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
                return Err(failed(Cause::Other(late.to_owned())));
            }
        };
        let location = response.headers.get("location").filter(|_| REDIRECTS.contains(&response.code));
        let Some(next) = location.and_then(|location| url.redirected(location)).filter(|next| next.host == url.host)
        else {
            // Servers log an error if the connection is closed before they have sent the body. An incomplete body is no failure.
            let mut body = Vec::new();
            let _ = tokio::time::timeout_at(deadline, response.read_body(&mut body)).await;
            return Ok((response.code, text(&body)));
        };
        url = next;
    }
    Err(Error { url: url.to_string(), cause: Cause::Other(format!("stopped after {REQUESTS_MAX} redirects")) })
}

fn request_bytes(get: &HTTPGetAction) -> usize {
    let headers =
        get.http_headers.iter().flatten().map(|header| header.name.len() + header.value.len() + ": \r\n".len());
    get.host.iter().chain(&get.path).map(String::len).chain(headers).sum()
}

pub(super) fn host<'a>(target: &'a Target, get: &'a HTTPGetAction) -> &'a str {
    get.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.pod_ip)
}

async fn send(target: &Target, request: &str, url: &Url, timeout: Duration) -> Result<Response, Cause> {
    let stream = connect(target, &url.host, url.port, timeout).await.map_err(Cause::Other)?;
    if !url.is_secure {
        return exchange(stream, request).await.map_err(Cause::Other);
    }
    let name = ServerName::try_from(url.host.clone()).map_err(|error| Cause::Other(error.to_string()))?;
    let handshake = api_streams::tls::connect(&api_streams::tls::UNVERIFIED, name, stream);
    let stream = handshake.await.map_err(|error| tls_cause(&error))?;
    exchange(stream, request).await.map_err(Cause::Other)
}

type Reader = Take<BufReader<Box<dyn AsyncRead + Send + Unpin>>>;

struct Response {
    code: u16,
    /// By name in lower case.
    headers: BTreeMap<String, String>,
    body: Reader,
}

impl Response {
    async fn read_body(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        self.body.set_limit(TEXT_BYTES_MAX as u64);
        if matches!(self.code, 101 | 204 | 304) {
            return Ok(());
        }
        if !self.headers.contains_key("transfer-encoding") {
            let length = self.headers.get("content-length").and_then(|text| text.parse().ok()).unwrap_or(u64::MAX);
            return (&mut self.body).take(length).read_to_end(out).await.map(drop);
        }
        loop {
            let line = read_line(&mut self.body).await?;
            let length = u64::from_str_radix(line.split(';').next().unwrap_or_default(), 16).unwrap_or(0);
            (&mut self.body).take(length).read_to_end(out).await?;
            read_line(&mut self.body).await?;
            if length == 0 {
                return Ok(());
            }
        }
    }
}

/// The text of the request. A line break in a header would begin another header or request: with it, a pod could send anything
/// to any server that its node can reach.
fn request(get: &HTTPGetAction, url: &Url, user_agent: &str) -> Result<String, String> {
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
        let name = header.name.to_ascii_lowercase();
        match (name.as_str(), header.value.as_str()) {
            // As in the kubelet, an empty value keeps the default of `Host` and removes the other default headers.
            ("host", "") => continue,
            ("accept" | "user-agent", "") => {}
            (_, value) => add(&header.name, value)?,
        }
        own.insert(name);
    }
    for (name, value) in [("Host", url.authority().as_str()), ("User-Agent", user_agent), ("Accept", "*/*")] {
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

/// Sends the request and reads the headers of the final response.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: &str,
) -> Result<Response, String> {
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    let stream: Box<dyn AsyncRead + Send + Unpin> = Box::new(stream);
    let mut reader = BufReader::new(stream).take(HEAD_BYTES_MAX);
    loop {
        let first = read_line(&mut reader).await.map_err(|error| explain(error).to_string())?;
        if first.is_empty() {
            return Err("EOF".to_owned());
        }
        let code = status_code(first.as_bytes()).ok_or_else(|| malformed(first.as_bytes()))?;
        let headers = read_headers(&mut reader).await.map_err(|error| explain(error).to_string())?;
        if !matches!(code, 100 | 102..=199) {
            return Ok(Response { code, headers, body: reader });
        }
    }
}

async fn read_headers(reader: &mut Reader) -> io::Result<BTreeMap<String, String>> {
    let mut headers = BTreeMap::new();
    loop {
        let line = read_line(reader).await?;
        if line.is_empty() {
            return Ok(headers);
        }
        headers.extend(line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned())));
    }
}

/// Returns a line without white space at its end. It is empty at the end of the stream.
async fn read_line(reader: &mut Reader) -> io::Result<String> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line).await?;
    Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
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

/// The cause of a failed TLS handshake. A server without TLS responds in plain HTTP.
fn tls_cause(error: &io::Error) -> Cause {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidMessage(_)) => Cause::PlainResponse,
        Some(rustls::Error::FailedToGetCurrentTime) => Cause::Other(TOO_MANY_TICKETS.to_owned()),
        Some(other) => Cause::Other(format!("remote error: tls: {other}")),
        None => Cause::Other(error.to_string()),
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
            request(&get(headers), &url, "agent").unwrap(),
            "GET /x HTTP/1.1\r\nhost: web\r\nUser-Agent: agent\r\nConnection: close\r\n\r\n"
        );
    }

    #[test]
    fn a_response_that_is_not_http_is_quoted_in_the_error() {
        assert_eq!(status_code(b"HTTP/1.1 204 No Content\r\n"), Some(204));
        assert_eq!(status_code(b"SSH-2.0\r\n"), None);
        assert!(malformed(b"SSH-2.0\r\n").ends_with("malformed HTTP response \"SSH-2.0\""));
    }
}
