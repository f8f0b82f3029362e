//! Quotas and the protection of storage need admission and a controller together.

use super::{create, until};
use anyhow::{Result, ensure};
use e2e::Server;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, ResourceQuota, ServiceAccount};
use kube::Api;
use kube::api::DeleteParams;
use serde_json::{Value, json};

fn used(quota: Option<&ResourceQuota>, resource: &str) -> Option<String> {
    Some(quota?.status.as_ref()?.used.as_ref()?.get(resource)?.0.clone())
}

fn pod(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

// proves: EX-18, CT-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_objects_release_capacity_of_a_quota() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let quotas: Api<ResourceQuota> = Api::namespaced(client.clone(), "default");
    let (pods, maps) =
        (Api::<Pod>::namespaced(client.clone(), "default"), Api::<ConfigMap>::namespaced(client.clone(), "default"));
    until(&Api::<ServiceAccount>::namespaced(client, "default"), "default", |account| account.is_some()).await?;
    create(&maps, json!({"metadata": {"name": "before"}})).await?;
    let hard = json!({"requests.cpu": "1", "count/configmaps": "3"});
    create(&quotas, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await?;
    // The namespace also has the ConfigMap with the cluster CA.
    until(&quotas, "q", |quota| used(quota, "count/configmaps").as_deref() == Some("2")).await?;
    let spec = json!({"terminationGracePeriodSeconds": 0,
        "containers": [{"name": "c", "image": "busybox", "resources": {"requests": {"cpu": "600m"}}}]});
    create(&pods, pod("a", &spec)).await?;
    create(&maps, json!({"metadata": {"name": "after"}})).await?;
    let Err(error) = create(&pods, pod("b", &spec)).await else { anyhow::bail!("the quota was exceeded") };
    let text = "exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=600m, limited: requests.cpu=1";
    ensure!(error.to_string().contains(text), "{error}");
    ensure!(create(&maps, json!({"metadata": {"name": "more"}})).await.is_err(), "too many config maps");
    pods.delete("a", &DeleteParams::default()).await?;
    maps.delete("before", &DeleteParams::default()).await?;
    let freed = |quota: Option<&ResourceQuota>| {
        (used(quota, "requests.cpu").as_deref(), used(quota, "count/configmaps").as_deref()) == (Some("0"), Some("2"))
    };
    until(&quotas, "q", freed).await?;
    create(&pods, pod("b", &spec)).await?;
    Ok(())
}

// proves: EX-21, CT-29
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_claim_waits_for_the_pod_that_uses_it() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), "default");
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    until(&Api::<ServiceAccount>::namespaced(client, "default"), "default", |account| account.is_some()).await?;
    for name in ["used", "free"] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        create(&claims, json!({"metadata": {"name": name}, "spec": spec})).await?;
    }
    let spec = json!({"nodeName": "hollow-0", "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "busybox"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "used"}}]});
    create(&pods, pod("p", &spec)).await?;
    claims.delete("used", &DeleteParams::default()).await?;
    claims.delete("free", &DeleteParams::default()).await?;
    until(&claims, "free", |claim| claim.is_none()).await?;
    ensure!(claims.get("used").await?.metadata.deletion_timestamp.is_some());
    pods.delete("p", &DeleteParams::default()).await?;
    until(&claims, "used", |claim| claim.is_none()).await?;
    Ok(())
}
