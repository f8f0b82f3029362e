//! etcd's pages for monitoring: `/metrics`, `/health`, `/livez`, `/readyz` and `/version`.

use bytes::Bytes;
use http::{Method, Response, StatusCode, Uri, header};
use http_body_util::Full;
use std::fmt::Write;
use store_types::etcdserverpb::AlarmType;
use tonic::body::Body;

use crate::local_store::{COMPATIBLE_VERSION, LocalStore};

const TEXT: &str = "text/plain; charset=utf-8";
/// etcd's cluster version: the minor version of [`COMPATIBLE_VERSION`].
const CLUSTER_VERSION: &str = "3.5.0";

/// A check of `/livez` or `/readyz`, which is also a page below these.
#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] = &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// Responds to a request that is no gRPC call.
pub(super) async fn page(store: &LocalStore, method: &Method, uri: &Uri) -> Response<Body> {
    let checks = checks(uri.path());
    if checks.is_none() && !matches!(uri.path(), "/metrics" | "/health" | "/version") {
        return response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n");
    }
    if *method != Method::GET {
        let mut rejected = response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
        rejected.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static("GET"));
        return rejected;
    }
    let query = uri.query().unwrap_or_default();
    match (uri.path(), checks) {
        (_, Some(checks)) => run(store, &checks, query).await,
        ("/metrics", _) => {
            response(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", store.metrics().render())
        }
        ("/health", _) => health(store, query).await,
        _ => {
            let version = format!(r#"{{"etcdserver":"{COMPATIBLE_VERSION}","etcdcluster":"{CLUSTER_VERSION}"}}"#);
            response(StatusCode::OK, "application/json", version)
        }
    }
}

/// The response to a request for a host that is not allowed.
pub(super) fn misdirected() -> Response<Body> {
    response(StatusCode::MISDIRECTED_REQUEST, TEXT, "the host of this request is not in --host-whitelist\n")
}

/// The checks of a page; `None` for other pages.
fn checks(path: &str) -> Option<Vec<Check>> {
    let (page, name) = match path.strip_prefix('/')?.split_once('/') {
        None => (&path[1..], None),
        Some((page, name)) => (page, Some(name)),
    };
    let all = match page {
        "livez" => LIVEZ,
        "readyz" => READYZ,
        _ => return None,
    };
    let checks: Vec<Check> = all.iter().filter(|check| name.is_none_or(|name| name == check.name())).copied().collect();
    (!checks.is_empty()).then_some(checks)
}

/// Runs the checks that the query does not exclude.
async fn run(store: &LocalStore, checks: &[Check], query: &str) -> Response<Body> {
    let (mut report, mut failed) = (String::new(), false);
    for check in checks.iter().filter(|check| !has(query, "exclude", check.name())) {
        let name = check.name();
        let line = match check.run(store).await {
            Ok(()) => writeln!(report, "[+]{name} ok"),
            Err(reason) => {
                failed = true;
                writeln!(report, "[-]{name} failed: {reason}")
            }
        };
        line.expect("writing to a string does not fail");
    }
    if failed {
        return response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{report}\n"));
    }
    let is_verbose = query.split('&').any(|pair| pair.split('=').next() == Some("verbose"));
    response(StatusCode::OK, TEXT, if is_verbose { format!("{report}ok\n") } else { "ok\n".to_owned() })
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, store: &LocalStore) -> Result<(), String> {
        let is_corrupt = store.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        match self {
            Self::DataCorruption if is_corrupt => Err("alarm activated: CORRUPT".into()),
            Self::NonLearner if store.is_learner() => Err("not supported for learner".into()),
            // The alarms were read from the local state. A suspended member counts as live: a restart would cancel its repair.
            Self::NonLearner | Self::SerializableRead => Ok(()),
            Self::DataCorruption => store.check_intact().map_err(|error| error.to_string()),
            Self::LinearizableRead => {
                store.check_serving().map_err(|error| error.to_string())?;
                store.replica().linearize().await.map_err(|error| error.to_string())
            }
        }
    }
}

/// A member is healthy if there is no alarm except those in `exclude=`, and if it can serve a linearizable read. With
/// `serializable=true`, no read is needed.
async fn health(store: &LocalStore, query: &str) -> Response<Body> {
    let serializable = has(query, "serializable", "true");
    let excluded = |alarm: &str| has(query, "exclude", alarm);
    let alarm = store.alarms().into_iter().map(|alarm| alarm.alarm().as_str_name()).find(|alarm| !excluded(alarm));
    let reason = match serializable {
        _ if alarm.is_some() => alarm.map(|alarm| format!("ALARM {alarm}")),
        _ if store.check_intact().is_err() => Some("DATA CORRUPTION".to_owned()),
        true => None,
        false if store.replica().is_paused() => Some("DISK FULL".to_owned()),
        false if store.replica().term_and_leader().1 == 0 => Some("RAFT NO LEADER".to_owned()),
        false => store.replica().linearize().await.err().map(|error| format!("RANGE ERROR:{error}")),
    };
    match reason {
        None => response(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#),
        Some(reason) => {
            let health = serde_json::json!({ "health": "false", "reason": reason });
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{health}\n"))
        }
    }
}

/// True if the query sets `name` to `value`.
fn has(query: &str, name: &str, value: &str) -> bool {
    query.split('&').any(|pair| pair.split_once('=') == Some((name, value)))
}

fn response(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let body: Bytes = body.into();
    let length = header::HeaderValue::from(body.len());
    let mut response = Response::new(Body::new(Full::new(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_LENGTH, length);
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_suspended_member_is_live_but_not_ready() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &supervisor).await.unwrap();
        let store = member.local_store();
        store.replica().suspend();
        assert_eq!(run(&store, LIVEZ, "").await.status(), StatusCode::OK);
        assert_eq!(run(&store, READYZ, "").await.status(), StatusCode::SERVICE_UNAVAILABLE);
        member.shut_down().await;
    }
}
