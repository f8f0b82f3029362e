//! Probes a server with the gRPC health checking protocol (<https://grpc.io/docs/guides/health-checking/>).

use super::{Outcome, bracketed};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::rt::Executor;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic_prost::ProstCodec;
use tower::ServiceExt;

/// Time between two attempts to connect. A server that does not listen yet is tried again until the timeout, as by the
/// kubelet.
const CONNECT_PERIOD: Duration = Duration::from_millis(100);

/// Longest response: it contains one number.
const RESPONSE_BYTES_MAX: usize = 1024;
/// Input after which the connection ends. h2 queues any number of informational responses, and each byte can be a whole header.
const INPUT_BYTES_MAX: u64 = 32 * 1024;

/// `grpc.health.v1.HealthCheckRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(string, tag = "1")]
    service: String,
}

/// `grpc.health.v1.HealthCheckResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Response {
    #[prost(enumeration = "State", tag = "1")]
    status: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
enum State {
    Unknown = 0,
    Serving = 1,
    NotServing = 2,
    ServiceUnknown = 3,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            Self::Unknown => "UNKNOWN",
            Self::Serving => "SERVING",
            Self::NotServing => "NOT_SERVING",
            Self::ServiceUnknown => "SERVICE_UNKNOWN",
        }
    }
}

/// Runs the tasks of a connection until the token is cancelled. By themselves they end only after they have sent all data, so a
/// server that does not read would keep one socket open for each probe.
struct Tasks(CancellationToken);

impl Executor<BoxFuture<'static, ()>> for Tasks {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        TokioExecutor::new().execute(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// Runs the probe once. `timeout` is for the connection and the call together.
pub(super) async fn health(host: &str, port: u16, service: &str, timeout: Duration) -> Outcome {
    let address = format!("{}:{port}", bracketed(host));
    let deadline = tokio::time::Instant::now() + timeout;
    let seconds = timeout.as_secs();
    let ended = CancellationToken::new();
    let _cancel = ended.clone().drop_guard();
    let channel = match tokio::time::timeout_at(deadline, connect(&address, Tasks(ended))).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(error)) => return Outcome::Failure(format!("error: failed to connect service at {address:?}: {error}")),
        Err(_) => {
            let why = "context deadline exceeded";
            return Outcome::Failure(format!(
                "timeout: failed to connect service {address:?} within {seconds}s: {why}"
            ));
        }
    };
    match tokio::time::timeout_at(deadline, check(channel, service)).await {
        Ok(Ok(response)) => match State::try_from(response.status) {
            Ok(State::Serving) => Outcome::Success,
            Ok(other) => Outcome::Failure(format!("service unhealthy (responded with {:?})", other.name())),
            Err(_) => Outcome::Failure(format!("service unhealthy (responded with \"{}\")", response.status)),
        },
        Ok(Err(status)) => Outcome::Failure(error_message(&status, seconds)),
        Err(_) => Outcome::Failure(format!("timeout: health rpc did not complete within {seconds}s")),
    }
}

async fn connect(address: &str, tasks: Tasks) -> Result<Channel, tonic::transport::Error> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}"))?.user_agent(super::PROBE_USER_AGENT)?.executor(tasks);
    let address = address.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let address = address.clone();
        async move {
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            let (input, output) = socket.into_split();
            Ok::<_, std::io::Error>(TokioIo::new(tokio::io::join(input.take(INPUT_BYTES_MAX), output)))
        }
    });
    loop {
        match endpoint.connect_with_connector(connector.clone()).await {
            Ok(channel) => return Ok(channel),
            Err(_) => tokio::time::sleep(CONNECT_PERIOD).await,
        }
    }
}

async fn check(channel: Channel, service: &str) -> Result<Response, tonic::Status> {
    let mut client = Grpc::new(channel.map_response(without_details)).max_decoding_message_size(RESPONSE_BYTES_MAX);
    client.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let request = tonic::Request::new(Request { service: service.to_owned() });
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    // `unary` would read and discard further messages without limit.
    let mut messages =
        client.server_streaming(request, path, ProstCodec::<Request, Response>::default()).await?.into_inner();
    match (messages.message().await?, messages.message().await?) {
        (Some(response), None) => Ok(response),
        _ => Err(tonic::Status::internal("the response does not have exactly one message")),
    }
}

/// Removes the details of the status from headers and trailers. tonic panics if they are not valid base64.
fn without_details(mut response: http::Response<Body>) -> http::Response<Body> {
    response.headers_mut().remove(tonic::Status::GRPC_STATUS_DETAILS);
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                trailers.remove(tonic::Status::GRPC_STATUS_DETAILS);
            }
            frame
        }))
    })
}

/// The kubelet's message for a failed call.
fn error_message(status: &tonic::Status, seconds: u64) -> String {
    let message = super::text(status.message().as_bytes());
    match status.code() {
        Code::Unimplemented => {
            format!("error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}")
        }
        Code::DeadlineExceeded => format!("timeout: health rpc did not complete within {seconds}s"),
        code => format!("error: health rpc probe failed: rpc error: code = {code:?} desc = {message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    /// Writes one HTTP/2 frame.
    async fn frame(stream: &mut (impl AsyncWriteExt + Unpin), kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let mut bytes = vec![length[1], length[2], length[3], kind, flags];
        bytes.extend(id.to_be_bytes());
        bytes.extend_from_slice(payload);
        stream.write_all(&bytes).await.unwrap();
    }

    /// A literal header without indexing.
    fn header(name: &str, value: &str) -> Vec<u8> {
        let mut out = vec![0, u8::try_from(name.len()).unwrap()];
        out.extend(name.as_bytes());
        out.push(u8::try_from(value.len()).unwrap());
        out.extend(value.as_bytes());
        out
    }

    /// Serves one call, with the frames that the protocol requires: response headers, messages, trailers.
    /// Returns the message of the request.
    async fn serve<'a>(listener: &TcpListener, code: &str, messages: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut preface = [0; 24];
        stream.read_exact(&mut preface).await.unwrap();
        assert_eq!(preface, daemon::frames::PREFACE);
        frame(&mut stream, 4, 0, 0, &[]).await;
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head).await.unwrap();
            let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
            let mut payload = vec![0; length];
            stream.read_exact(&mut payload).await.unwrap();
            if head[3] == 4 && head[4] == 0 {
                frame(&mut stream, 4, 1, 0, &[]).await;
            }
            // The request's message, its last frame.
            if head[3] == 0 && !payload.is_empty() {
                let id = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                // Invalid base64, which the probe must ignore.
                let details = header("grpc-status-details-bin", "!");
                let fields = [header(":status", "200"), header("content-type", "application/grpc")].concat();
                let trailers = [header("grpc-status", code), header("grpc-message", "why"), details].concat();
                // An error can come without a body.
                if code == "12" {
                    frame(&mut stream, 1, 5, id, &[fields, trailers].concat()).await;
                    return payload[5..].to_vec();
                }
                frame(&mut stream, 1, 4, id, &fields).await;
                for message in messages {
                    let size = u32::try_from(message.len()).unwrap().to_be_bytes();
                    frame(&mut stream, 0, 0, id, &[&[0], size.as_slice(), message].concat()).await;
                }
                frame(&mut stream, 1, 5, id, &trailers).await;
                return payload[5..].to_vec();
            }
        }
    }

    // proves: KL-06
    #[tokio::test]
    async fn a_grpc_probe_succeeds_only_if_the_server_is_serving() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (code, message, wanted) in [
            ("0", Some(&[8_u8, 1][..]), Outcome::Success),
            ("0", Some(&[8, 2]), Outcome::Failure("service unhealthy (responded with \"NOT_SERVING\")".into())),
            ("0", Some(&[]), Outcome::Failure("service unhealthy (responded with \"UNKNOWN\")".into())),
            (
                "12",
                None,
                Outcome::Failure(
                    "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): why"
                        .into(),
                ),
            ),
            (
                "5",
                None,
                Outcome::Failure("error: health rpc probe failed: rpc error: code = NotFound desc = why".into()),
            ),
        ] {
            let probe = health("127.0.0.1", port, "web", Duration::from_secs(20));
            let (outcome, request) = tokio::join!(probe, serve(&listener, code, message));
            assert_eq!(outcome, wanted);
            assert_eq!(request, b"\x0a\x03web");
        }
        drop(listener);
        let rejected = "timeout: failed to connect service \"127.0.0.1:PORT\" within 1s: context deadline exceeded";
        let outcome = health("127.0.0.1", port, "", Duration::from_secs(1)).await;
        assert_eq!(outcome, Outcome::Failure(rejected.replace("PORT", &port.to_string())));
    }

    #[tokio::test]
    async fn a_grpc_probe_fails_at_a_second_message() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = health("127.0.0.1", listener.local_addr().unwrap().port(), "web", Duration::from_secs(20));
        let (outcome, _) = tokio::join!(probe, serve(&listener, "0", [&[8_u8, 1][..]; 2]));
        assert!(matches!(&outcome, Outcome::Failure(text) if text.ends_with("exactly one message")), "{outcome:?}");
    }

    #[tokio::test]
    async fn the_connection_to_a_server_that_does_not_read_ends_with_the_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // SETTINGS_INITIAL_WINDOW_SIZE and WINDOW_UPDATE allow more than the buffers of the sockets hold.
            let window = (1_u32 << 30).to_be_bytes();
            frame(&mut stream, 4, 0, 0, &[&[0, 4], window.as_slice()].concat()).await;
            frame(&mut stream, 8, 0, 0, &window).await;
            stream
        };
        let service = "x".repeat(32 << 20);
        let (_, mut stream) = tokio::join!(health("127.0.0.1", port, &service, Duration::from_secs(2)), serve);
        let closed = async { while stream.write_all(&[0; 4096]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), closed).await.expect("the probe closes its socket");
    }

    #[tokio::test]
    async fn a_grpc_probe_fails_at_a_flood_of_informational_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            frame(&mut stream, 4, 0, 0, &[]).await;
            let mut request = Vec::new();
            while !request.ends_with(b"\x0a\x03web") {
                request.push(stream.read_u8().await.unwrap());
            }
            let mut response = Vec::new();
            for _ in 0..10_000 {
                frame(&mut response, 1, 4, 1, &header(":status", "103")).await;
            }
            frame(
                &mut response,
                1,
                4,
                1,
                &[header(":status", "200"), header("content-type", "application/grpc")].concat(),
            )
            .await;
            frame(&mut response, 0, 0, 1, &[0, 0, 0, 0, 2, 8, 1]).await;
            frame(&mut response, 1, 5, 1, &header("grpc-status", "0")).await;
            // The probe may close the connection first.
            let _ = stream.write_all(&response).await;
            stream
        };
        let probe = health("127.0.0.1", listener.local_addr().unwrap().port(), "web", Duration::from_secs(20));
        let (outcome, _) = tokio::join!(probe, serve);
        assert!(matches!(&outcome, Outcome::Failure(text) if text.starts_with("error:")), "{outcome:?}");
    }
}
