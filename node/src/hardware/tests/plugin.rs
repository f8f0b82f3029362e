//! A gRPC server on a unix socket that records its calls.

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The encoded messages of a response.
pub(super) type Messages = BoxStream<'static, Vec<u8>>;
/// Path and message of each call.
type Calls = Arc<Mutex<Vec<(String, Vec<u8>)>>>;

pub(super) struct Server {
    calls: Calls,
    _task: JoinSet<()>,
}

impl Server {
    /// `respond` gets the path and the message of a call.
    pub(super) fn start(socket: &Path, respond: impl Fn(&str, &[u8]) -> Messages + Send + Sync + 'static) -> Self {
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let _ = std::fs::remove_file(socket);
        let (listener, calls) = (tokio::net::UnixListener::bind(socket).unwrap(), Calls::default());
        let shared = (Arc::new(respond), Arc::clone(&calls));
        let router = axum::Router::new().fallback(move |request: Request| {
            let (respond, calls) = shared.clone();
            async move {
                let path = request.uri().path().to_owned();
                let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
                let messages = respond(&path, &body[5..]);
                calls.lock().push((path, body[5..].to_vec()));
                response(messages)
            }
        });
        let mut task = JoinSet::new();
        task.spawn(async { axum::serve(listener, router).await.unwrap() });
        Self { calls, _task: task }
    }

    /// The requests of one method so far.
    pub(super) fn calls<M: Message + Default>(&self, method: &str) -> Vec<M> {
        let (calls, end) = (self.calls.lock(), format!("/{method}"));
        calls.iter().filter(|call| call.0.ends_with(&end)).map(|call| M::decode(&*call.1).unwrap()).collect()
    }
}

pub(super) fn one(message: impl Message) -> Messages {
    futures::stream::iter([message.encode_to_vec()]).boxed()
}

fn response(messages: Messages) -> Response {
    let framed = messages.map(|message| {
        Ok::<_, Infallible>([&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat())
    });
    let trailers = [("grpc-status".parse().unwrap(), 0.into())].into_iter().collect();
    let body = http_body_util::BodyExt::with_trailers(Body::from_stream(framed), async { Some(Ok(trailers)) });
    Response::new(Body::new(body))
}
