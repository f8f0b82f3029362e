//! Creates the default StorageClass of a cluster.

use super::NAME;
use api_client::volumes::annotation;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;

/// Name of the class, as in k3s: charts refer to it.
const CLASS: &str = "local-path";
const SYSTEM_NAMESPACE: &str = "kube-system";
/// Annotation of the system namespace. If it is set, the class was created before.
const CREATED: &str = "raftsman.io/default-storage-class";
/// Annotations of a default class; the second one is deprecated.
const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Creates the class once per cluster, so that it does not come back after an administrator has deleted it. It is the default
/// unless the cluster has one already: the newest default class would get all new claims.
///
/// # Errors
/// A request failed. Another call continues from there.
pub async fn create_class(client: &Client) -> Result<(), kube::Error> {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    if annotation(&namespaces.get(SYSTEM_NAMESPACE).await?, CREATED).is_some() {
        return Ok(());
    }
    let classes: Api<StorageClass> = Api::all(client.clone());
    let is_default = |class: &StorageClass| IS_DEFAULT.iter().any(|name| annotation(class, name) == Some("true"));
    let has_default = classes.list(&ListParams::default()).await?.iter().any(is_default);
    let class = json!({
        "metadata": { "name": CLASS, "annotations": { (IS_DEFAULT[0]): (!has_default).to_string() } },
        "provisioner": NAME, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
    });
    let class: StorageClass = serde_json::from_value(class).map_err(kube::Error::SerdeError)?;
    match classes.create(&PostParams::default(), &class).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        outcome => drop(outcome?),
    }
    let created = Patch::Merge(json!({"metadata": {"annotations": {CREATED: CLASS}}}));
    namespaces.patch(SYSTEM_NAMESPACE, &PatchParams::default(), &created).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;

    #[tokio::test]
    async fn a_deleted_class_stays_deleted() {
        let path = "/apis/storage.k8s.io/v1/storageclasses/local-path";
        let server = Server::with([("/api/v1/namespaces/kube-system", json!({"metadata": {"name": "kube-system"}}))]);
        create_class(&server.client()).await.unwrap();
        assert_eq!(server.get(path).expect("created")["provisioner"], NAME);
        server.remove(path);
        create_class(&server.client()).await.unwrap();
        assert_eq!(server.get(path), None);
    }

    #[tokio::test]
    async fn an_existing_default_class_stays_the_default() {
        let name = "storageclass.kubernetes.io/is-default-class";
        for (other, own) in [("true", "false"), ("false", "true")] {
            let disk = json!({"metadata": {"name": "disk", "annotations": {name: other}}, "provisioner": "disk"});
            let server = Server::with([
                ("/api/v1/namespaces/kube-system", json!({"metadata": {"name": "kube-system"}})),
                ("/apis/storage.k8s.io/v1/storageclasses/disk", disk),
            ]);
            create_class(&server.client()).await.unwrap();
            let class = server.get("/apis/storage.k8s.io/v1/storageclasses/local-path").expect("created");
            assert_eq!(class["metadata"]["annotations"][name], own);
        }
    }
}
