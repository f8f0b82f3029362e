//! Calls plugins of the node over gRPC on their unix sockets. Each call has a new connection, since plugins restart at any time.

use crate::files::by_descriptor;
use prost::Message;
use rustix::fs::{Mode, OFlags};
use std::error::Error as _;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

/// Default time limit of a call, as in the kubelet for CSI.
pub(crate) const CALL_MAX: Duration = Duration::from_secs(2 * 60);
/// Time limit of [`is_listening`].
const CONNECT_MAX: Duration = Duration::from_secs(5);

/// A failed call.
pub(crate) struct Failure {
    pub(crate) message: String,
    /// The code with which the plugin has ended the operation. `None` if the operation may have succeeded or may still be running.
    pub(crate) final_code: Option<Code>,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, final_code: None }
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.message
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        // A status with a source is an error of the connection, whatever its code.
        let is_uncertain = status.source().is_some()
            || matches!(status.code(), Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable);
        Self { final_code: (!is_uncertain).then_some(status.code()), message: error_message(status) }
    }
}

pub(crate) async fn call<R: Message + Default + 'static>(
    socket: &Path,
    method: &str,
    request: impl Message + 'static,
) -> Result<R, String> {
    call_within(CALL_MAX, socket, method, request).await
}

pub(crate) async fn call_within<R: Message + Default + 'static>(
    limit: Duration,
    socket: &Path,
    method: &str,
    request: impl Message + 'static,
) -> Result<R, String> {
    Ok(call_with_code(limit, socket, method, request).await?)
}

pub(crate) async fn call_with_code<R: Message + Default + 'static>(
    limit: Duration,
    socket: &Path,
    method: &str,
    request: impl Message + 'static,
) -> Result<R, Failure> {
    let method = method.parse().expect("the methods are literals");
    let response = async {
        let (mut client, _file) = connect(socket).await?;
        let mut request = Request::new(request);
        request.set_timeout(limit);
        client.unary(request, method, ProstCodec::default()).await.map_err(Failure::from)
    };
    let response = tokio::time::timeout(limit, response).await.map_err(|_| "context deadline exceeded".to_owned())?;
    Ok(response?.into_inner())
}

/// Calls a method without arguments, and passes each message of its response to `receive` until the plugin ends the stream.
pub(crate) async fn stream<R: Message + Default + 'static>(
    socket: &Path,
    method: &str,
    mut receive: impl FnMut(R),
) -> Result<(), String> {
    let method = method.parse().expect("the methods are literals");
    let (mut client, _file) = connect(socket).await?;
    let response = client.server_streaming(Request::new(()), method, ProstCodec::<(), R>::default()).await;
    let mut messages = response.map_err(error_message)?.into_inner();
    while let Some(message) = messages.message().await.map_err(error_message)? {
        receive(message);
    }
    Ok(())
}

pub(crate) async fn is_listening(socket: &Path) -> bool {
    matches!(tokio::time::timeout(CONNECT_MAX, connect(socket)).await, Ok(Ok(_)))
}

/// The client's address names the returned file, which must therefore stay open.
async fn connect(socket: &Path) -> Result<(Grpc<Channel>, OwnedFd), String> {
    let failed = |error: &dyn std::fmt::Display| format!("failed to connect to {}: {error}", socket.display());
    // The path itself can be longer than the 108 bytes of a socket address.
    let file =
        rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(|error| failed(&error))?;
    let endpoint = Endpoint::from_shared(format!("unix://{}", by_descriptor(&file))).map_err(|error| failed(&error))?;
    let mut client = Grpc::new(endpoint.connect().await.map_err(|error| failed(&error))?);
    client.ready().await.map_err(|error| failed(&error))?;
    Ok((client, file))
}

fn error_message(status: Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
