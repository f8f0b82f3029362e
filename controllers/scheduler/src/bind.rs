//! Writes the results of scheduling to the API server, outside of the scheduling cycle.

use crate::plugins::default_preemption::PREEMPTION_REASON;
use crate::pod_info::{PodInfo, nominated_node};
use api_client::Poster;
use api_client::errors::{ignore_too_large, is_too_large};
use api_client::events::condition_message;
use api_client::leader::NotLeading;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

/// Part of the message of a full store. Only the message distinguishes it from a timeout.
const NO_SPACE: &str = "database space exceeded";
/// Retries of a request with an unknown outcome. They last at least 10 s. In a longer outage the scheduler loses its Lease,
/// and the next one lists the pods again.
const RETRIES_MAX: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time after the first error in which retries begin. Each attempt can take minutes, because the client has retries of its own.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

/// Binds a pod to a node (`POST pods/NAME/binding`). Also succeeds if an earlier request has bound it to this node.
///
/// # Errors
/// The server rejected the request or could not be reached. The pod may still have been bound.
pub async fn bind(poster: &Poster, pod: &PodInfo, node: &str) -> Result<(), kube::Error> {
    let (namespace, name) = (pod.namespace(), pod.name());
    let binding = Binding {
        api_version: "v1",
        kind: "Binding",
        metadata: Identity { name, namespace, uid: pod.uid() },
        target: Target { api_version: "v1", kind: "Node", name: node },
    };
    let post = || poster.post(["/api/v1/namespaces/", namespace, "/pods/", name, "/binding"].concat(), &binding);
    let Err(error) = retry_while_unknown(post).await else { return Ok(()) };
    // Any error can be the response to a retry, also to one by the client. Boxed, because this future is large and rarely needed.
    if Box::pin(is_bound(poster.client(), pod, node)).await { Ok(()) } else { Err(error) }
}

/// True if the API server shows the pod on this node.
async fn is_bound(client: &Client, pod: &PodInfo, node: &str) -> bool {
    let api = pods(client, pod);
    let stored = retry_while_unknown(|| api.get(pod.name())).await;
    stored.is_ok_and(|stored| {
        stored.metadata.uid == pod.pod.metadata.uid
            && stored.spec.and_then(|spec| spec.node_name).as_deref() == Some(node)
    })
}

/// Repeats a request while its outcome is unknown, within [`RETRIES_MAX`] and [`RETRY_TIME_MAX`]. If such a write counted as failed,
/// the next pod could get the same resources before the watch shows that they are taken.
pub(crate) async fn retry_while_unknown<T, F: Future<Output = Result<T, kube::Error>>>(
    mut request: impl FnMut() -> F,
) -> Result<T, kube::Error> {
    let mut first_error = None;
    for _ in 0..RETRIES_MAX {
        match request().await {
            Err(error) if is_outcome_unknown(&error) => {
                if first_error.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIME_MAX {
                    return Err(error);
                }
            }
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    request().await
}

/// True if a write may have taken effect despite this error. Lasting rejections with a 5xx status must not count, because their
/// retries would occupy the slots of other pods.
pub(crate) fn is_outcome_unknown(error: &kube::Error) -> bool {
    match error {
        // A webhook that denies a request chooses the code and the reason.
        kube::Error::Api(status) if status.message.starts_with("admission webhook ") => false,
        // A failed call of a webhook has the reason `InternalError`. Errors of the store have none.
        kube::Error::Api(status) if status.code == 500 => {
            status.reason != "InternalError" && !is_too_large(status) && !status.message.contains(NO_SPACE)
        }
        kube::Error::Api(status) => status.code > 500,
        kube::Error::Service(error) => !error.is::<NotLeading>(),
        kube::Error::SerdeError(_) => false,
        _ => true,
    }
}

/// A Binding that borrows its strings.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Binding<'a> {
    api_version: &'a str,
    kind: &'a str,
    metadata: Identity<'a>,
    target: Target<'a>,
}

#[derive(Serialize)]
struct Identity<'a> {
    name: &'a str,
    namespace: &'a str,
    uid: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Target<'a> {
    api_version: &'a str,
    kind: &'a str,
    name: &'a str,
}

/// Sets the condition `PodScheduled` to false, and the nominated node, unless the pod already has both.
pub(crate) async fn mark(
    client: &Client,
    pod: &PodInfo,
    reason: &str,
    message: &str,
    nominated: Option<&str>,
) -> Result<(), kube::Error> {
    let (current, message) = (pod.condition("PodScheduled"), &condition_message(message.to_owned()));
    let same = |text: &Option<String>, wanted: &str| text.as_deref() == Some(wanted);
    let is_marked = current.is_some_and(|current| {
        current.status == "False" && same(&current.reason, reason) && same(&current.message, message)
    });
    if is_marked && nominated == nominated_node(&pod.pod) {
        return Ok(());
    }
    let since =
        current.filter(|current| current.status == "False").and_then(|current| current.last_transition_time.clone());
    let condition = json!({
        "type": "PodScheduled", "status": "False", "reason": reason, "message": message,
        "lastTransitionTime": since.unwrap_or(Time(Timestamp::now())), "observedGeneration": pod.pod.metadata.generation,
    });
    let mut metadata = json!({ "uid": pod.uid() });
    if reason == "SchedulerError" {
        // A binding that returned an error may still have taken effect.
        metadata["resourceVersion"] = json!(pod.pod.metadata.resource_version);
    }
    let status = json!({ "conditions": [condition], "nominatedNodeName": nominated });
    patch_status(client, pod, json!({ "metadata": metadata, "status": status })).await
}

/// Does nothing if the pod has changed, since it may have a new nominated node. Its next attempt then writes the status.
pub(crate) async fn clear_nomination(client: &Client, pod: &PodInfo) -> Result<(), kube::Error> {
    let metadata = json!({ "uid": pod.uid(), "resourceVersion": pod.pod.metadata.resource_version });
    patch_status(client, pod, json!({ "metadata": metadata, "status": { "nominatedNodeName": null } })).await
}

/// Sets the condition `DisruptionTarget` of a victim and deletes it with its own grace period.
pub(crate) async fn preempt(client: &Client, victim: &PodInfo, profile: &str) -> Result<(), kube::Error> {
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTION_REASON,
        "message": format!("{profile}: preempting to accommodate a higher priority pod"),
        "lastTransitionTime": Time(Timestamp::now()), "observedGeneration": victim.pod.metadata.generation,
    });
    let patch = json!({ "metadata": { "uid": victim.uid() }, "status": { "conditions": [condition] } });
    ignore_too_large(patch_status(client, victim, patch).await)?;
    let same_pod = Preconditions { uid: victim.pod.metadata.uid.clone(), resource_version: None };
    unless_outdated(pods(client, victim).delete(victim.name(), &DeleteParams::default().preconditions(same_pod)).await)
}

async fn patch_status(client: &Client, pod: &PodInfo, patch: Value) -> Result<(), kube::Error> {
    unless_outdated(pods(client, pod).patch_status(pod.name(), &PatchParams::default(), &Patch::Strategic(patch)).await)
}

/// Ignores the error of a pod that is gone or was replaced.
fn unless_outdated<T>(response: Result<T, kube::Error>) -> Result<(), kube::Error> {
    match response {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(crate) fn pods(client: &Client, pod: &PodInfo) -> Api<Pod> {
    Api::namespaced(client.clone(), pod.pod.metadata.namespace.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{failure, object, pod};
    use api_client::testing::Server;
    use kube::client::Body;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tower::BoxError;

    #[tokio::test]
    async fn a_long_message_is_truncated_and_written_once() {
        const PATH: &str = "/api/v1/namespaces/a/pods/p";
        let (pending, long) = (pod("p"), "x".repeat(1_000_000));
        let server = Server::with([(PATH, json!(&*pending.pod))]);
        mark(&server.client(), &pending, "Unschedulable", &long, None).await.unwrap();
        let marked = PodInfo::new(Arc::new(object(server.get(PATH).unwrap())));
        assert_eq!(marked.condition("PodScheduled").unwrap().message.as_ref().unwrap().len(), 4096);
        mark(&server.client(), &marked, "Unschedulable", &long, None).await.unwrap();
        assert_eq!(server.writes().len(), 1);
    }

    type Outcome = Result<http::Response<Body>, BoxError>;

    /// Binds the pod `p` to the node `n`. The posts get these responses, all of which must be used, and reads return `stored`.
    async fn is_bound_after(responses: Vec<Outcome>, stored: &str) -> bool {
        let (responses, stored) = (Arc::new(Mutex::new(responses)), serde_json::to_vec(&*pod(stored).pod).unwrap());
        let left = Arc::clone(&responses);
        let server = tower::service_fn(move |request: http::Request<Body>| {
            std::future::ready(match *request.method() {
                http::Method::GET => Ok(http::Response::new(Body::from(stored.clone()))),
                _ => left.lock().remove(0),
            })
        });
        let is_bound = bind(&Client::new(server, "a").into(), &pod("p"), "n").await.is_ok();
        assert_eq!(responses.lock().len(), 0, "unused responses");
        is_bound
    }

    #[tokio::test(start_paused = true)]
    async fn a_binding_with_an_unknown_outcome_is_repeated_until_the_node_of_the_pod_is_known() {
        for (stored, is_bound) in
            [("p node=n", true), ("p node=other", false), ("replacement node=n", false), ("p", false)]
        {
            for first in [
                Ok(failure(500, "etcdserver: leader changed")),
                Ok(failure(500, "etcdserver: request timed out")),
                Ok(failure(500, "error reading from server: EOF")),
                Ok(failure(502, "")),
                Ok(failure(504, "")),
                Err("connection reset".into()),
            ] {
                let responses = vec![first, Ok(failure(500, "etcdserver: no leader")), Ok(failure(409, ""))];
                assert_eq!(is_bound_after(responses, stored).await, is_bound, "{stored}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_pod_is_read_after_a_rejected_retry_and_after_the_last_one() {
        assert!(is_bound_after(vec![Ok(failure(504, "")), Ok(failure(403, ""))], "p node=n").await);
        assert!(is_bound_after((0..=RETRIES_MAX).map(|_| Ok(failure(504, ""))).collect(), "p node=n").await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_fails_slowly_is_repeated_only_once() {
        let mut requests = 0;
        let outcome = retry_while_unknown(|| {
            requests += 1;
            async {
                tokio::time::advance(Duration::from_secs(60)).await;
                Err::<(), _>(kube::Error::Service("timeout".into()))
            }
        });
        assert!(outcome.await.is_err());
        assert_eq!(requests, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_binding_is_not_repeated() {
        let of_webhook = json!({"status": "Failure", "code": 500, "reason": "InternalError"}).to_string();
        for response in [
            Ok(failure(403, "")),
            Ok(failure(500, "etcdserver: request is too large")),
            Ok(failure(500, "etcdserver: mvcc: database space exceeded")),
            Ok(http::Response::builder().status(500).body(Body::from(of_webhook.into_bytes())).unwrap()),
            Ok(failure(500, r#"admission webhook "w" denied the request: failed to decode"#)),
            Ok(failure(502, r#"admission webhook "w" denied the request without explanation"#)),
            Err(NotLeading.into()),
        ] {
            let start = Instant::now();
            assert!(!is_bound_after(vec![response], "p").await);
            assert_eq!(start.elapsed(), Duration::ZERO);
        }
    }

    #[tokio::test]
    async fn a_pod_that_is_too_large_for_another_condition_is_preempted() {
        const PATH: &str = "/api/v1/namespaces/a/pods/p";
        let (victim, server) = (pod("p"), Server::default());
        server.put(PATH, json!(&*victim.pod));
        let own = server.clone();
        let service = tower::ServiceExt::map_request(server.service(), move |request: http::Request<Body>| {
            own.fail_requests((request.method() == http::Method::PATCH).then_some(413));
            request
        });
        preempt(&Client::new(service, "a"), &victim, "default").await.unwrap();
        assert_eq!(server.get(PATH), None);
    }
}
