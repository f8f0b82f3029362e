//! Tests of scheduling decisions that need several writes.

use super::{create, release, until};
use anyhow::{Context, Result, ensure};
use e2e::Server;
use k8s_openapi::api::core::v1::{Node, Pod, PodCondition, ServiceAccount};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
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

// proves: SC-13, CT-33
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_passes_from_an_ended_pod_to_the_next_which_its_taint_evicts() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    until(&Api::<ServiceAccount>::default_namespaced(client.clone()), "default", |one| one.is_some()).await?;
    let api = |kind: &str| -> Api<DynamicObject> {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("resource.k8s.io", "v1", kind));
        match kind {
            "ResourceClaim" | "ResourceClaimTemplate" => Api::default_namespaced_with(client.clone(), &resource),
            _ => Api::all_with(client.clone(), &resource),
        }
    };
    let add = async |kind: &str, spec| create(&api(kind), json!({"metadata": {"name": "gpu"}, "spec": spec})).await;
    // The node has no agent, so that the test ends its pods.
    create(
        &Api::<Node>::all(client.clone()),
        json!({"metadata": {"name": "n"}, "status": {"allocatable": {"pods": "9"}}}),
    )
    .await?;
    let config = json!([{"opaque": {"driver": "d.io", "parameters": {"a": 1}}}]);
    add("DeviceClass", json!({"selectors": [{"cel": {"expression": "device.driver == 'd.io'"}}], "config": config}))
        .await?;
    let pool = json!({"name": "n", "generation": 1, "resourceSliceCount": 1});
    add(
        "ResourceSlice",
        json!({"driver": "d.io", "nodeName": "n", "pool": pool, "devices": [{"name": "only"}, {"name": "other"}]}),
    )
    .await?;
    let requests = ["r", "s"].map(|name| json!({"name": name, "exactly": {"deviceClassName": "gpu"}}));
    add("ResourceClaimTemplate", json!({"spec": {"devices": {"requests": requests}}})).await?;
    let spec = json!({"containers": [{"name": "c", "image": "busybox"}], "tolerations": [{"operator": "Exists"}],
        "resourceClaims": [{"name": "x", "resourceClaimTemplateName": "gpu"}]});
    create(&pods, json!({"metadata": {"name": "first"}, "spec": spec})).await?;
    let first = until(&pods, "first", is_bound).await?;
    let claim =
        first.and_then(|pod| pod.status?.resource_claim_statuses?.pop()?.resource_claim_name).context("no claim")?;
    let status = api("ResourceClaim").get(&claim).await?.data["status"].take();
    ensure!(
        status["allocation"]["devices"]["results"][0]["device"] == "only"
            && status["reservedFor"][0]["name"] == "first"
    );
    ensure!(status["allocation"]["devices"]["config"][0]["requests"] == json!(["r", "s"]), "{status}");
    ensure!(status["allocation"]["allocationTimestamp"].is_string(), "{status}");

    create(&pods, json!({"metadata": {"name": "second"}, "spec": spec})).await?;
    let message =
        |pod: Option<&Pod>| condition(pod, "PodScheduled").and_then(|one| one.message.clone()).unwrap_or_default();
    until(&pods, "second", |pod| message(pod).contains("2 cannot allocate all claims")).await?;
    pods.patch_status("first", &PatchParams::default(), &Patch::Merge(json!({"status": {"phase": "Succeeded"}})))
        .await?;
    until(&api("ResourceClaim"), &claim, |claim| claim.is_none()).await?;
    until(&pods, "second", is_bound).await?;

    add("DeviceTaintRule", json!({"deviceSelector": {"device": "only"}, "taint": {"key": "k", "effect": "NoExecute"}}))
        .await?;
    until(&pods, "second", |pod| condition(pod, "DisruptionTarget").is_some()).await?;
    let is_complete = |rule: &DynamicObject| rule.data["status"]["conditions"][0]["reason"] == "Completed";
    until(&api("DeviceTaintRule"), "gpu", |rule| rule.is_some_and(is_complete)).await?;
    Ok(())
}
