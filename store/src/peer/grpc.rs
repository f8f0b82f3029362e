//! Calls between members over gRPC. Heartbeats and votes, entries, snapshots, forwarded writes, and requests for reads and leases
//! have separate connections, so that a large message delays none of the other kinds.

mod moved;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::Shared;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::Uri;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::rustls;

use self::moved::KnownUrls;
use super::proto::Envelope;
use super::{CallError, MESSAGE_BYTES_MAX, Method, Target, Transport};
use crate::config::Tls;
use crate::error::describe;
use crate::identity::Identity;
use crate::rpc::{ClientTls, MemberClient};

/// Kind of messages with a connection of its own.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    Liveness,
    Entries,
    Snapshot,
    Clients,
    ReadsAndLeases,
}

/// The outcome of an attempt to connect, which all waiting calls share.
type Attempt = Shared<oneshot::Receiver<Result<MemberClient, CallError>>>;

/// A connection that is open or is being made.
struct Connection {
    urls: Vec<String>,
    attempt: Attempt,
    task: AbortHandle,
}

/// Connections to the other members. A call opens a connection if there is none, or if the previous one has ended.
pub(crate) struct GrpcTransport {
    identity: Identity,
    tls: Option<Arc<ClientTls>>,
    known_urls: Arc<KnownUrls>,
    /// Runs the connections, also those that are made while a client's request is handled.
    runtime: Handle,
    connections: Mutex<HashMap<(u64, Lane), Connection>>,
    tasks: Mutex<JoinSet<()>>,
}

impl GrpcTransport {
    /// The connections run on the runtime that this is called in.
    pub(crate) fn new(identity: Identity, tls: Option<Tls>) -> Self {
        let tls = tls.map(|files| Arc::new(ClientTls::new(&files)));
        let known_urls = Arc::new(KnownUrls::new(identity));
        Self {
            identity,
            tls,
            known_urls,
            runtime: Handle::current(),
            connections: Mutex::default(),
            tasks: Mutex::default(),
        }
    }

    /// True if a server at one of the member's URLs sends a certificate within `limit`, whether it is trusted or not.
    pub(crate) async fn shows_certificate(&self, target: &Target, limit: Duration) -> bool {
        let Some(tls) = self.tls.as_deref() else { return false };
        let shows = async |url: &String| match MemberClient::connect(url, Some(tls)).await {
            Ok(_) => true,
            // HTTP/2 begins after the handshake, and can already find the connection closed.
            Err(error) if error.is::<h2::Error>() => true,
            Err(error) => {
                let cause = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
                matches!(cause.and_then(|cause| cause.downcast_ref()), Some(rustls::Error::InvalidCertificate(_)))
            }
        };
        let attempts: FuturesUnordered<_> = target.urls.iter().map(shows).collect();
        tokio::time::timeout(limit, attempts.any(std::future::ready)).await.unwrap_or(false)
    }

    /// Connects in a task, because that can take longer than a heartbeat may wait.
    fn connection(&self, target: &Target, lane: Lane) -> Attempt {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(&(target.id, lane))
            && connection.urls == target.urls
            && !connection.task.is_finished()
        {
            return connection.attempt.clone();
        }
        let (outcome, attempt) = oneshot::channel();
        let attempt = attempt.shared();
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        let run = run_connection(target.clone(), Arc::clone(&self.known_urls), self.tls.clone(), outcome);
        let task = tasks.spawn_on(run, &self.runtime);
        connections.insert((target.id, lane), Connection { urls: target.urls.clone(), attempt: attempt.clone(), task });
        attempt
    }

    async fn send(&self, target: &Target, lane: Lane, envelope: Envelope) -> Result<Bytes, CallError> {
        // A transaction can read very much, and its response comes after it was applied: rejected now, it would look like a
        // failure. A client of the leader gets the same response without a limit.
        let response_bytes_max = if lane == Lane::Clients { usize::MAX } else { MESSAGE_BYTES_MAX };
        let attempt = self.connection(target, lane);
        let outcome = match attempt.clone().await {
            Ok(Ok(client)) => client.call(envelope, response_bytes_max).await,
            Ok(Err(error)) => Err(error),
            Err(_) => Err(CallError::NotConnected("this member is stopping".into())),
        };
        if let Err(CallError::NotConnected(_)) = outcome {
            // The next call must reconnect, even if this connection's task still runs for earlier calls.
            self.connections.lock().retain(|_, connection| !connection.attempt.ptr_eq(&attempt));
        }
        outcome
    }
}

/// Connects to the first URL that works, reports the outcome, and runs the connection to its end.
async fn run_connection(
    target: Target,
    known_urls: Arc<KnownUrls>,
    tls: Option<Arc<ClientTls>>,
    outcome: oneshot::Sender<Result<MemberClient, CallError>>,
) {
    let urls = known_urls.choose(target, tls.as_deref()).await;
    let mut failure = "no URL is known".to_owned();
    // Sending the outcome fails if the connection is no longer needed.
    for url in &urls {
        match MemberClient::connect(url, tls.as_deref()).await.map_err(|error| describe(&*error)) {
            Ok((client, driver)) => {
                let _ = outcome.send(Ok(client));
                return driver.await;
            }
            Err(error) => failure = error,
        }
    }
    let _ = outcome.send(Err(CallError::NotConnected(failure)));
}

#[async_trait]
impl Transport for GrpcTransport {
    fn reconnect(&self) {
        self.connections.lock().clear();
    }

    fn retain_members(&self, ids: &[u64]) {
        self.known_urls.retain(ids);
        self.connections.lock().retain(|(id, _), connection| ids.contains(id) || !connection.task.is_finished());
    }

    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        let lane = match method {
            // An append without entries is a heartbeat; it is short.
            Method::Append if request.len() < 256 => Lane::Liveness,
            Method::Append => Lane::Entries,
            Method::Vote | Method::PreVote | Method::TransferLeader | Method::Greet | Method::Space => Lane::Liveness,
            Method::Snapshot | Method::Compare => Lane::Snapshot,
            Method::Propose | Method::Describe | Method::Members | Method::ChangeMembers => Lane::Clients,
            Method::ReadIndex | Method::Lease => Lane::ReadsAndLeases,
        };
        let envelope = Envelope {
            cluster_id: self.identity.cluster_id,
            from: self.identity.member_id,
            to: target.id,
            method: method as u32,
            payload: request,
        };
        tokio::time::timeout(limit, self.send(target, lane, envelope)).await.unwrap_or(Err(CallError::Timeout))
    }

    async fn is_refused(&self, target: &Target, limit: Duration) -> bool {
        let all = async {
            let former = self.known_urls.former(target);
            for url in target.urls.iter().chain(&former) {
                if !refuses(url).await {
                    return false;
                }
            }
            !target.urls.is_empty()
        };
        tokio::time::timeout(limit, all).await.unwrap_or(false)
    }
}

/// True if the host reports that nothing listens on the port of this URL.
async fn refuses(url: &str) -> bool {
    let address = url
        .parse::<Uri>()
        .ok()
        .and_then(|uri| Some((uri.host()?.trim_matches(['[', ']']).to_owned(), uri.port_u16()?)));
    let Some(address) = address else { return false };
    TcpStream::connect(address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests;
