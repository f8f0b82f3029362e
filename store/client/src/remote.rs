//! Client of etcd v3 servers over gRPC: members of this store, or etcd.
//!
//! Connections are restored automatically. If a watch breaks, it ends, and the caller must open a new one after the
//! last revision it received. Requests are never retried, because only the caller knows if a write may be repeated.

mod tls;
mod watch;

use crate::Store;
use crate::error::{Code, Error, Result};
use crate::watch::WatchHandle;
use async_trait::async_trait;
use bytes::Bytes;
use std::time::Duration;
use store_types::KeyValue;
use store_types::etcdserverpb as pb;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code as Grpc, Status};

#[allow(clippy::all, unreachable_pub)]
mod services {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

use services::cluster_client::ClusterClient;
use services::kv_client::KvClient;
use services::lease_client::LeaseClient;
use services::maintenance_client::MaintenanceClient;
use services::watch_client::WatchClient;

/// Maximum size of a response, as in etcd's own client. A larger one fails the request. The caller limits the size of
/// lists.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// Maximum time to open a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time after which a connection is probed. It is closed if the probe gets no response within the timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flow control window of one stream. It limits the memory that a stalled watch can hold.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// Flow control window of a connection: the maximum of HTTP/2, so that stalled watches do not block other requests on
/// the same connection. Both windows are fixed: adaptive windows need frequent pings, and etcd closes connections of
/// clients that ping often.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// Endpoints and TLS settings of a remote store.
#[derive(Clone, Debug, Default)]
pub struct RemoteOptions {
    /// URLs of client ports (`http://` or `https://`). Requests are distributed over the reachable ones.
    pub endpoints: Vec<String>,
    /// Required for `https://`.
    pub tls: Option<RemoteTls>,
}

/// TLS certificates and keys in PEM format.
#[derive(Clone)]
pub struct RemoteTls {
    /// Certificates of the CAs that may have signed the server's certificate.
    pub trusted_ca_pem: Vec<u8>,
    /// Client certificate chain and key, if the server requires them.
    pub identity_pem: Option<(Vec<u8>, Vec<u8>)>,
}

impl std::fmt::Debug for RemoteTls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Do not log the key.
        formatter.debug_struct("RemoteTls").field("identity", &self.identity_pem.is_some()).finish_non_exhaustive()
    }
}

/// Error in the options of a remote store.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("no store endpoint is configured")]
    NoEndpoint,
    /// A URL is invalid, or the TLS certificates and keys are.
    #[error("invalid store endpoint {0:?}")]
    Endpoint(String, #[source] Box<dyn std::error::Error + Send + Sync>),
    /// An `https://` URL without TLS settings.
    #[error("store endpoint {0:?} requires TLS certificates")]
    TlsMissing(String),
}

/// A client of etcd v3 servers. Cheap to clone; clones share the connections.
#[derive(Clone, Debug)]
pub struct RemoteStore {
    channel: Channel,
}

impl RemoteStore {
    /// Creates a client. It connects on first use. Must be called inside a tokio runtime.
    pub fn new(options: &RemoteOptions) -> std::result::Result<Self, RemoteError> {
        let endpoints: Vec<Endpoint> =
            options.endpoints.iter().map(|url| endpoint(url, options)).collect::<std::result::Result<_, _>>()?;
        let channel = match endpoints.as_slice() {
            [] => return Err(RemoteError::NoEndpoint),
            [only] => only.connect_lazy(),
            _ => Channel::balance_list(endpoints.into_iter()),
        };
        Ok(Self { channel })
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn watcher(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }
}

fn endpoint(url: &str, options: &RemoteOptions) -> std::result::Result<Endpoint, RemoteError> {
    let endpoint = Endpoint::from_shared(url.to_owned())
        .map_err(|error| RemoteError::Endpoint(url.to_owned(), error.into()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // No limit: late responses to cancelled requests count as resets, so any API client could close this shared connection.
        .http2_max_local_error_reset_streams(None)
        .tcp_nodelay(true);
    if !url.starts_with("https://") {
        return Ok(endpoint);
    }
    let tls = options.tls.as_ref().ok_or_else(|| RemoteError::TlsMissing(url.to_owned()))?;
    tls.secure(endpoint).map_err(|error| RemoteError::Endpoint(url.to_owned(), error))
}

#[async_trait]
impl Store for RemoteStore {
    fn is_remote(&self) -> bool {
        true
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        let mut response = into_result(self.kv().range(request).await)?;
        for kv in &mut response.kvs {
            copy_out_of_buffer(kv);
            tokio::task::coop::consume_budget().await;
        }
        Ok(response)
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        into_result(self.kv().put(request).await)
    }

    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        into_result(self.kv().delete_range(request).await)
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        into_result(self.kv().txn(request).await)
    }

    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        into_result(self.kv().compact(request).await)
    }

    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
        watch::open(self.watcher(), request).await
    }

    async fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        into_result(self.lease().lease_grant(request).await)
    }

    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        into_result(self.lease().lease_revoke(request).await)
    }

    async fn lease_keep_alive(&self, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse> {
        // Keep the request stream open until the response arrives: a server may drop requests of a closed stream.
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        // This cannot fail: the channel is empty and the receiver exists.
        let _ = sender.try_send(request);
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut responses = into_result(self.lease().lease_keep_alive(requests).await)?;
        let renewed = responses.message().await.map_err(|status| error(&status))?;
        drop(sender);
        renewed.ok_or_else(|| Error::new(Code::Unavailable, "the server closed the stream without a response"))
    }

    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse> {
        into_result(self.lease().lease_time_to_live(request).await)
    }

    async fn lease_leases(&self, request: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse> {
        into_result(self.lease().lease_leases(request).await)
    }

    async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        into_result(ClusterClient::new(self.channel.clone()).member_list(request).await)
    }

    async fn status(&self, request: pb::StatusRequest) -> Result<pb::StatusResponse> {
        into_result(MaintenanceClient::new(self.channel.clone()).status(request).await)
    }
}

/// Copies key and value. They are slices of gRPC's buffer, so a small one could keep many large ones in memory.
fn copy_out_of_buffer(kv: &mut KeyValue) {
    kv.key = Bytes::copy_from_slice(&kv.key);
    kv.value = Bytes::copy_from_slice(&kv.value);
}

fn into_result<T>(response: std::result::Result<tonic::Response<T>, Status>) -> Result<T> {
    response.map(tonic::Response::into_inner).map_err(|status| error(&status))
}

/// Converts a gRPC status. Documented errors are recognised by their message, because proxies may change the code.
fn error(status: &Status) -> Error {
    if let Some(documented) = Error::DOCUMENTED.iter().find(|documented| documented.message == status.message()) {
        return documented.clone();
    }
    // A request that exceeds etcd's limit by more than 512 KiB gets this error from gRPC instead of etcd's own.
    if status.code() == Grpc::ResourceExhausted && status.message().contains("received message larger than max") {
        return Error::REQUEST_TOO_LARGE;
    }
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    if causes.any(|cause| cause.is::<tonic::ConnectError>()) {
        return Error::not_connected(status.message());
    }
    // The connection broke. Use one code for all causes, because the request may have been applied.
    if std::error::Error::source(status).is_some() {
        return Error::new(Code::Unavailable, status.message().to_owned());
    }
    let code = match status.code() {
        Grpc::Cancelled => Code::Canceled,
        Grpc::InvalidArgument => Code::InvalidArgument,
        Grpc::DeadlineExceeded => Code::DeadlineExceeded,
        Grpc::NotFound => Code::NotFound,
        Grpc::PermissionDenied => Code::PermissionDenied,
        Grpc::ResourceExhausted => Code::ResourceExhausted,
        Grpc::FailedPrecondition => Code::FailedPrecondition,
        Grpc::OutOfRange => Code::OutOfRange,
        Grpc::Unimplemented => Code::Unimplemented,
        Grpc::Internal => Code::Internal,
        Grpc::Unavailable => Code::Unavailable,
        Grpc::DataLoss => Code::DataLoss,
        Grpc::Unauthenticated => Code::Unauthenticated,
        Grpc::Ok | Grpc::Unknown | Grpc::AlreadyExists | Grpc::Aborted => Code::Unknown,
    };
    Error::new(code, status.message().to_owned())
}

#[cfg(test)]
mod tests;
