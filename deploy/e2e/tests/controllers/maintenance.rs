//! Tests that the autoscaler, the migrator and the publisher of the CA work with their roles and the server's validation.

use super::{TIMEOUT, create, until};
use anyhow::{Context, Result, ensure};
use e2e::Server;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

fn has_reason(object: Option<&DynamicObject>, reason: &str) -> bool {
    let conditions = object.and_then(|object| object.data["status"]["conditions"].as_array());
    conditions.into_iter().flatten().any(|condition: &Value| condition["reason"] == reason)
}

// proves: CT-21, CT-24, CT-34
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workloads_are_scaled_objects_are_migrated_and_the_ca_is_published() -> Result<()> {
    let server = Server::start(1).await?;
    let client = server.client().await?;
    let deployments =
        Api::<DynamicObject>::default_namespaced_with(client.clone(), &ApiResource::erase::<Deployment>(&()));
    let autoscalers = Api::default_namespaced_with(client.clone(), &ApiResource::erase::<HorizontalPodAutoscaler>(&()));
    for (name, minimum) in [("small", 2), ("unmeasured", 1)] {
        let template =
            json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "busybox"}]}});
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
        create(&deployments, json!({"metadata": {"name": name}, "spec": spec})).await?;
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": name});
        let spec = json!({"scaleTargetRef": target, "minReplicas": minimum, "maxReplicas": 3});
        create(&autoscalers, json!({"metadata": {"name": name}, "spec": spec})).await?;
    }
    until(&deployments, "small", |one| one.is_some_and(|one| one.data["spec"]["replicas"] == 2)).await?;
    until(&autoscalers, "unmeasured", |one| has_reason(one, "FailedGetResourceMetric")).await?;

    let migrations = Api::all_with(client.clone(), &ApiResource::erase::<StorageVersionMigration>(&()));
    for (group, resource, end) in [("", "configmaps", "Succeeded"), ("authentication.k8s.io", "tokenreviews", "Failed")]
    {
        let spec = json!({"resource": {"group": group, "resource": resource}});
        create(&migrations, json!({"metadata": {"name": resource}, "spec": spec})).await?;
        until(&migrations, resource, |one| has_reason(one, &format!("StorageVersionMigration{end}"))).await?;
    }

    let bundles = Api::<DynamicObject>::all_with(client, &ApiResource::erase::<ClusterTrustBundle>(&()));
    let mut published = watcher(bundles.clone(), watcher::Config::default()).applied_objects().boxed();
    let bundle = tokio::time::timeout(TIMEOUT, published.try_next()).await??.context("no bundle")?;
    ensure!(bundle.data["spec"]["trustBundle"] == std::fs::read_to_string(server.data_dir().join("pki/ca.crt"))?);
    let outdated = "kubernetes.io:kube-apiserver-serving:old";
    create(&bundles, json!({"metadata": {"name": outdated}, "spec": bundle.data["spec"]})).await?;
    until(&bundles, outdated, |one| one.is_none()).await?;
    bundles.get(&bundle.name_any()).await?;
    Ok(())
}
