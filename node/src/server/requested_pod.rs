//! Reads the pod that a request for logs, exec, attach or port-forward names.
//!
//! Only a few fields are decoded. A whole spec can take 100 MB and a long time, and a tenant can send many requests at once.

use super::Backend;
use crate::static_pods::mirror;
use api_client::MIRROR_ANNOTATION;
use api_client::errors::is_invalid_name;
use axum::http::StatusCode;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use kube::Resource;
use kube::api::{GetParams, ObjectMeta};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parts {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "kubernetes.io/config.mirror")]
    mirror: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    init_containers: Vec<Named>,
    containers: Vec<Named>,
    ephemeral_containers: Vec<Named>,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    init_container_statuses: Option<Vec<ContainerStatus>>,
    container_statuses: Option<Vec<ContainerStatus>>,
    ephemeral_container_statuses: Option<Vec<ContainerStatus>>,
}

/// The pod, if it is bound to this node, and whether it has the container. The pod has only its identity and the status of that
/// container. A mirror pod has the UID of its static pod.
pub(super) async fn pod_on_node(
    backend: &Backend,
    namespace: &str,
    name: &str,
    container: &str,
) -> Result<Option<(Pod, bool)>, (StatusCode, String)> {
    let Parts { metadata, spec, status } = match get(backend, namespace, name).await {
        Ok(parts) if parts.spec.node_name == backend.node_name => parts,
        Ok(_) => return Ok(None),
        // The API server denies a node access to pods of other nodes.
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => return Ok(None),
        Err(error) if is_invalid_name(&error) => return Ok(None),
        Err(error) => return Err((StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    };
    let Metadata { name, namespace, uid, annotations } = metadata;
    let original = annotations.and_then(|annotations| annotations.mirror);
    let annotations = original.map(|uid| [(MIRROR_ANNOTATION.to_owned(), uid)].into());
    let metadata = ObjectMeta { name, namespace, uid, annotations, ..ObjectMeta::default() };
    let statuses = [status.container_statuses, status.init_container_statuses, status.ephemeral_container_statuses];
    let own = statuses.into_iter().flatten().flatten().find(|one| one.name == container);
    let status = PodStatus { container_statuses: own.map(|own| vec![own]), ..PodStatus::default() };
    let containers = [spec.init_containers, spec.containers, spec.ephemeral_containers];
    let has_container = containers.into_iter().flatten().any(|one| one.name == container);
    let pod = Pod { metadata, spec: None, status: Some(status) };
    Ok(Some((mirror::resolve(backend.runtime.as_ref(), pod).await, has_container)))
}

async fn get(backend: &Backend, namespace: &str, name: &str) -> kube::Result<Parts> {
    let pods = kube::core::Request::new(Pod::url_path(&(), Some(namespace)));
    let request = pods.get(name, &GetParams::default()).map_err(kube::Error::BuildRequest)?;
    backend.client.request(request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::container_logs::tests::backend_with;
    use serde_json::json;

    #[tokio::test]
    async fn a_name_in_the_path_cannot_change_the_request_to_the_api_server() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "nodeName": "node"}});
        let backend = backend_with(pod);
        for (namespace, name, is_found) in [("n", "p", true), ("n/pods/p?", "x", false), ("n", "x/pods/p", false)] {
            let found = pod_on_node(&backend, namespace, name, "c").await.unwrap();
            assert_eq!(found.is_some(), is_found, "{namespace} {name}");
        }
    }

    #[tokio::test]
    async fn a_request_does_not_keep_the_spec_of_its_pod() {
        let spec = json!({"containers": [{"name": "c", "args": ["LARGE"]}], "volumes": [{"name": "LARGE"}], "nodeName": "node"});
        let pod = json!({"metadata": {"name": "p", "labels": {"LARGE": ""}}, "spec": spec});
        let backend = backend_with(pod);
        let found = pod_on_node(&backend, "n", "p", "c").await.unwrap().unwrap();
        assert!(!format!("{found:?}").contains("LARGE"));
    }

    #[tokio::test]
    async fn a_request_decodes_only_the_names_of_containers() {
        let container = |name| json!([{"name": name, "env": "not a list"}]);
        let spec = json!({
            "initContainers": container("i"), "containers": container("c"), "ephemeralContainers": container("e"),
            "volumes": "not a list", "nodeName": "node",
        });
        let backend = backend_with(json!({"metadata": {"name": "p"}, "spec": spec}));
        for (name, exists) in [("i", true), ("c", true), ("e", true), ("x", false)] {
            assert_eq!(pod_on_node(&backend, "n", "p", name).await.unwrap().unwrap().1, exists, "{name}");
        }
    }

    #[tokio::test]
    async fn a_request_keeps_only_the_mirror_annotation_and_the_status_of_its_container() {
        let metadata = json!({"name": "p", "annotations": {MIRROR_ANNOTATION: "static", "LARGE": ""}});
        let status = json!({"containerStatuses": [{"name": "LARGE"}], "initContainerStatuses": [{"name": "i"}]});
        let backend = backend_with(json!({"metadata": metadata, "spec": {"nodeName": "node"}, "status": status}));
        let (pod, _) = pod_on_node(&backend, "n", "p", "i").await.unwrap().unwrap();
        assert!(!format!("{pod:?}").contains("LARGE"));
        assert_eq!(mirror::original(&pod), Some("static"));
        assert_eq!(pod.status.unwrap().container_statuses.unwrap()[0].name, "i");
    }
}
