//! Writes the results of scheduling to the API server, outside of the scheduling cycle.

use crate::plugins::default_preemption::PREEMPTION_REASON;
use crate::pod_info::{PodInfo, nominated_node};
use api_client::Poster;
use api_client::events::condition_message;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::Status;
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;

/// Beginnings of the API server's messages while the store elects a leader. A write with one of the first two may have taken effect.
const ELECTION_ERRORS: [&str; 3] =
    ["etcdserver: leader changed", "etcdserver: request timed out", "etcdserver: no leader"];
/// Retries of a request after these errors. They last at least 10 s. In a longer outage the scheduler loses its Lease,
/// and the next one lists the pods again.
const ELECTION_RETRIES_MAX: usize = 20;
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(500);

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
    match retry_during_election(post).await {
        Err(kube::Error::Api(status))
            if status.code == 409 && status.message.ends_with(&format!("is already assigned to node {node:?}")) =>
        {
            Ok(())
        }
        outcome => outcome,
    }
}

/// Repeats a request while the store elects a leader, up to [`ELECTION_RETRIES_MAX`] times. A write can take effect despite such an
/// error. If it counted as failed, the next pod could get the same resources before the watch shows that they are taken.
pub(crate) async fn retry_during_election<T, F: Future<Output = Result<T, kube::Error>>>(
    mut request: impl FnMut() -> F,
) -> Result<T, kube::Error> {
    for _ in 0..ELECTION_RETRIES_MAX {
        match request().await {
            Err(kube::Error::Api(status)) if is_election_error(&status) => {}
            outcome => return outcome,
        }
        tokio::time::sleep(ELECTION_RETRY_DELAY).await;
    }
    request().await
}

fn is_election_error(status: &Status) -> bool {
    status.code == 500 && ELECTION_ERRORS.into_iter().any(|error| status.message.starts_with(error))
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

pub(crate) async fn clear_nomination(client: &Client, pod: &PodInfo) -> Result<(), kube::Error> {
    patch_status(client, pod, json!({ "metadata": { "uid": pod.uid() }, "status": { "nominatedNodeName": null } }))
        .await
}

/// Sets the condition `DisruptionTarget` of a victim and deletes it with its own grace period.
pub(crate) async fn preempt(client: &Client, victim: &PodInfo, profile: &str) -> Result<(), kube::Error> {
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTION_REASON,
        "message": format!("{profile}: preempting to accommodate a higher priority pod"),
        "lastTransitionTime": Time(Timestamp::now()), "observedGeneration": victim.pod.metadata.generation,
    });
    let patch = json!({ "metadata": { "uid": victim.uid() }, "status": { "conditions": [condition] } });
    patch_status(client, victim, patch).await?;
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
    use std::convert::Infallible;
    use std::sync::Arc;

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

    #[tokio::test(start_paused = true)]
    async fn a_binding_with_an_unknown_outcome_is_repeated_until_the_node_of_the_pod_is_known() {
        for (first, node, is_bound) in [
            ("etcdserver: leader changed", "n", true),
            ("etcdserver: request timed out", "n", true),
            ("etcdserver: leader changed", "other", false),
            ("etcdserver: request is too large", "n", false),
        ] {
            let assigned = r#"pod p is already assigned to node "n""#;
            let mut responses = [(500, first), (500, "etcdserver: no leader"), (409, assigned)].into_iter();
            let server = tower::service_fn(move |_: http::Request<Body>| {
                let (code, message) = responses.next().unwrap();
                std::future::ready(Ok::<_, Infallible>(failure(code, message)))
            });
            let poster = Poster::from(Client::new(server, "a"));
            assert_eq!(bind(&poster, &pod("p"), node).await.is_ok(), is_bound, "{first}, {node}");
        }
    }
}
