//! Serves the calls that read and write keys as [`UnaryCall`]s. `services.rs` has the same methods, for calls that are left to tonic.

use futures::future::BoxFuture;
use http::{Request, header};
use std::sync::Arc;
use store_client::Store;
use tokio::time::Instant;

use super::dispatch::OVERHEAD_BYTES;
use super::exchange::Exchange;
use super::headers::{GRPC_ENCODING, GRPC_TIMEOUT, REQUIRE_LEADER, deadline, is_grpc};
use super::services::check_leader;
use super::status::{proposal_status, status};
use super::unary::UnaryCall;
use crate::local_store::LocalStore;

/// The method and the options of a call that reads or writes keys.
pub(super) struct KeyCall {
    method: Method,
    deadline: Option<Instant>,
    requires_leader: bool,
}

enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
}

impl KeyCall {
    /// `None` for other requests, and for calls that name an encoding: tonic rejects compression with the right error.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        let method = match request.uri().path().strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Method::Range,
            "Put" => Method::Put,
            "DeleteRange" => Method::DeleteRange,
            "Txn" => Method::Txn,
            _ => return None,
        };
        let mut call = Self { method, deadline: None, requires_leader: false };
        // Faster than a lookup for each name.
        for (name, value) in request.headers() {
            match name.as_str() {
                GRPC_ENCODING => return None,
                GRPC_TIMEOUT => call.deadline = deadline(value),
                REQUIRE_LEADER => call.requires_leader = value == "true",
                _ => {}
            }
        }
        request.headers().get(header::CONTENT_TYPE).is_some_and(is_grpc).then_some(call)
    }

    pub(super) fn serve(self, store: &Arc<LocalStore>, exchange: Exchange) -> BoxFuture<'static, ()> {
        let counted = store.metrics().calls().begin(exchange.request.uri().path());
        let mut call = UnaryCall::new(exchange, store.request_bytes_max() + OVERHEAD_BYTES, self.deadline);
        let (store, requires_leader) = (Arc::clone(store), self.requires_leader);
        macro_rules! serve {
            ($method:ident, $status:ident) => {
                Box::pin(async move {
                    let store = &*store;
                    let method = |request| async move {
                        check_leader(store, requires_leader)?;
                        store.$method(request).await.map_err($status)
                    };
                    let code = call.serve(method).await;
                    if let Some(counted) = counted {
                        counted.end(code);
                    }
                })
            };
        }
        match self.method {
            Method::Range => serve!(range, status),
            Method::Put => serve!(put, proposal_status),
            Method::DeleteRange => serve!(delete_range, proposal_status),
            Method::Txn => serve!(txn, proposal_status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(method: &str, headers: &[(&str, &str)]) -> Option<KeyCall> {
        let request = Request::post(format!("/etcdserverpb.KV/{method}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        KeyCall::of(&request.body(()).unwrap())
    }

    #[test]
    fn only_uncompressed_calls_for_keys_are_taken_and_keep_their_options() {
        let grpc = ("content-type", "application/grpc+proto");
        let options =
            |headers: &[(&str, &str)]| call("Put", headers).map(|call| (call.deadline.is_some(), call.requires_leader));
        assert_eq!(options(&[grpc]), Some((false, false)));
        assert_eq!(options(&[grpc, (GRPC_TIMEOUT, "5S"), (REQUIRE_LEADER, "true")]), Some((true, true)));
        assert_eq!(options(&[grpc, (GRPC_ENCODING, "gzip")]), None);
        assert_eq!(options(&[("content-type", "text/plain")]), None);
        assert!(call("Compact", &[grpc]).is_none());
    }
}
