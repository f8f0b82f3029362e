//! Tests of scheduling decisions that need several writes.

use super::{create, release, until};
use anyhow::{Context, Result, ensure};
use e2e::Server;
use k8s_openapi::api::core::v1::{Pod, PodCondition, ServiceAccount};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::Api;
use serde_json::json;

fn is_bound(pod: Option<&Pod>) -> bool {
    condition(pod, "PodScheduled").is_some_and(|condition| condition.status == "True")
}

fn condition<'a>(pod: Option<&'a Pod>, type_: &str) -> Option<&'a PodCondition> {
    pod?.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == type_)
}

// proves: SC-07, SC-10
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_preempts_another_and_attracts_a_waiting_one() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    until(&Api::<ServiceAccount>::default_namespaced(client.clone()), "default", |one| one.is_some()).await?;
    create(&Api::<PriorityClass>::all(client), json!({"metadata": {"name": "high"}, "value": 10})).await?;
    let containers = json!([{"name": "c", "image": "busybox"}]);
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "vip"}}});
    for (name, kind) in [("victim", "podAntiAffinity"), ("follower", "podAffinity")] {
        let affinity = json!({kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        let spec = json!({"containers": containers, "affinity": affinity, "terminationGracePeriodSeconds": 1});
        create(&pods, json!({"metadata": {"name": name, "finalizers": ["example.com/keep"]}, "spec": spec})).await?;
    }
    until(&pods, "victim", is_bound).await?;
    let follower = until(&pods, "follower", |pod| condition(pod, "PodScheduled").is_some()).await?;
    ensure!(!is_bound(follower.as_ref()), "{follower:?}");

    let spec = json!({"containers": containers, "priorityClassName": "high"});
    create(&pods, json!({"metadata": {"name": "vip", "labels": {"app": "vip"}}, "spec": spec})).await?;
    let victim = until(&pods, "victim", |pod| pod.is_some_and(|pod| pod.metadata.deletion_timestamp.is_some())).await?;
    let disruption = condition(victim.as_ref(), "DisruptionTarget").context("no condition")?;
    ensure!(disruption.reason.as_deref() == Some("PreemptionByScheduler"), "{disruption:?}");
    release(&pods, "victim").await?;
    let status = until(&pods, "vip", is_bound).await?.and_then(|pod| pod.status).context("no status")?;
    ensure!(status.nominated_node_name.is_none(), "the binding ends the nomination: {status:?}");
    until(&pods, "follower", is_bound).await?;
    Ok(())
}
