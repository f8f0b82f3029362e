//! Serves `GET /containerLogs/NAMESPACE/POD/CONTAINER`, the source of `kubectl logs`.

use super::requested_pod::pod_on_node;
use super::{Backend, Caller};
use crate::logs::{self, LogFile, LogOptions};
use crate::pods::observed::uid;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use node_cri::{ContainerState, ContainerStatus, Runtime};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of lines that are sent together. Only lines that are available at once are combined.
const LINES_AT_ONCE_MAX: usize = 256;
/// Minimum time between two requests for the state of a followed container, as in the kubelet.
const STATE_INTERVAL: Duration = Duration::from_secs(1);

pub async fn get(
    State(backend): State<Arc<Backend>>,
    Extension(caller): Extension<Arc<Caller>>,
    Path((namespace, name, container)): Path<(String, String, String)>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    // Fails only if the client sends another request on the same connection.
    let _ = caller.namespace.set(namespace.clone());
    match open(&backend, &namespace, &name, &container, &query).await {
        Ok(body) => ([(header::CONTENT_TYPE, "text/plain")], body).into_response(),
        Err((code, message)) => (code, message).into_response(),
    }
}

async fn open(
    backend: &Arc<Backend>,
    namespace: &str,
    name: &str,
    container: &str,
    query: &HashMap<String, String>,
) -> Result<Body, (StatusCode, String)> {
    let bad = |message: String| (StatusCode::BAD_REQUEST, message);
    let options = parse_options(query, Timestamp::now())
        .ok_or_else(|| (StatusCode::UNPROCESSABLE_ENTITY, "{\"message\": \"Invalid request.\"}".to_owned()))?;
    let pod = pod_on_node(backend, namespace, name, container).await?;
    let (pod, has_container) = pod.ok_or_else(|| (StatusCode::NOT_FOUND, format!("pod {name:?} not found\n")))?;
    if !has_container {
        return Err((StatusCode::NOT_FOUND, format!("container {container:?} not found in pod {name:?}\n")));
    }
    let attempts = backend.runtime.list_attempts(uid(&pod), container).await.map_err(|error| bad(error.to_string()))?;
    let previous = query.get("previous").is_some_and(|value| value == "true");
    let chosen = match choose(&pod, name, container, attempts, previous).map_err(bad)? {
        Ok(chosen) => chosen,
        Err(id) => return Ok(Body::from(format!("unable to retrieve container logs for {id}"))),
    };
    // Free the pod first: the search for the tail of a long log can take seconds.
    drop(pod);
    let status = backend.runtime.container_status(&chosen.id).await.map_err(|error| bad(error.to_string()))?;
    let is_running = running_check(Arc::clone(&backend.runtime), chosen.id.clone());
    let failed = |error: &dyn std::fmt::Display| {
        let id = format!("{}://{}", backend.runtime_name, chosen.id);
        bad(format!("unable to retrieve container logs for {id}: {error}"))
    };
    if status.log_path.is_empty() {
        // This runtime keeps its logs in memory.
        let (runtime, id) = (Arc::clone(&backend.runtime), chosen.id.clone());
        let read = move || {
            let (runtime, id) = (Arc::clone(&runtime), id.clone());
            async move { runtime.log(&id).await }
        };
        let first = read().await.map_err(|error| failed(&error))?;
        return Ok(Body::from_stream(logs::stream_runtime_log(first, options, read, is_running)));
    }
    let file = LogFile::new(&backend.logs, &status.log_path);
    let lines = file.stream(options, is_running).await.map_err(|error| failed(&error))?;
    // One HTTP chunk per line would cost more than the lines themselves.
    let chunks = lines.try_ready_chunks(LINES_AT_ONCE_MAX).map_ok(|lines| Bytes::from(lines.concat()));
    Ok(Body::from_stream(chunks.map_err(|error| error.1)))
}

/// Returns a function that yields false once the runtime has reported that the container has ended or is gone.
fn running_check(runtime: Arc<dyn Runtime>, id: String) -> impl Fn() -> BoxFuture<'static, bool> {
    let next_request = Mutex::new(Instant::now());
    move || {
        if Instant::now() < *next_request.lock() {
            return Box::pin(async { true });
        }
        *next_request.lock() = Instant::now() + STATE_INTERVAL;
        let (runtime, id) = (Arc::clone(&runtime), id.clone());
        Box::pin(async move {
            match runtime.container_status(&id).await {
                Ok(status) => status.state == ContainerState::Running,
                // Containers continue while the runtime restarts.
                Err(error) => !error.is_not_found(),
            }
        })
    }
}

/// Chooses the container whose log is returned (kubelet: `validateContainerLogStatus`). This is the newest one that was
/// started or, with `previous`, the terminated one in the `lastState` of the pod's status.
///
/// The outer error is a message for the client. The inner error is the ID of a container that the runtime no longer has.
fn choose(
    pod: &Pod,
    pod_name: &str,
    container: &str,
    attempts: Vec<ContainerStatus>,
    previous: bool,
) -> Result<Result<ContainerStatus, String>, String> {
    let about = format!("container {container:?} in pod {pod_name:?}");
    // `pod_on_node` has kept only the status of this container.
    let status = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref()?.first());
    if previous {
        let status = status.ok_or_else(|| format!("{about} is not available"))?;
        let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref()?.container_id.clone());
        let id = last.ok_or_else(|| format!("previous terminated {about} not found"))?;
        let is_last = |one: &ContainerStatus| id.ends_with(&format!("://{}", one.id));
        return Ok(attempts.into_iter().find(is_last).ok_or(id));
    }
    let started = attempts.into_iter().filter(|one| one.state != ContainerState::Created);
    if let Some(newest) = started.max_by_key(|one| (one.attempt, one.created_at)) {
        return Ok(Ok(newest));
    }
    let state = status.ok_or_else(|| format!("{about} is not available"))?.state.as_ref();
    if state.is_some_and(|state| state.terminated.is_some()) {
        return Err(format!("{about} is terminated"));
    }
    Err(match state.and_then(|state| state.waiting.as_ref()).map(|waiting| waiting.reason.as_deref()) {
        Some(Some("ErrImagePull")) => format!("{about} is waiting to start: image can't be pulled"),
        Some(Some("ImagePullBackOff")) => format!("{about} is waiting to start: trying and failing to pull image"),
        Some(reason) => format!("{about} is waiting to start: {}", reason.unwrap_or_default()),
        None => format!("{about} is waiting to start - no logs yet"),
    })
}

/// Parses the query; `None` if an option is invalid.
fn parse_options(query: &HashMap<String, String>, now: Timestamp) -> Option<LogOptions> {
    let flag = |name: &str| query.get(name).is_some_and(|value| matches!(value.as_str(), "true" | "1" | ""));
    let number =
        |name: &str| query.get(name).map(|text| text.parse::<u64>().ok()).map_or(Some(None), |one| one.map(Some));
    let seconds = number("sinceSeconds")?;
    let time = match query.get("sinceTime") {
        Some(text) => Some(text.parse::<Timestamp>().ok()?),
        None => None,
    };
    let since = match (seconds, time) {
        (Some(_), Some(_)) | (Some(0), None) => return None,
        (Some(seconds), None) => {
            let age = SignedDuration::from_secs(i64::try_from(seconds).ok()?);
            Some(now.checked_sub(age).unwrap_or(Timestamp::MIN))
        }
        (None, time) => time,
    };
    let limit_bytes = number("limitBytes")?;
    if limit_bytes == Some(0) {
        return None;
    }
    Some(LogOptions {
        follow: flag("follow"),
        tail_lines: number("tailLines")?,
        since,
        limit_bytes,
        timestamps: flag("timestamps"),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use serde_json::{Value, json};

    #[tokio::test(start_paused = true)]
    async fn a_followed_log_outlasts_a_restart_of_the_runtime_and_seldom_calls_it() {
        let runtime = FaultyRuntime::new();
        let is_running = running_check(Arc::new(runtime.clone()), "removed".to_owned());
        runtime.inject("container_status", Fault::Fails);
        assert!(is_running().await);
        runtime.forget_calls();
        assert!(is_running().await && !runtime.was_called("container_status"));
        tokio::time::advance(STATE_INTERVAL).await;
        assert!(!is_running().await);
    }

    #[test]
    fn log_options_are_parsed_and_invalid_ones_are_rejected() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let read = |pairs: &[(&str, &str)]| {
            parse_options(&pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(), now)
        };
        let got = read(&[("follow", "true"), ("tailLines", "3"), ("sinceSeconds", "60")]).unwrap();
        assert_eq!((got.follow, got.tail_lines), (true, Some(3)));
        assert_eq!(got.since.unwrap().to_string(), "2026-01-01T00:00:00Z");
        let all = read(&[("sinceSeconds", &i64::MAX.to_string())]).unwrap();
        assert_eq!(all.since, Some(Timestamp::MIN), "an age before the earliest timestamp");
        for (key, value) in [("tailLines", "-1"), ("sinceSeconds", "0"), ("limitBytes", "0"), ("sinceTime", "x")] {
            assert!(read(&[(key, value)]).is_none(), "{key}={value}");
        }
        assert!(read(&[("sinceSeconds", "1"), ("sinceTime", "2026-01-01T00:00:00Z")]).is_none());
    }

    #[test]
    fn a_missing_log_is_explained_by_the_state_of_the_container() {
        let pod = |status: Value| -> Pod { serde_json::from_value(json!({ "status": status })).unwrap() };
        let with_status = |mut of_c: Value| {
            of_c.as_object_mut().unwrap().extend(
                json!({"name": "c", "image": "x", "imageID": "", "ready": false, "restartCount": 0})
                    .as_object()
                    .unwrap()
                    .clone(),
            );
            pod(json!({ "containerStatuses": [of_c] }))
        };
        let waiting = |reason: &str| with_status(json!({"state": {"waiting": {"reason": reason}}}));
        let ended = |id: &str| json!({"terminated": {"exitCode": 1, "containerID": id}});
        let about = "container \"c\" in pod \"p\"";
        for (pod, previous, message) in [
            (pod(json!({})), false, format!("{about} is not available")),
            (pod(json!({})), true, format!("{about} is not available")),
            (waiting("ContainerCreating"), true, format!("previous terminated {about} not found")),
            (waiting("ContainerCreating"), false, format!("{about} is waiting to start: ContainerCreating")),
            (waiting("ErrImagePull"), false, format!("{about} is waiting to start: image can't be pulled")),
            (
                waiting("ImagePullBackOff"),
                false,
                format!("{about} is waiting to start: trying and failing to pull image"),
            ),
            (with_status(json!({"state": ended("")})), false, format!("{about} is terminated")),
            (with_status(json!({})), false, format!("{about} is waiting to start - no logs yet")),
        ] {
            assert_eq!(choose(&pod, "p", "c", Vec::new(), previous), Err(message));
        }
        let crashing =
            with_status(json!({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": ended("r://2")}));
        assert_eq!(choose(&crashing, "p", "c", Vec::new(), true), Ok(Err("r://2".to_owned())));
    }

    #[tokio::test]
    async fn logs_and_streams_do_not_list_all_containers_of_a_pod() {
        let spec = json!({"containers": [{"name": "c"}], "nodeName": "node"});
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": spec});
        let runtime = Arc::new(crate::testing::runtime::FaultyRuntime::new());
        let backend = Arc::new(Backend { runtime: Arc::clone(&runtime) as _, ..backend_with(pod) });
        open(&backend, "n", "p", "c", &HashMap::new()).await.unwrap_err();
        let names = [("namespace", "n"), ("pod", "p"), ("container", "c")];
        let names = names.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        crate::server::streams::find(&backend, &names).await.unwrap_err();
        assert_eq!(["list_attempts", "list_containers"].map(|call| runtime.was_called(call)), [true, false]);
    }

    pub(crate) fn backend_with(pod: Value) -> Backend {
        Backend {
            client: crate::testing::api::FakeApi::new([("pods", pod)]).client(),
            runtime: Arc::new(node_cri::fake::FakeRuntime::new(Default::default())),
            runtime_name: String::new(),
            samples: Default::default(),
            node_name: "node".to_owned(),
            logs: Default::default(),
            overdue: Default::default(),
        }
    }
}
