//! Checks all pods periodically, and deletes those that the plan returns.

use super::plan::{self, Removal};
use crate::objects::{ignore_gone_or_changed, is_finished, name};
use crate::{Context, Informers};
use api_client::Key;
use api_client::Queue;
use api_client::errors::ignore_too_large;
use api_client::worker::{self, Next};
use api_machinery::names::is_dns1123_subdomain;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Error};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "pod-garbage-collector";
/// The only key in the queue.
const ALL: Key = Key { namespace: String::new(), name: String::new() };
/// Time between two checks (kube-controller-manager: `gcCheckPeriod`).
const CHECK_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a node must be missing, since pods may be seen before their node is (kube-controller-manager:
/// `quarantineTime`).
const QUARANTINE: Duration = Duration::from_secs(40);

pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new("pod-garbage-collector");
    queue.add(ALL);
    let collector = Arc::new(Collector {
        client: (context.client_for)(NAME),
        informers: Arc::clone(&context.informers),
        missing: Mutex::default(),
    });
    worker::start(&queue, 1, &context.supervisor, move |_| {
        let collector = Arc::clone(&collector);
        async move {
            collector.collect().await;
            Ok::<_, Error>(Next::After(CHECK_PERIOD))
        }
    });
}

struct Collector {
    client: Client,
    informers: Arc<Informers>,
    /// Time at which each missing node was first seen to be missing. Only nodes that pods name are listed.
    missing: Mutex<HashMap<String, Instant>>,
}

impl Collector {
    async fn collect(&self) {
        let pods = self.informers.pods.index().list();
        let nodes = self.informers.nodes.index().list();
        let nodes: HashMap<_, _> = nodes.into_iter().map(|node| (name(&node.metadata).to_owned(), node)).collect();
        let gone = self.gone(plan::missing_nodes(&pods, &nodes)).await;
        for removal in plan::removals(&pods, &nodes, &gone) {
            // If one deletion fails, the others continue, and the next check tries it again.
            if let Err(error) = self.remove(&removal).await {
                let meta = &removal.pod.metadata;
                tracing::warn!(namespace = meta.namespace, pod = meta.name, %error, "failed to delete a pod");
            }
        }
    }

    /// Returns the missing nodes that have been missing for long enough and do not exist on the server either.
    async fn gone(&self, missing: HashSet<String>) -> HashSet<String> {
        let now = Instant::now();
        let due: Vec<String> = {
            let mut since = self.missing.lock();
            since.retain(|node, _| missing.contains(node));
            let due = |node: &String| now - *since.entry(node.clone()).or_insert(now) >= QUARANTINE;
            missing.into_iter().filter(due).collect()
        };
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut gone = HashSet::new();
        for node in due {
            // A Binding can set any text as the name, which would change the URL.
            let found =
                if is_dns1123_subdomain(&node).is_empty() { nodes.get_metadata_opt(&node).await } else { Ok(None) };
            match found {
                Ok(Some(_)) => {}
                Ok(None) => drop(gone.insert(node)),
                Err(error) => tracing::warn!(node, %error, "failed to check if a node exists; keeping its pods"),
            }
        }
        gone
    }

    async fn remove(&self, removal: &Removal) -> Result<(), Error> {
        let pod = &removal.pod;
        let pods: Api<Pod> =
            Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
        tracing::info!(
            namespace = pod.metadata.namespace,
            pod = pod.metadata.name,
            "deleting a pod that no other component deletes"
        );
        if !is_finished(pod) {
            let mut status = json!({ "phase": "Failed", "observedGeneration": pod.metadata.generation });
            if let Some(message) = removal.disruption {
                status["conditions"] = json!([{
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC", "message": message,
                    "lastTransitionTime": Time(Timestamp::now()), "observedGeneration": pod.metadata.generation,
                }]);
            }
            let patch = Patch::Strategic(json!({ "metadata": { "uid": pod.metadata.uid }, "status": status }));
            let patched = pods.patch_status(name(&pod.metadata), &PatchParams::default(), &patch).await;
            ignore_too_large(ignore_gone_or_changed(patched))?;
        }
        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let parameters = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(preconditions),
            ..DeleteParams::default()
        };
        ignore_gone_or_changed(pods.delete(name(&pod.metadata), &parameters).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;

    #[tokio::test(start_paused = true)]
    async fn a_node_with_an_invalid_name_is_gone_without_a_request() {
        let informers = Arc::clone(&crate::testing::context(&Server::default().client()).informers);
        let server = Server::default();
        let collector = Collector { client: server.client(), informers, missing: Mutex::default() };
        let names = HashSet::from(["?watch=1".to_owned(), "a/proxy/b".to_owned()]);
        assert!(collector.gone(names.clone()).await.is_empty());
        tokio::time::sleep(QUARANTINE).await;
        assert_eq!(collector.gone(names.clone()).await, names);
        assert_eq!(server.requests(), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_cannot_be_read_does_not_keep_other_pods() {
        let (server, informers) = (Server::default(), crate::testing::context(&Server::default().client()).informers);
        for (name, node) in [("first", "unreadable"), ("second", "gone")] {
            let path = format!("/api/v1/namespaces/a/pods/{name}");
            let spec = json!({"nodeName": node, "containers": []});
            server.put(&path, json!({"metadata": {"namespace": "a", "name": name}, "spec": spec}));
            informers.pods.apply(crate::testing::typed(server.get(&path).unwrap()));
        }
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |_, path| {
            own.fail_requests(path.ends_with("/unreadable").then_some(500))
        });
        let collector = Collector { client, informers, missing: Mutex::default() };
        collector.collect().await;
        tokio::time::sleep(QUARANTINE).await;
        collector.collect().await;
        let paths: Vec<_> = server.objects().into_iter().map(|(path, _)| path).collect();
        assert_eq!(paths, ["/api/v1/namespaces/a/pods/first"]);
    }

    #[tokio::test]
    async fn a_pod_that_is_too_large_for_its_final_status_is_deleted() {
        const POD: &str = "/api/v1/namespaces/a/pods/p";
        let server = Server::with([(POD, json!({"metadata": {"namespace": "a", "name": "p"}}))]);
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |method, _| {
            own.fail_requests((method == "PATCH").then_some(413))
        });
        let informers = crate::testing::context(&Server::default().client()).informers;
        let pod = Arc::new(serde_json::from_value::<Pod>(server.get(POD).unwrap()).unwrap());
        let collector = Collector { client, informers, missing: Mutex::default() };
        collector.remove(&Removal { pod, disruption: None }).await.unwrap();
        assert_eq!(server.get(POD), None);
    }
}
