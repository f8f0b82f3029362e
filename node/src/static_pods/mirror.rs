//! Keeps one mirror pod in the API server for each static pod.

use super::key;
use crate::api_request::API_MAX;
use crate::pods::observed::uid;
use api_client::MIRROR_ANNOTATION;
use api_client::volumes::annotation;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client};
use node_cri::Runtime;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time before failed writes are retried.
const RETRY: Duration = Duration::from_secs(10);

/// Inputs of [`run`].
#[derive(Clone, Default)]
pub(crate) struct View {
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) mirrors: Vec<Arc<Pod>>,
    /// The node. `None` until it and its pods are listed.
    pub(crate) owner: Option<OwnerReference>,
}

/// For a mirror pod, the UID of its static pod.
pub(crate) fn original(pod: &Pod) -> Option<&str> {
    annotation(pod, MIRROR_ANNOTATION)
}

/// True if `mirror` receives the status of `pod`. A deleted mirror is replaced, and the pod keeps running.
pub(crate) fn shows(mirror: &Pod, pod: &Pod) -> bool {
    original(mirror) == Some(uid(pod)) && key(mirror) == key(pod) && mirror.metadata.deletion_timestamp.is_none()
}

/// Gives a mirror pod the UID under which the runtime knows its containers. Other pods do not change.
pub(crate) async fn resolve(runtime: &dyn Runtime, mut pod: Pod) -> Pod {
    let Some(original) = original(&pod) else { return pod };
    let sandboxes = runtime.list_pod_sandboxes(Some(original)).await.unwrap_or_default();
    // Any user can create a mirror pod that names the UID of another user's pod.
    if let Some(own) = sandboxes.into_iter().find(|one| (one.namespace.as_str(), one.name.as_str()) == key(&pod)) {
        pod.metadata.uid = Some(own.uid);
    }
    pod
}

/// Creates and deletes mirror pods until the future is dropped.
pub(crate) async fn run(client: Client, mut views: watch::Receiver<View>) {
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().clone();
        if tokio::time::timeout(API_MAX, sync(&client, view)).await != Ok(true) {
            tokio::time::sleep(RETRY).await;
            views.mark_changed();
        }
    }
}

/// Returns false if a write failed.
async fn sync(client: &Client, View { pods, mirrors, owner }: View) -> bool {
    let Some(owner) = owner else { return true };
    let api = |pod: &Pod| Api::<Pod>::namespaced(client.clone(), key(pod).0);
    let mut is_complete = true;
    let mut check = |pod: &Pod, error: Option<kube::Error>, expected_code: u16| match error {
        None => {}
        // The view is behind.
        Some(kube::Error::Api(status)) if [409, expected_code].contains(&status.code) => {}
        Some(error) => {
            tracing::warn!(pod = pod.metadata.name, %error, "failed to write a mirror pod; retrying");
            is_complete = false;
        }
    };
    for mirror in &mirrors {
        // Any user can create thousands of mirror pods with a finalizer. Deleting them again would use up the time of each sync.
        let is_deleted = mirror.metadata.deletion_grace_period_seconds == Some(0);
        if !is_deleted && !pods.iter().any(|pod| shows(mirror, pod)) {
            let same = Preconditions { uid: mirror.metadata.uid.clone(), resource_version: None };
            let at_once = DeleteParams::default().grace_period(0).preconditions(same);
            check(mirror, api(mirror).delete(key(mirror).1, &at_once).await.err(), 404);
        }
    }
    for pod in &pods {
        if !mirrors.iter().any(|mirror| key(mirror) == key(pod)) {
            let mut mirror = Pod { status: None, ..Pod::clone(pod) };
            let meta = &mut mirror.metadata;
            (meta.uid, meta.owner_references) = (None, Some(vec![owner.clone()]));
            meta.annotations.get_or_insert_default().insert(MIRROR_ANNOTATION.to_owned(), uid(pod).to_owned());
            check(pod, api(pod).create(&PostParams::default(), &mirror).await.err(), 409);
        }
    }
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_cri::SandboxConfig;
    use node_cri::fake::FakeRuntime;
    use serde_json::{from_value, json};

    #[tokio::test]
    async fn a_forged_mirror_pod_does_not_lead_to_the_containers_of_another_pod() {
        let runtime = FakeRuntime::new(Default::default());
        let sandbox =
            SandboxConfig { uid: "static".into(), name: "p".into(), namespace: "a".into(), ..Default::default() };
        runtime.run_pod_sandbox(&sandbox).await.unwrap();
        for (namespace, expected) in [("a", "static"), ("b", "own")] {
            let meta = json!({"name": "p", "namespace": namespace, "uid": "own", "annotations": {MIRROR_ANNOTATION: "static"}});
            assert_eq!(uid(&resolve(&runtime, from_value(json!({"metadata": meta})).unwrap()).await), expected);
        }
    }

    #[tokio::test]
    async fn a_mirror_pod_that_waits_for_a_finalizer_is_not_deleted_again() {
        let api = crate::testing::api::FakeApi::new([]);
        let mirrors = [("held", Some(0)), ("terminating", Some(30)), ("new", None)].map(|(name, seconds)| {
            let meta = json!({"name": name, "namespace": "n", "deletionGracePeriodSeconds": seconds});
            Arc::new(from_value::<Pod>(json!({"metadata": meta})).unwrap())
        });
        let view = View { pods: Vec::new(), mirrors: mirrors.into(), owner: Some(OwnerReference::default()) };
        sync(&api.client(), view).await;
        let paths: Vec<String> = api.writes().into_iter().map(|write| write.path).collect();
        assert_eq!(paths, ["/api/v1/namespaces/n/pods/terminating", "/api/v1/namespaces/n/pods/new"]);
    }
}
