//! Calls between members over gRPC. Heartbeats and votes, entries, snapshots, and forwarded requests of clients have separate
//! connections, so that a large message delays none of the other kinds.

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::proto::{Envelope, peer_client::PeerClient};
use super::{CallError, MESSAGE_BYTES_MAX, Method, Target, Transport};
use crate::config::Tls;
use crate::error::describe;
use crate::identity::Identity;
use crate::rpc::client_config;

/// How long making a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A connection is probed this often, and replaced when a probe has no response for so long (etcd's read timeout between
/// members). After a partition, a connection that was kept would wait for TCP's next retransmission: up to two minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 flow-control window of a connection: bytes under way before the receiver must have read some.
const WINDOW_BYTES: u32 = 8 << 20;

/// Kind of messages with a connection of its own.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    Liveness,
    Entries,
    Snapshot,
    Clients,
}

/// A channel, and the URLs that it was made for.
struct Connected {
    urls: Vec<String>,
    client: PeerClient<Channel>,
}

/// gRPC channels to the other members, made on first use and reconnecting by themselves.
pub(crate) struct GrpcTransport {
    identity: Identity,
    tls: Option<Tls>,
    /// Runs the connections, also those that are made while a client's request is handled.
    runtime: Handle,
    channels: Mutex<HashMap<(u64, Lane), Connected>>,
}

impl GrpcTransport {
    /// The connections run on the runtime that this is called in.
    pub(crate) fn new(identity: Identity, tls: Option<Tls>) -> Self {
        Self { identity, tls, runtime: Handle::current(), channels: Mutex::default() }
    }

    fn client(&self, target: &Target, lane: Lane) -> Result<PeerClient<Channel>, CallError> {
        let mut channels = self.channels.lock();
        if let Some(connected) = channels.get(&(target.id, lane)).filter(|connected| connected.urls == target.urls) {
            return Ok(connected.client.clone());
        }
        let unreachable = |error: tonic::transport::Error| CallError::Unreachable(describe(&error));
        let tls = self.tls.as_ref().map(client_config).transpose();
        let tls = tls.map_err(|error| CallError::NotConnected(error.to_string()))?;
        let mut endpoints = Vec::with_capacity(target.urls.len());
        for url in &target.urls {
            let mut endpoint = Endpoint::from_shared(url.clone())
                .map_err(unreachable)?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                .keep_alive_while_idle(true)
                .tcp_nodelay(true)
                .initial_connection_window_size(WINDOW_BYTES)
                .initial_stream_window_size(WINDOW_BYTES);
            if let Some(tls) = &tls {
                endpoint = tls.secure(endpoint).map_err(|error| CallError::Unreachable(describe(&*error)))?;
            }
            endpoints.push(endpoint);
        }
        let _runtime = self.runtime.enter();
        let channel = match endpoints.len() {
            0 => return Err(CallError::Unreachable("no URL is known".into())),
            1 => endpoints.remove(0).connect_lazy(),
            _ => Channel::balance_list(endpoints.into_iter()),
        };
        // A transaction can read very much, and its response comes after it was applied: rejected now, it would look like a
        // failure. A client of the leader gets the same response without a limit.
        let response_bytes_max = if lane == Lane::Clients { usize::MAX } else { MESSAGE_BYTES_MAX };
        let client = PeerClient::new(channel)
            .max_decoding_message_size(response_bytes_max)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        channels.insert((target.id, lane), Connected { urls: target.urls.clone(), client: client.clone() });
        Ok(client)
    }
}

#[async_trait]
impl Transport for GrpcTransport {
    fn reconnect(&self) {
        self.channels.lock().clear();
    }

    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        let lane = match method {
            // An append without entries is a heartbeat; it is short.
            Method::Append if request.len() < 256 => Lane::Liveness,
            Method::Append => Lane::Entries,
            Method::Vote | Method::PreVote | Method::TransferLeader | Method::Greet | Method::Space => Lane::Liveness,
            Method::Snapshot | Method::Compare => Lane::Snapshot,
            Method::Propose
            | Method::ReadIndex
            | Method::Lease
            | Method::Describe
            | Method::Members
            | Method::ChangeMembers => Lane::Clients,
        };
        let mut client = self.client(target, lane)?;
        let envelope = Envelope {
            cluster_id: self.identity.cluster_id,
            from: self.identity.member_id,
            to: target.id,
            method: method as u32,
            payload: request,
        };
        match tokio::time::timeout(limit, client.call(envelope)).await {
            Err(_) => Err(CallError::Timeout),
            Ok(Ok(reply)) => Ok(reply.into_inner().payload),
            Ok(Err(status)) => Err(match status.code() {
                // No connection could be made, or it broke.
                tonic::Code::Unavailable => {
                    if self.tls.is_some() {
                        // The next connection reads the certificate files again.
                        self.channels.lock().remove(&(target.id, lane));
                    }
                    let message = status.message().to_owned();
                    if is_unsent(&status) { CallError::NotConnected(message) } else { CallError::Unreachable(message) }
                }
                tonic::Code::Unknown | tonic::Code::Cancelled | tonic::Code::DeadlineExceeded => CallError::Timeout,
                _ => CallError::Rejected(status.message().to_owned()),
            }),
        }
    }

    async fn is_refused(&self, target: &Target, limit: Duration) -> bool {
        let all = async {
            for url in &target.urls {
                if !refuses(url).await {
                    return false;
                }
            }
            !target.urls.is_empty()
        };
        tokio::time::timeout(limit, all).await.unwrap_or(false)
    }
}

/// True if the call failed while its connection was being made.
fn is_unsent(status: &tonic::Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

/// True if the host reports that nothing listens on the port of this URL.
async fn refuses(url: &str) -> bool {
    let address = Endpoint::from_shared(url.to_owned()).ok().and_then(|endpoint| {
        let uri = endpoint.uri();
        Some((uri.host()?.trim_matches(['[', ']']).to_owned(), uri.port_u16()?))
    });
    let Some(address) = address else { return false };
    TcpStream::connect(address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests;
