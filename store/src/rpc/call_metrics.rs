//! Counters of gRPC calls, with the names and labels of gRPC for Go, so that dashboards made for etcd work.

use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use prometheus::{IntCounter, IntCounterVec, Opts};
use std::sync::Arc;
use tonic::Code;
use tonic::body::Body;

/// All served methods: service, method, type. Other calls are not counted, because clients could create any number of labels.
const METHODS: [(&str, &str, &str); 27] = [
    ("etcdserverpb.KV", "Range", UNARY),
    ("etcdserverpb.KV", "RangeStream", SERVER_STREAM),
    ("etcdserverpb.KV", "Put", UNARY),
    ("etcdserverpb.KV", "DeleteRange", UNARY),
    ("etcdserverpb.KV", "Txn", UNARY),
    ("etcdserverpb.KV", "Compact", UNARY),
    ("etcdserverpb.Watch", "Watch", BOTH_STREAM),
    ("etcdserverpb.Lease", "LeaseGrant", UNARY),
    ("etcdserverpb.Lease", "LeaseRevoke", UNARY),
    ("etcdserverpb.Lease", "LeaseKeepAlive", BOTH_STREAM),
    ("etcdserverpb.Lease", "LeaseTimeToLive", UNARY),
    ("etcdserverpb.Lease", "LeaseLeases", UNARY),
    ("etcdserverpb.Cluster", "MemberAdd", UNARY),
    ("etcdserverpb.Cluster", "MemberRemove", UNARY),
    ("etcdserverpb.Cluster", "MemberUpdate", UNARY),
    ("etcdserverpb.Cluster", "MemberList", UNARY),
    ("etcdserverpb.Cluster", "MemberPromote", UNARY),
    ("etcdserverpb.Maintenance", "Alarm", UNARY),
    ("etcdserverpb.Maintenance", "Status", UNARY),
    ("etcdserverpb.Maintenance", "Defragment", UNARY),
    ("etcdserverpb.Maintenance", "Hash", UNARY),
    ("etcdserverpb.Maintenance", "HashKV", UNARY),
    ("etcdserverpb.Maintenance", "Snapshot", SERVER_STREAM),
    ("etcdserverpb.Maintenance", "MoveLeader", UNARY),
    ("grpc.health.v1.Health", "Check", UNARY),
    ("grpc.health.v1.Health", "List", UNARY),
    ("grpc.health.v1.Health", "Watch", SERVER_STREAM),
];
/// Status of a finished call: in the trailers, or in the headers of a response without messages.
pub(super) const GRPC_STATUS: &str = "grpc-status";
const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";
const BOTH_STREAM: &str = "bidi_stream";

/// The counters of every method and code are there from the start, as with gRPC for Go. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CallMetrics {
    started: IntCounterVec,
    handled: IntCounterVec,
    methods: Arc<[Method]>,
}

struct Method {
    /// Path of a request: `/service/method`.
    path: String,
    started: IntCounter,
    /// By code.
    handled: [IntCounter; CODES],
}

/// gRPC's codes are the numbers from 0.
const CODES: usize = 17;

/// A call under way; counted as handled when it is dropped.
pub(super) struct Call {
    methods: Arc<[Method]>,
    method: usize,
    code: Code,
}

impl CallMetrics {
    pub(crate) fn new() -> Self {
        let counters = |name: &str, help: &str, labels: &[&str]| {
            IntCounterVec::new(Opts::new(name, help), labels).expect("name and labels are valid")
        };
        let started = counters(
            "grpc_server_started_total",
            "Total number of RPCs started on the server.",
            &["grpc_method", "grpc_service", "grpc_type"],
        );
        let handled = counters(
            "grpc_server_handled_total",
            "Total number of RPCs completed on the server, regardless of success or failure.",
            &["grpc_code", "grpc_method", "grpc_service", "grpc_type"],
        );
        let methods = METHODS.into_iter().map(|(service, method, kind)| Method {
            path: format!("/{service}/{method}"),
            started: started.with_label_values(&[method, service, kind]),
            handled: std::array::from_fn(|code| {
                handled.with_label_values(&[name(Code::from_i32(code as i32)), method, service, kind])
            }),
        });
        Self { methods: methods.collect(), started, handled }
    }

    pub(crate) fn started(&self) -> &IntCounterVec {
        &self.started
    }

    pub(crate) fn handled(&self) -> &IntCounterVec {
        &self.handled
    }

    /// Begins to count a call of `path`; `None` if no such method is served.
    pub(super) fn begin(&self, path: &str) -> Option<Call> {
        let method = self.methods.iter().position(|method| method.path == path)?;
        self.methods[method].started.inc();
        // A call that is dropped before its end was cancelled.
        Some(Call { methods: Arc::clone(&self.methods), method, code: Code::Cancelled })
    }
}

impl Call {
    pub(super) fn end(mut self, code: Code) {
        self.code = code;
    }

    /// Ends the call with the code in the headers or trailers of its response.
    pub(super) fn follow(mut self, response: Response<Body>) -> Response<Body> {
        if self.ends_with(response.headers()) {
            return response;
        }
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    self.ends_with(trailers);
                }
                frame
            }))
        })
    }

    fn ends_with(&mut self, headers: &HeaderMap) -> bool {
        let code = headers.get(GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()));
        self.code = code.unwrap_or(self.code);
        code.is_some()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.methods[self.method].handled[self.code as usize].inc();
    }
}

/// Name of a code in gRPC for Go.
fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
