//! gRPC's standard health service. As in etcd, it knows only the server as a whole, which serves for as long as it responds.

use futures::stream::{self, BoxStream, StreamExt};
use std::future::{pending, ready};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::stream_end::until_stopped;
use proto::health_check_response::ServingStatus;
use proto::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse, health_server};

#[allow(unreachable_pub, clippy::all)]
pub(super) mod proto {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// The name that stands for the whole server.
const ALL_SERVICES: &str = "";

/// Reports that the server serves.
pub(super) struct Health {
    pub(super) stop: CancellationToken,
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match request.into_inner().service.as_str() {
            ALL_SERVICES => Ok(Response::new(response(ServingStatus::Serving))),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    async fn list(&self, _request: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        let statuses = [(ALL_SERVICES.to_owned(), response(ServingStatus::Serving))].into();
        Ok(Response::new(HealthListResponse { statuses }))
    }

    /// Sends the status once: it does not change. The stream stays open until the client or the server ends.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let status = match request.into_inner().service.as_str() {
            ALL_SERVICES => ServingStatus::Serving,
            _ => ServingStatus::ServiceUnknown,
        };
        let first = stream::once(ready(Ok(response(status))));
        Ok(Response::new(until_stopped(first.chain(stream::once(pending())), &self.stop)))
    }
}
