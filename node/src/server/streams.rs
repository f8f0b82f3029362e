//! Serves `/exec`, `/attach` and `/portForward`. The container runtime has an HTTP server for these streams, with a URL for each
//! request. The agent passes the upgrade to it and then copies bytes. Only the SPDY frames of clients are checked.

use super::requested_pod::pod_on_node;
use super::{Backend, Caller};
use crate::pods::observed::uid;
use api_streams::client::{self, Reply};
use api_streams::{headers, spdy, splice, websocket};
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::request::Parts;
use axum::http::{Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use axum::{Extension, Router};
use daemon::Finisher;
use futures::FutureExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use node_cri::{ContainerState, Stdio, Stream};
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// Time limit for everything before the upgrade.
const START_TIMEOUT: Duration = Duration::from_secs(30);

type Failure = (StatusCode, String);

pub(super) fn routes() -> Router<Arc<Backend>> {
    let paths = [
        "/exec/{namespace}/{pod}/{container}",
        "/attach/{namespace}/{pod}/{container}",
        "/portForward/{namespace}/{pod}",
    ];
    paths
        .into_iter()
        .fold(Router::new(), |router, path| router.route(path, on(MethodFilter::GET.or(MethodFilter::POST), serve)))
        .layer(Extension(Arc::new(Finisher::default())))
}

async fn serve(
    State(backend): State<Arc<Backend>>,
    Extension(caller): Extension<Arc<Caller>>,
    Extension(finisher): Extension<Arc<Finisher>>,
    Path(names): Path<HashMap<String, String>>,
    Query(query): Query<Vec<(String, String)>>,
    mut head: Parts,
) -> Result<Response, Failure> {
    let _ = caller.namespace.set(names["namespace"].clone());
    let stream = parse(head.uri.path(), &query).map_err(|message| (StatusCode::BAD_REQUEST, message))?;
    let upgraded = head.extensions.remove::<OnUpgrade>();
    let upgraded = upgraded.ok_or_else(|| (StatusCode::BAD_REQUEST, "Upgrade request required".to_owned()))?;
    let overdue = backend.overdue.clone();
    let start = async {
        let (uid, id) = find(&backend, &names).await?;
        let reply = open(&finisher, async move { backend.runtime.stream_url(&id, &stream).await }, head).await;
        reply.map(|reply| (uid, reply))
    };
    let (uid, reply) = tokio::time::timeout(START_TIMEOUT, start).await.map_err(internal)??;
    match reply {
        Reply::Response(response) => Ok(response.map(Body::new)),
        Reply::Upgraded(headers, runtime) => {
            let is_websocket = websocket::is_requested(&headers);
            let relay = async move {
                let client = Box::new(TokioIo::new(upgraded.await.map_err(std::io::Error::other)?));
                if is_websocket { splice(client, runtime).await } else { spdy::filter::run(client, runtime).await }
            };
            let session = async move {
                tokio::select! {
                    ended = relay => ended,
                    () = overdue.wait_for(&uid) => Err(std::io::Error::other("the pod has not stopped in time")),
                }
            };
            *caller.session.lock() = Some(session.boxed());
            Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
        }
    }
}

/// The requested stream, or the kubelet's message.
fn parse(path: &str, query: &[(String, String)]) -> Result<Stream, String> {
    let all = |name: &'static str| query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str());
    if path.starts_with("/portForward/") {
        let ports = all("port").flat_map(|ports| ports.split(',')).map(|text| match text.parse() {
            Ok(0) => Err(format!("port {text:?} must be > 0")),
            port => port.map_err(|error| format!("unable to parse {text:?} as a port: {error}")),
        });
        return ports.collect::<Result<Vec<u16>, _>>().map(Stream::PortForward);
    }
    let [stdin, stdout, stderr, tty] = ["input", "output", "error", "tty"].map(|name| all(name).next() == Some("1"));
    // A terminal has one output.
    let stdio = Stdio { stdin, stdout, stderr: stderr && !tty, tty };
    if !(stdio.stdin || stdio.stdout || stdio.stderr) {
        return Err("you must specify at least 1 of stdin, stdout, stderr".to_owned());
    }
    let command = all("command").map(str::to_owned).collect();
    Ok(if path.starts_with("/exec/") { Stream::Exec(command, stdio) } else { Stream::Attach(stdio) })
}

/// The UID of the pod in the path, and the ID of its running container or, if the path names none, of its sandbox.
pub(super) async fn find(backend: &Backend, names: &HashMap<String, String>) -> Result<(String, String), Failure> {
    let (namespace, name) = (&names["namespace"], &names["pod"]);
    let container = names.get("container");
    let pod = pod_on_node(backend, namespace, name, container.map_or("", String::as_str)).await?;
    let uid = pod
        .map(|(pod, _)| uid(&pod).to_owned())
        .ok_or_else(|| (StatusCode::NOT_FOUND, "pod does not exist".to_owned()))?;
    let Some(container) = container else {
        let sandboxes = backend.runtime.list_pod_sandboxes(Some(&uid)).await.map_err(internal)?;
        let ready = sandboxes.into_iter().find(|sandbox| sandbox.ready);
        return ready
            .map(|sandbox| (uid, sandbox.id))
            .ok_or_else(|| internal(format!("pod not found (\"{name}_{namespace}\")")));
    };
    let containers = backend.runtime.list_attempts(&uid, container).await.map_err(internal)?;
    let running = containers.into_iter().find(|one| one.state == ContainerState::Running);
    running.map(|one| (uid, one.id)).ok_or_else(|| internal(format!("container not found ({container:?})")))
}

/// Gets the URL of a stream and uses it, even if the client disconnects. The runtime keeps an unused URL for a minute, and rejects the streams
/// of all pods while it has 1,000.
async fn open(
    finisher: &Finisher,
    url: impl Future<Output = Result<String, node_cri::Error>> + Send + 'static,
    mut head: Parts,
) -> Result<Reply, Failure> {
    // The extensions contain the finisher. A cancelled call that kept them would form a reference cycle.
    head.extensions.clear();
    let client_left = CancellationToken::new();
    let _guard = client_left.clone().drop_guard();
    let call = async move {
        let url = url.await.map_err(internal)?;
        if client_left.is_cancelled() {
            // Without an upgrade, the runtime discards the URL and runs no command.
            head.headers.remove(header::UPGRADE);
        }
        ask_runtime(&url, &head).await
    };
    finisher.run(tokio::time::timeout(START_TIMEOUT, call)).await.map_err(internal)?
}

async fn ask_runtime(url: &str, head: &Parts) -> Result<Reply, Failure> {
    // cri-dockerd returns URLs without a scheme.
    let url: Uri = if url.starts_with("//") { format!("http:{url}").parse() } else { url.parse() }.map_err(internal)?;
    let (Some("http"), Some(authority)) = (url.scheme_str(), url.authority()) else {
        return Err(internal("the streaming server of the container runtime must use HTTP without TLS"));
    };
    let mut request =
        Request::builder().method(&head.method).uri(url.path()).body(Default::default()).map_err(internal)?;
    *request.headers_mut() = headers::forwarded(&head.headers);
    request.headers_mut().remove(header::CONTENT_LENGTH);
    let socket = TcpStream::connect(authority.as_str()).await.map_err(internal)?;
    api_streams::configure(&socket).map_err(internal)?;
    client::send(Box::new(socket), request).await.map_err(internal)
}

fn internal(error: impl Display) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, BufReader};

    fn read(url: &str) -> Result<Stream, String> {
        let url: Uri = url.parse().unwrap();
        parse(url.path(), &Query::<Vec<_>>::try_from_uri(&url).unwrap())
    }

    #[tokio::test]
    async fn the_url_of_a_cancelled_stream_is_requested_without_an_upgrade() {
        let runtime = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (finisher, (sender, url)) = (Finisher::default(), tokio::sync::oneshot::channel());
        let request = Request::get("/exec").header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "websocket");
        assert!(
            open(&finisher, url.map(Result::unwrap), request.body(()).unwrap().into_parts().0).now_or_never().is_none()
        );
        sender.send(Ok(format!("http://{}/exec/token", runtime.local_addr().unwrap()))).expect("the call continues");
        let (mut socket, mut head) = (BufReader::new(runtime.accept().await.unwrap().0), String::new());
        while socket.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        assert!(head.starts_with("GET /exec/token ") && !head.contains("websocket"), "{head}");
    }

    #[test]
    fn options_are_those_of_the_kubelet() {
        let terminal = Stdio { stdin: false, stdout: true, stderr: false, tty: true };
        let exec = read("/exec/n/p/c?command=a+b&command=%26&output=1&error=1&tty=1&input=true");
        assert_eq!(exec, Ok(Stream::Exec(vec!["a b".into(), "&".into()], terminal)));
        assert_eq!(
            read("/attach/n/p/c?error=1&tty=1").unwrap_err(),
            "you must specify at least 1 of stdin, stdout, stderr"
        );
        assert_eq!(read("/portForward/n/p?port=1,2&port=3"), Ok(Stream::PortForward(vec![1, 2, 3])));
        assert_eq!(read("/portForward/n/p?port=0").unwrap_err(), "port \"0\" must be > 0");
    }
}
