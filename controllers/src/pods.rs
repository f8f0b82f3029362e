//! Creates and deletes the pods of a workload, with events about it.

use crate::objects::{
    controller_reference, delete_exactly, error_message, ignore_gone_or_changed, is_namespace_terminating, name,
    next_available_seconds, uid,
};
use crate::ownership::check_selected;
use api_client::errors::{ignore_too_large, is_denied_by_webhook};
use api_client::events::Level;
use api_client::{Informer, Key, Queue, Recorder, Writes};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// Pods created or deleted in one reconciliation (kube-controller-manager: `BurstReplicas`).
pub(crate) const BURST_PODS_MAX: usize = 500;
/// Size of the first batch of creations. Each success doubles it (kube-controller-manager: `SlowStartInitialBatchSize`).
const SLOW_START_PODS: usize = 1;
/// Size of the pods that are created at a time, as JSON. Typed objects can take tens of times as much memory.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Writes the pods of one controller.
pub(crate) struct Pods {
    client: Client,
    recorder: Recorder,
    /// Pods that were created and deleted, by the key of their owner.
    writes: Writes<Pod>,
}

impl Pods {
    pub(crate) fn new(client: Client, recorder: Recorder, informer: &Arc<Informer<Pod>>) -> Self {
        Self { client, recorder, writes: Writes::new(informer) }
    }

    /// True if the informer shows everything that was written for this owner. Call this before reading the index.
    pub(crate) fn are_seen(&self, key: &Key) -> bool {
        self.writes.are_seen(key)
    }

    /// Creates `count` pods in growing batches, so that an exceeded quota or an invalid template costs one request instead of
    /// hundreds. `build` returns the pod at a position. It is called just before the request, because hundreds of pods with a
    /// large template do not fit into the memory.
    pub(crate) async fn create<O>(
        &self,
        owner: &O,
        selector: Option<&LabelSelector>,
        key: &Key,
        count: usize,
        build: impl Fn(usize) -> Pod,
    ) -> Result<(), kube::Error>
    where
        O: Resource<DynamicType = ()>,
    {
        if count == 0 {
            return Ok(());
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let (parameters, batch_max) = (PostParams::default(), pods_at_a_time(&build(0)));
        let (mut done, mut batch) = (0, SLOW_START_PODS);
        while done < count {
            let next = count.min(done + batch.min(batch_max));
            let results = join_all((done..next).map(|position| {
                let (api, parameters, pod) = (&api, &parameters, build(position));
                async move {
                    check_selected(selector, &pod).await?;
                    api.create(parameters, &pod).await
                }
            }))
            .await;
            done = next;
            let mut first_error = None;
            for result in results {
                match result {
                    Ok(created) => {
                        self.writes.record(key, &created);
                        let message = format!("Created pod: {}", name(&created.metadata));
                        self.recorder.event(owner, Level::Normal, "SuccessfulCreate", message);
                    }
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            if let Some(error) = first_error {
                if is_namespace_terminating(&error) {
                    return Ok(());
                }
                let message = format!("Error creating: {}", error_message(&error));
                self.recorder.event(owner, Level::Warning, "FailedCreate", message);
                return Err(error);
            }
            batch *= 2;
        }
        Ok(())
    }

    pub(crate) async fn set_label(&self, key: &Key, pod: &Pod, label: &str, value: &str) -> Result<(), kube::Error> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let patch = Patch::Merge(json!({"metadata": {"uid": pod.metadata.uid, "labels": {label: value}}}));
        self.writes.record(key, &api.patch(name(&pod.metadata), &PatchParams::default(), &patch).await?);
        Ok(())
    }

    /// Removes a finalizer from pods. Returns the uids of those that do not have it any more, and the first error.
    pub(crate) async fn release(
        &self,
        key: &Key,
        pods: &[Arc<Pod>],
        finalizer: &str,
    ) -> (HashSet<String>, Result<(), kube::Error>) {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let results = join_all(pods.iter().map(|pod| {
            let (api, patch) = (&api, without_finalizer(pod, finalizer));
            // Each response is a whole pod, of which only the version is kept.
            async move {
                let patched = api.patch(name(&pod.metadata), &PatchParams::default(), &patch).await;
                patched.map(|patched| self.writes.record(key, &patched))
            }
        }))
        .await;
        let (mut released, mut outcome) = (HashSet::new(), Ok(()));
        for (pod, result) in pods.iter().zip(results) {
            match result {
                Ok(()) => {}
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    outcome = outcome.and(Err(error));
                    continue;
                }
            }
            released.insert(uid(&pod.metadata).to_owned());
        }
        (released, outcome)
    }

    /// Deletes pods. After an error it continues with the others.
    pub(crate) async fn delete<O>(&self, owner: &O, key: &Key, pods: &[Arc<Pod>]) -> Result<(), kube::Error>
    where
        O: Resource<DynamicType = ()>,
    {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let results = join_all(pods.iter().map(|pod| {
            let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
            let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::background() };
            let api = &api;
            async move { api.delete(name(&pod.metadata), &parameters).await.map(drop) }
        }))
        .await;
        let mut outcome = Ok(());
        for (pod, result) in pods.iter().zip(results) {
            match result {
                Ok(()) => {
                    self.writes.record_deletion(key, pod);
                    let message = format!("Deleted pod: {}", name(&pod.metadata));
                    self.recorder.event(owner, Level::Normal, "SuccessfulDelete", message);
                }
                Err(kube::Error::Api(status)) if status.code == 404 && !is_denied_by_webhook(&status) => {}
                Err(error) => {
                    let message = format!("Error deleting: {}", error_message(&error));
                    self.recorder.event(owner, Level::Warning, "FailedDelete", message);
                    outcome = Err(error);
                }
            }
        }
        outcome
    }
}

/// Queues an owner for the time when its next ready pod becomes available, which no watch reports. Call it before the steps
/// that can fail: the retry after an error, such as an exceeded quota, can be many minutes later.
pub(crate) fn queue_when_available(
    queue: &Queue<Key>,
    key: &Key,
    pods: &[Arc<Pod>],
    min_ready_seconds: Option<i32>,
    now: Timestamp,
) {
    if let Some(seconds) = next_available_seconds(pods, min_ready_seconds.unwrap_or(0), now) {
        queue.add_after(key.clone(), Duration::from_secs(seconds));
    }
}

/// Sets the condition `DisruptionTarget` of a pod and deletes it, regardless of disruption budgets.
pub(crate) async fn evict(
    client: &Client,
    pod: &Pod,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Result<(), kube::Error> {
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
        "lastTransitionTime": Time(now), "observedGeneration": pod.metadata.generation,
    });
    ignore_too_large(patch_condition(client, pod, condition).await)?;
    delete_exactly(&api_of(client, pod), &pod.metadata).await
}

pub(crate) async fn patch_condition(client: &Client, pod: &Pod, condition: Value) -> Result<(), kube::Error> {
    patch_condition_if(client, pod, json!({ "uid": pod.metadata.uid }), condition).await
}

/// Sets a condition if the pod still has the `uid` or `resourceVersion` in `preconditions`.
pub(crate) async fn patch_condition_if(
    client: &Client,
    pod: &Pod,
    preconditions: Value,
    condition: Value,
) -> Result<(), kube::Error> {
    let patch = Patch::Strategic(json!({ "metadata": preconditions, "status": { "conditions": [condition] } }));
    ignore_gone_or_changed(api_of(client, pod).patch_status(name(&pod.metadata), &PatchParams::default(), &patch).await)
}

fn api_of(client: &Client, pod: &Pod) -> Api<Pod> {
    Api::namespaced(client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default())
}

/// Number of pods that may be created at a time. `content` is one of them, or all that they are built from.
pub(crate) fn pods_at_a_time(content: &impl Serialize) -> usize {
    let bytes = serde_json::to_vec(content).map_or(BATCH_BYTES_MAX, |json| json.len());
    (BATCH_BYTES_MAX / bytes.max(1)).max(1)
}

/// A patch that removes a finalizer from this pod.
pub(crate) fn without_finalizer(pod: &Pod, finalizer: &str) -> Patch<Value> {
    let changes = json!({ "uid": uid(&pod.metadata), "$deleteFromPrimitiveList/finalizers": [finalizer] });
    Patch::Strategic(json!({ "metadata": changes }))
}

/// A pod with the content of a template, without a name.
pub(crate) fn from_template<O: Resource<DynamicType = ()>>(owner: &O, template: PodTemplateSpec) -> Pod {
    let ObjectMeta { labels, annotations, finalizers, .. } = template.metadata.unwrap_or_default();
    let metadata = ObjectMeta {
        namespace: owner.meta().namespace.clone(),
        generate_name: Some(format!("{}-", name(owner.meta()))),
        owner_references: Some(vec![controller_reference(owner)]),
        labels,
        annotations,
        finalizers,
        ..ObjectMeta::default()
    };
    Pod { metadata, spec: template.spec, status: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_only_labels_annotations_and_finalizers_of_its_template() {
        let owner: k8s_openapi::api::apps::v1::ReplicaSet = crate::testing::typed(json!({"metadata": {"name": "web"}}));
        let metadata =
            json!({"labels": {"a": "b"}, "annotations": {"c": "d"}, "finalizers": ["e"], "resourceVersion": "7"});
        let pod = json!(from_template(&owner, crate::testing::typed(json!({"metadata": metadata}))));
        let fields: std::collections::BTreeSet<_> = pod["metadata"].as_object().unwrap().keys().collect();
        assert_eq!(Vec::from_iter(fields), ["annotations", "finalizers", "generateName", "labels", "ownerReferences"]);
    }

    #[tokio::test]
    async fn a_pod_that_is_too_large_for_another_condition_is_evicted() {
        const POD: &str = "/api/v1/namespaces/a/pods/p";
        let pod = json!({"metadata": {"namespace": "a", "name": "p"}});
        let server = api_client::testing::Server::with([(POD, pod)]);
        let (own, pod) = (server.clone(), crate::testing::typed(server.get(POD).unwrap()));
        let client = crate::testing::client_with(&server, move |method, _| {
            own.fail_requests((method == "PATCH").then_some(413))
        });
        evict(&client, &pod, "", "", Timestamp::now()).await.unwrap();
        assert_eq!(server.get(POD), None);
    }
}
