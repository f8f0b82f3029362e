//! Runs a single probe or hook: a command in the container, an HTTP request, a TCP connection, or a gRPC call.

mod grpc;
mod http;
mod url;

use crate::container_setup::environment;
use crate::slots::Slots;
use daemon::Resolver;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_cri::{ErrorKind, Runtime};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::TcpStream;

/// Longest output of a probe in an event.
const TEXT_BYTES_MAX: usize = 10 << 10;
/// The kubelet's user agents, by which servers recognize probes and hooks.
const PROBE_USER_AGENT: &str = "kube-probe/1.37";
const HOOK_USER_AGENT: &str = "kube-lifecycle/1.37";
/// Attempts to run a probe (kubelet: `maxProbeRetries`).
const ATTEMPTS_MAX: u32 = 3;
/// Concurrent lookups of host names by all probes and hooks.
const LOOKUPS_MAX: usize = 64;

static LOOKUPS: LazyLock<Slots> = LazyLock::new(|| Slots::new(LOOKUPS_MAX));

/// The container to probe.
pub struct Target {
    pub namespace: String,
    pub container_id: String,
    pub pod_ip: String,
    /// Runs the commands.
    pub runtime: Arc<dyn Runtime>,
}

/// Outcome of one probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Success,
    /// Counts as success, but is reported in an event.
    Warning(String),
    /// With the reason.
    Failure(String),
    /// The probe could not be run. This counts neither as success nor as failure.
    Unknown(String),
}

/// A container's probe with its expanded command, for repeated runs.
pub struct Prepared<'a> {
    container: &'a Container,
    probe: &'a Probe,
    /// The command of an exec probe. It is expanded only once, because it can have 300,000 references.
    command: Option<Result<Vec<String>, String>>,
}

impl<'a> Prepared<'a> {
    pub fn new(container: &'a Container, probe: &'a Probe) -> Self {
        let command = probe.exec.as_ref().map(|action| expanded(action.command.clone().unwrap_or_default(), container));
        Self { container, probe, command }
    }

    /// Runs the probe, and repeats it at once if it could not be run.
    pub async fn run(&self, target: &Target, timeout: Duration) -> Outcome {
        for _ in 1..ATTEMPTS_MAX {
            match self.attempt(target, timeout).await {
                Outcome::Unknown(_) => {}
                outcome => return outcome,
            }
        }
        self.attempt(target, timeout).await
    }

    async fn attempt(&self, target: &Target, timeout: Duration) -> Outcome {
        match &self.command {
            Some(Ok(command)) => exec(target, command, timeout).await,
            Some(Err(error)) => Outcome::Unknown(error.clone()),
            None => over_network(target, self.container, self.probe, timeout).await,
        }
    }
}

/// Runs an HTTP, gRPC or TCP probe.
async fn over_network(target: &Target, container: &Container, probe: &Probe, timeout: Duration) -> Outcome {
    if let Some(get) = &probe.http_get {
        let port = match port(&get.port, container) {
            Ok(port) => port,
            Err(error) => return Outcome::Unknown(error),
        };
        return match http::fetch(target, get, port, PROBE_USER_AGENT, timeout).await {
            Ok((200..=299, _)) => Outcome::Success,
            Ok((300..=399, body)) => Outcome::Warning(format!("Probe terminated redirects, Response body: {body}")),
            Ok((code, _)) => Outcome::Failure(format!("HTTP probe failed with statuscode: {code}")),
            Err(error) => Outcome::Failure(error.to_string()),
        };
    }
    if let Some(call) = &probe.grpc {
        let Ok(port) = u16::try_from(call.port) else {
            return Outcome::Unknown(format!("invalid port number: {}", call.port));
        };
        return grpc::health(&target.pod_ip, port, call.service.as_deref().unwrap_or_default(), timeout).await;
    }
    if let Some(socket) = &probe.tcp_socket {
        let host = socket.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.pod_ip);
        let port = match port(&socket.port, container) {
            Ok(port) => port,
            Err(error) => return Outcome::Unknown(error),
        };
        return match connect(target, host, port, timeout).await {
            Ok(_) => Outcome::Success,
            Err(error) => Outcome::Failure(error),
        };
    }
    Outcome::Unknown("missing probe handler".to_owned())
}

/// Replaces `$(NAME)` in the command of a probe. As in the kubelet, only the `value`s in the container's `env` are used.
fn expanded(mut command: Vec<String>, container: &Container) -> Result<Vec<String>, String> {
    let values: HashMap<&str, _> = container.env.iter().flatten().map(|one| (one.name.as_str(), &one.value)).collect();
    let lookup = |name: &str| values.get(name).map(|value| value.as_deref().unwrap_or_default().to_owned());
    environment::expand_command(&mut command, environment::TEXT_BYTES_MAX, lookup)?;
    Ok(command)
}

/// Runs a command in the container.
pub async fn exec(target: &Target, command: &[String], timeout: Duration) -> Outcome {
    match target.runtime.exec_sync(&target.container_id, command, timeout).await {
        Ok(output) if output.exit_code == 0 => Outcome::Success,
        Ok(output) => Outcome::Failure(text(&[output.stdout, output.stderr].concat())),
        Err(error) if error.kind == ErrorKind::DeadlineExceeded => {
            let command = command.join(" ");
            Outcome::Failure(format!("command timed out: {command:?} timed out after {}s", timeout.as_secs()))
        }
        Err(error) => Outcome::Unknown(error.to_string()),
    }
}

/// Sends the GET request of a hook. Any response is a success, whatever its status code.
///
/// As in the kubelet, an HTTPS request that gets a response in plain HTTP is repeated over HTTP. If that succeeds, the result is the
/// message of the event `LifecycleHTTPFallback`.
///
/// # Errors
/// There was no valid response.
pub async fn http_get(
    target: &Target,
    container: &Container,
    get: &HTTPGetAction,
    timeout: Duration,
) -> Result<Option<String>, String> {
    let port = port(&get.port, container)?;
    let error = match http::fetch(target, get, port, HOOK_USER_AGENT, timeout).await {
        Err(error) if error.cause == http::Cause::PlainResponse => error.to_string(),
        Err(error) => return Err(error.to_string()),
        Ok(_) => return Ok(None),
    };
    let mut plain = HTTPGetAction { scheme: None, ..get.clone() };
    if let Some(headers) = &mut plain.http_headers {
        headers.retain(|header| !header.name.eq_ignore_ascii_case("authorization"));
    }
    http::fetch(target, &plain, port, HOOK_USER_AGENT, timeout).await.map_err(|_| error)?;
    let host = bracketed(http::host(target, get));
    Ok(Some(format!("request to HTTPS lifecycle hook {host}:{port} got HTTP response, retry with HTTP succeeded")))
}

async fn connect(target: &Target, host: &str, port: u16, timeout: Duration) -> Result<TcpStream, String> {
    let dial = format!("dial tcp {}:{port}", bracketed(host));
    let connected = async {
        let addresses = Resolver::resolve_in(LOOKUPS.acquire(&target.namespace), host, port).await?;
        TcpStream::connect(addresses.as_slice()).await
    };
    match tokio::time::timeout(timeout, connected).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => {
            // Go's messages for error numbers are those of the C library in lower case.
            let message = error.to_string().to_lowercase();
            Err(format!("{dial}: connect: {}", message.split(" (os error").next().unwrap_or_default()))
        }
        Err(_) => Err(format!("{dial}: i/o timeout")),
    }
}

/// Truncates the output of a server or command for an event.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]).into_owned()
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// The number of a port. The kubelet parses an unknown name as a number, which explains the error message.
fn port(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(port) => *port,
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            let number = named.map(|port| port.container_port).or_else(|| name.parse().ok());
            number.ok_or_else(|| format!("strconv.Atoi: parsing {name:?}: invalid syntax"))?
        }
    };
    u16::try_from(number).ok().filter(|port| *port > 0).ok_or_else(|| format!("invalid port number: {number}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use node_cri::fake::{self, FakeRuntime};
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn target() -> Target {
        let options = fake::Options {
            start_latency: Duration::ZERO,
            failures_per_mille: 0,
            first_ip: std::net::Ipv4Addr::LOCALHOST,
            ips: 1,
            seed: 0,
        };
        Target {
            namespace: "n".into(),
            container_id: "c".into(),
            pod_ip: "127.0.0.1".into(),
            runtime: Arc::new(FakeRuntime::new(options)),
        }
    }

    async fn probe(target: &Target, container: &Container, probe: &Probe, timeout: Duration) -> Outcome {
        Prepared::new(container, probe).run(target, timeout).await
    }

    async fn run(settings: serde_json::Value) -> Outcome {
        let container = serde_json::from_value(json!({"name": "c"})).unwrap();
        probe(&target(), &container, &serde_json::from_value(settings).unwrap(), Duration::from_secs(5)).await
    }

    #[tokio::test]
    async fn empty_words_count_for_the_length_of_a_command() {
        let outcome = run(json!({"exec": {"command": vec![""; 20_000]}})).await;
        assert!(matches!(&outcome, Outcome::Unknown(text) if text.starts_with("the command is longer")), "{outcome:?}");
    }

    #[tokio::test]
    async fn a_long_request_is_not_sent() {
        let outcome = run(json!({"httpGet": {"port": 1, "path": " ".repeat(40_000)}})).await;
        assert!(matches!(outcome, Outcome::Failure(text) if text.ends_with("have more than 32768 bytes")));
    }

    #[tokio::test]
    async fn http_codes_from_200_to_399_succeed_and_refused_connections_fail() {
        for (code, want) in [
            (204, Outcome::Success),
            (302, Outcome::Warning("Probe terminated redirects, Response body: ".into())),
            (500, Outcome::Failure("HTTP probe failed with statuscode: 500".into())),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                assert!(request[..read].starts_with(b"GET /ok HTTP/1.1\r\n"));
                stream.write_all(format!("HTTP/1.1 {code} X\r\n\r\n").as_bytes()).await.unwrap();
            };
            let (outcome, ()) = tokio::join!(run(json!({"httpGet": {"port": port, "path": "/ok"}})), serve);
            assert_eq!(outcome, want);
            assert_eq!(run(json!({"tcpSocket": {"port": port}})).await, Outcome::Success);
            drop(listener);
            let refused = format!("dial tcp 127.0.0.1:{port}: connect: connection refused");
            assert_eq!(run(json!({"tcpSocket": {"port": port}})).await, Outcome::Failure(refused.clone()));
            let url = format!("Get \"http://127.0.0.1:{port}/\": {refused}");
            assert_eq!(run(json!({"httpGet": {"port": port}})).await, Outcome::Failure(url));
        }
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host_only() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async || {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                let path = String::from_utf8_lossy(&request[..read]).split(' ').nth(1).unwrap().to_owned();
                let response = match path.as_str() {
                    "/good" => "204 No Content".to_owned(),
                    "/bad" => "500 Error".to_owned(),
                    _ => format!("302 Found\r\nLocation: {}", path.strip_prefix("/to").expect(&path)),
                };
                stream.write_all(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes()).await.unwrap();
            }
        };
        let late = Err(format!("Get \"http://127.0.0.1:{port}/to\": stopped after 10 redirects"));
        for (path, wanted) in [
            ("/to/to/good", Ok(Outcome::Success)),
            ("/to/a/.././good", Ok(Outcome::Success)),
            ("/to/bad", Err("HTTP probe failed with statuscode: 500".to_owned())),
            ("/tohttp://192.0.2.1/good", Ok(Outcome::Warning("Probe terminated redirects, Response body: ".into()))),
            ("/to", late),
        ] {
            let outcome = tokio::select! {
                outcome = run(json!({"httpGet": {"port": port, "path": path}})) => outcome,
                () = serve() => unreachable!(),
            };
            assert_eq!(outcome, wanted.unwrap_or_else(Outcome::Failure), "{path}");
        }
    }

    #[tokio::test]
    async fn a_probe_sends_exactly_one_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let second = "x HTTP/1.1\r\nHost: a\r\n\r\nPOST /v2/keys HTTP/1.1\r\nX: ";
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1024];
            let read = stream.read(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            String::from_utf8_lossy(&request[..read]).into_owned()
        };
        let (outcome, request) = tokio::join!(run(json!({"httpGet": {"port": port, "path": second}})), serve);
        assert_eq!(outcome, Outcome::Success);
        assert!(request.starts_with("GET /x%20HTTP/1.1%0D%0AHost:%20a%0D%0A"), "{request}");
        assert_eq!(request.matches("HTTP/1.1\r\n").count(), 1, "{request}");

        let headers = json!([{"name": "X", "value": second}]);
        let outcome = run(json!({"httpGet": {"port": port, "httpHeaders": headers}})).await;
        let wanted = format!("Get \"http://127.0.0.1:{port}/\": net/http: invalid header field value for \"X\"");
        assert_eq!(outcome, Outcome::Failure(wanted));
    }

    #[tokio::test]
    async fn an_https_probe_of_an_http_server_reports_the_cause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        };
        let (outcome, ()) = tokio::join!(run(json!({"httpGet": {"port": port, "scheme": "HTTPS"}})), serve);
        let wanted = format!("Get \"https://127.0.0.1:{port}/\": http: server gave HTTP response to HTTPS client");
        assert_eq!(outcome, Outcome::Failure(wanted));
    }

    #[tokio::test]
    async fn an_endless_response_is_read_up_to_a_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 500 ").await.unwrap();
            // Ends when the probe closes the connection.
            while stream.write_all(&[b'x'; 1024]).await.is_ok() {}
        };
        let (outcome, ()) = tokio::join!(run(json!({"httpGet": {"port": port}})), serve);
        assert_eq!(outcome, Outcome::Failure("HTTP probe failed with statuscode: 500".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_responds_byte_by_byte_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let (outcome, ()) = tokio::join!(run(json!({"httpGet": {"port": port}})), serve);
        let late = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
        assert_eq!(outcome, Outcome::Failure(format!("Get \"http://127.0.0.1:{port}/\": {late}")));
    }

    #[tokio::test]
    async fn an_https_probe_accepts_a_certificate_of_an_unknown_ca() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let acceptor = crate::server::tls::tests::acceptor();
        let serve = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = acceptor.accept(stream).await.unwrap();
            let mut request = vec![0; 1024];
            assert!(stream.read(&mut request).await.unwrap() > 0);
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        };
        let (outcome, ()) = tokio::join!(run(json!({"httpGet": {"port": port, "scheme": "HTTPS"}})), serve);
        assert_eq!(outcome, Outcome::Success);
    }

    #[tokio::test]
    async fn an_unknown_port_name_counts_neither_as_success_nor_as_failure() {
        for kind in ["tcpSocket", "httpGet"] {
            let outcome = run(json!({kind: {"port": "web"}})).await;
            assert_eq!(outcome, Outcome::Unknown("strconv.Atoi: parsing \"web\": invalid syntax".into()));
        }
    }

    #[tokio::test]
    async fn variables_in_the_command_of_a_probe_are_replaced() {
        let (mut target, sandbox) = (target(), Default::default());
        let sandbox_id = target.runtime.run_pod_sandbox(&sandbox).await.unwrap();
        target.container_id =
            target.runtime.create_container(&sandbox_id, &Default::default(), &sandbox).await.unwrap();
        target.runtime.start_container(&target.container_id).await.unwrap();
        let container = serde_json::from_value(json!({"name": "c", "env": [{"name": "A", "value": "false"}]})).unwrap();
        let settings = serde_json::from_value(json!({"exec": {"command": ["$(A)"]}})).unwrap();
        assert_eq!(
            probe(&target, &container, &settings, Duration::from_secs(5)).await,
            Outcome::Failure(String::new())
        );
    }

    #[tokio::test]
    async fn the_request_of_a_hook_is_sent_with_any_grace_period() {
        let pod = json!({"spec": {"containers": [], "terminationGracePeriodSeconds": i64::MAX}});
        let limit = crate::pods::worker::grace(&serde_json::from_value(pod).unwrap(), None);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let get: HTTPGetAction =
            serde_json::from_value(json!({"port": listener.local_addr().unwrap().port()})).unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1024];
            assert!(stream.read(&mut request).await.unwrap() > 0);
            stream.write_all(b"HTTP/1.1 200 X\r\n\r\n").await.unwrap();
        };
        let (target, container) = (target(), Container::default());
        let (outcome, ()) = tokio::join!(http_get(&target, &container, &get, limit), serve);
        assert_eq!(outcome, Ok(None));
    }

    #[tokio::test]
    async fn hooks_and_probes_have_different_user_agents() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let get: HTTPGetAction =
            serde_json::from_value(json!({"port": listener.local_addr().unwrap().port()})).unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1024];
            let read = stream.read(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            String::from_utf8_lossy(&request[..read]).into_owned()
        };
        let (target, container) = (target(), Container::default());
        let (_, request) = tokio::join!(http_get(&target, &container, &get, Duration::from_secs(60)), serve);
        assert!(request.contains("User-Agent: kube-lifecycle/1."), "{request}");
        let (_, request) = probe_server(json!({}), "HTTP/1.1 204 No Content\r\n\r\n").await;
        assert!(request.contains("User-Agent: kube-probe/1."), "{request}");
    }

    #[tokio::test]
    async fn an_https_hook_is_repeated_over_http_without_its_credentials() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let headers = json!([{"name": "authorization", "value": "secret"}, {"name": "X", "value": "kept"}]);
        let get: HTTPGetAction =
            serde_json::from_value(json!({"port": port, "scheme": "HTTPS", "httpHeaders": headers})).unwrap();
        let mut received = Vec::new();
        let serve = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                received.extend_from_slice(&request[..read]);
                stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                // Closing the connection with unread input would reset it.
                let _ = stream.read_to_end(&mut received).await;
            }
        };
        let (target, container) = (target(), Container::default());
        let outcome = tokio::select! {
            outcome = http_get(&target, &container, &get, Duration::from_secs(60)) => outcome,
            () = serve => unreachable!(),
        };
        let event =
            format!("request to HTTPS lifecycle hook 127.0.0.1:{port} got HTTP response, retry with HTTP succeeded");
        assert_eq!(outcome, Ok(Some(event)));
        let received = String::from_utf8_lossy(&received);
        assert!(received.contains("GET / HTTP/1.1\r\nX: kept\r\n") && !received.contains("secret"), "{received}");
    }

    /// Returns the outcome of an HTTP probe and its request. The server does not close the connection.
    async fn probe_server(mut get: serde_json::Value, response: &str) -> (Outcome, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        get["port"] = json!(listener.local_addr().unwrap().port());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1024];
            let read = stream.read(&mut request).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            (stream, String::from_utf8_lossy(&request[..read]).into_owned())
        };
        let (outcome, (_stream, request)) = tokio::join!(run(json!({ "httpGet": get })), serve);
        (outcome, request)
    }

    #[tokio::test]
    async fn the_final_response_of_a_probe_is_read_with_its_body() {
        for response in [
            "HTTP/1.1 302 Found\r\nContent-Length: 5\r\n\r\nmoved",
            "HTTP/1.1 302 Found\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nmo\r\n3;x\r\nved\r\n0\r\n\r\n",
            "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 302 Found\r\ncontent-length: 5\r\n\r\nmoved",
        ] {
            let wanted = Outcome::Warning("Probe terminated redirects, Response body: moved".into());
            assert_eq!(probe_server(json!({}), response).await.0, wanted, "{response}");
        }
    }

    #[tokio::test]
    async fn the_request_has_a_host_and_empty_headers_but_no_fragment() {
        let headers = json!([{"name": "Host", "value": ""}, {"name": "X", "value": ""}]);
        for path in ["a?b#c", "http://web/a?b"] {
            let get = json!({"path": path, "httpHeaders": headers});
            let (_, request) = probe_server(get, "HTTP/1.1 204 No Content\r\n\r\n").await;
            assert!(request.starts_with("GET /a?b HTTP/1.1\r\nX: \r\nHost: 127.0.0.1:"), "{request}");
        }
    }

    #[tokio::test]
    async fn a_probe_is_repeated_at_once_after_an_error_of_the_runtime() {
        let (runtime, sandbox) = (FaultyRuntime::new(), Default::default());
        let sandbox_id = runtime.run_pod_sandbox(&sandbox).await.unwrap();
        let container_id = runtime.create_container(&sandbox_id, &Default::default(), &sandbox).await.unwrap();
        runtime.start_container(&container_id).await.unwrap();
        runtime.inject("exec_sync", Fault::Fails);
        let target = Target { container_id, runtime: Arc::new(runtime), ..target() };
        let settings = serde_json::from_value(json!({"exec": {"command": ["true"]}})).unwrap();
        assert_eq!(probe(&target, &Container::default(), &settings, Duration::from_secs(5)).await, Outcome::Success);
    }
}
