//! Tests of evictions and disruption budgets.

use super::{create, until};
use anyhow::Result;
use e2e::Server;
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;

/// Creates the pod `p`, which tolerates the taint `k` for two seconds.
async fn start_pod(client: &Client) -> Result<Api<Pod>> {
    let pods = Api::default_namespaced(client.clone());
    until(&Api::<ServiceAccount>::default_namespaced(client.clone()), "default", |one| one.is_some()).await?;
    until(&Api::<Node>::all(client.clone()), "hollow-0", |one| one.is_some()).await?;
    let spec = json!({"nodeName": "hollow-0", "containers": [{"name": "c", "image": "busybox"}],
        "tolerations": [{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2}]});
    create(&pods, json!({"metadata": {"name": "p", "labels": {"app": "web"}}, "spec": spec})).await?;
    Ok(pods)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_toleration_of_a_taint_without_a_time_ends() -> Result<()> {
    let server = Server::start(1).await?;
    let pods = start_pod(&server.client().await?).await?;
    let taint = Patch::Merge(json!({"spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}}));
    Api::<Node>::all(server.client().await?).patch("hollow-0", &PatchParams::default(), &taint).await?;
    until(&pods, "p", |pod| pod.is_none_or(|pod| pod.metadata.deletion_timestamp.is_some())).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relabelled_pod_no_longer_counts_for_its_budget() -> Result<()> {
    let server = Server::start(1).await?;
    let pods = start_pod(&server.client().await?).await?;
    let budgets: Api<PodDisruptionBudget> = Api::default_namespaced(server.client().await?);
    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}});
    create(&budgets, json!({"metadata": {"name": "b"}, "spec": spec})).await?;
    let healthy = |budget: Option<&PodDisruptionBudget>| budget?.status.as_ref()?.current_healthy;
    until(&budgets, "b", |budget| healthy(budget) == Some(1)).await?;
    pods.patch("p", &PatchParams::default(), &Patch::Merge(json!({"metadata": {"labels": null}}))).await?;
    until(&budgets, "b", |budget| healthy(budget) == Some(0)).await.map(drop)
}
