//! Finds the API objects that a pod refers to. The Node authorizer allows the pod's node to read them; a mirror pod may not
//! refer to any.

use crate::resources::pod_spec::volumes::claim_prefix;
use crate::resources::value::{has, list, text};
use api_machinery::value;
use serde_json::Value;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// For each type of volume, the field with the name of a Secret.
const VOLUME_SECRETS: &[&[&str]] = &[
    &["azureFile", "secretName"],
    &["cephfs", "secretRef", "name"],
    &["cinder", "secretRef", "name"],
    &["csi", "nodePublishSecretRef", "name"],
    &["flexVolume", "secretRef", "name"],
    &["iscsi", "secretRef", "name"],
    &["rbd", "secretRef", "name"],
    &["scaleIO", "secretRef", "name"],
    &["secret", "secretName"],
    &["storageos", "secretRef", "name"],
];

/// Types of volumes that refer to an API object, and the description of the object in kube-apiserver's messages.
const VOLUME_REFERENCES: &[(&str, &str)] = &[
    ("configMap", "configmaps (via configmap volumes)"),
    ("secret", "secrets (via secret volumes)"),
    ("csi", "csidrivers (via CSI volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
    ("azureFile", "secrets (via azureFile volumes)"),
];

/// The same for sources of projected volumes.
const PROJECTED_REFERENCES: &[(&str, &str)] = &[
    ("configMap", "configmaps (via projected volumes)"),
    ("secret", "secrets (via projected volumes)"),
    ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];

/// Resources that a pod refers to by name, all in its own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Referenced {
    ConfigMap,
    PersistentVolumeClaim,
    Secret,
    ServiceAccount,
}

/// All references by name, possibly with duplicates.
pub(crate) fn references(pod: &Value) -> Vec<(Referenced, String)> {
    let mut found = Vec::new();
    let mut add = |kind, name: &str| {
        if !name.is_empty() {
            found.push((kind, name.to_owned()));
        }
    };
    let spec = &pod["spec"];
    add(Referenced::ServiceAccount, text(spec, "serviceAccountName"));
    for secret in list(spec, "imagePullSecrets") {
        add(Referenced::Secret, text(secret, "name"));
    }
    for container in CONTAINER_LISTS.into_iter().flat_map(|key| list(spec, key)) {
        for source in list(container, "envFrom") {
            add(Referenced::ConfigMap, text(&source["configMapRef"], "name"));
            add(Referenced::Secret, text(&source["secretRef"], "name"));
        }
        for source in list(container, "env").iter().map(|variable| &variable["valueFrom"]) {
            add(Referenced::ConfigMap, text(&source["configMapKeyRef"], "name"));
            add(Referenced::Secret, text(&source["secretKeyRef"], "name"));
        }
    }
    for volume in list(spec, "volumes") {
        for path in VOLUME_SECRETS {
            add(Referenced::Secret, value::str_or_empty(volume, path));
        }
        add(Referenced::ConfigMap, text(&volume["configMap"], "name"));
        for source in list(&volume["projected"], "sources") {
            add(Referenced::ConfigMap, text(&source["configMap"], "name"));
            add(Referenced::Secret, text(&source["secret"], "name"));
        }
        add(Referenced::PersistentVolumeClaim, text(&volume["persistentVolumeClaim"], "claimName"));
        if has(volume, "ephemeral") {
            // The claim created for an ephemeral volume is named after the pod and the volume.
            let claim = format!("{}-{}", claim_prefix(pod), text(volume, "name"));
            add(Referenced::PersistentVolumeClaim, &claim);
        }
    }
    found
}

/// The first object that the pod needs from the API, as named in kube-apiserver's messages. `None` for a pod that a kubelet
/// can run without the API.
pub(crate) fn first_reference(pod: &Value) -> Option<&'static str> {
    let named = references(pod);
    let by_name = [
        (Referenced::ServiceAccount, "serviceaccounts"),
        (Referenced::Secret, "secrets"),
        (Referenced::ConfigMap, "configmaps"),
    ];
    if let Some((_, resource)) = by_name.into_iter().find(|(wanted, _)| named.iter().any(|(kind, _)| kind == wanted)) {
        return Some(resource);
    }
    let spec = &pod["spec"];
    if !list(spec, "resourceClaims").is_empty() {
        return Some("resourceclaims");
    }
    let first = |object: &Value, known: &[(&str, &'static str)]| {
        known.iter().find(|(field, _)| has(object, field)).map(|(_, resource)| *resource)
    };
    list(spec, "volumes").iter().find_map(|volume| {
        let sources = list(&volume["projected"], "sources").iter();
        first(volume, VOLUME_REFERENCES).or_else(|| sources.clone().find_map(|one| first(one, PROJECTED_REFERENCES)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(spec: Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": spec})
    }

    // proves: SE-11
    #[test]
    fn all_references_by_name_are_found() {
        let secret = |name: &str| (Referenced::Secret, name.to_owned());
        let map = |name: &str| (Referenced::ConfigMap, name.to_owned());
        let claim = |name: &str| (Referenced::PersistentVolumeClaim, name.to_owned());
        let by_ref = |source: &str| json!({"volumes": [{"name": "v", source: {"secretRef": {"name": "s"}}}]});
        let container = |list: &str| json!({list: [{"envFrom": [{"secretRef": {"name": "s"}}]}]});
        let value_from = |source: Value| json!({"containers": [{"env": [{"name": "a", "valueFrom": source}]}]});
        let projected = |source: Value| json!({"volumes": [{"name": "v", "projected": {"sources": [source]}}]});
        let volume = |source: &str, content: Value| json!({"volumes": [{"name": "v", source: content}]});
        let account = (Referenced::ServiceAccount, "a".to_owned());
        for (spec, want) in [
            (json!({"serviceAccountName": "a"}), vec![account]),
            (json!({"imagePullSecrets": [{"name": "s"}, {"name": "t"}, {}]}), vec![secret("s"), secret("t")]),
            (container("containers"), vec![secret("s")]),
            (container("initContainers"), vec![secret("s")]),
            (container("ephemeralContainers"), vec![secret("s")]),
            (json!({"containers": [{"envFrom": [{"configMapRef": {"name": "m"}}]}]}), vec![map("m")]),
            (value_from(json!({"secretKeyRef": {"name": "s", "key": "k"}})), vec![secret("s")]),
            (value_from(json!({"configMapKeyRef": {"name": "m", "key": "k"}})), vec![map("m")]),
            (projected(json!({"secret": {"name": "s"}})), vec![secret("s")]),
            (projected(json!({"configMap": {"name": "m"}})), vec![map("m")]),
            (volume("secret", json!({"secretName": "s"})), vec![secret("s")]),
            (volume("azureFile", json!({"secretName": "s"})), vec![secret("s")]),
            (volume("csi", json!({"nodePublishSecretRef": {"name": "s"}})), vec![secret("s")]),
            (by_ref("cephfs"), vec![secret("s")]),
            (by_ref("cinder"), vec![secret("s")]),
            (by_ref("flexVolume"), vec![secret("s")]),
            (by_ref("iscsi"), vec![secret("s")]),
            (by_ref("rbd"), vec![secret("s")]),
            (by_ref("scaleIO"), vec![secret("s")]),
            (by_ref("storageos"), vec![secret("s")]),
            (volume("configMap", json!({"name": "m"})), vec![map("m")]),
            (volume("persistentVolumeClaim", json!({"claimName": "c"})), vec![claim("c")]),
            (volume("ephemeral", json!({"volumeClaimTemplate": {}})), vec![claim("p-v")]),
            (volume("hostPath", json!({"path": "/x"})), vec![]),
        ] {
            assert_eq!(references(&pod(spec.clone())), want, "{spec}");
        }
    }

    // proves: EX-24
    #[test]
    fn the_first_api_object_that_a_pod_needs_is_found() {
        let volume = |source: &str| json!({"volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", source: {}}]});
        let projected = |source: &str| json!({"volumes": [{"name": "v", "projected": {"sources": [{source: {}}]}}]});
        for (spec, want) in [
            (json!({"serviceAccountName": "a"}), Some("serviceaccounts")),
            (json!({"imagePullSecrets": [{"name": "s"}]}), Some("secrets")),
            (json!({"containers": [{"envFrom": [{"configMapRef": {"name": "m"}}]}]}), Some("configmaps")),
            (json!({"resourceClaims": [{"name": "c"}]}), Some("resourceclaims")),
            (volume("persistentVolumeClaim"), Some("persistentvolumeclaims")),
            (volume("ephemeral"), Some("persistentvolumeclaims (via ephemeral volumes)")),
            (volume("csi"), Some("csidrivers (via CSI volumes)")),
            (volume("glusterfs"), Some("endpoints (via glusterFS volumes)")),
            (volume("secret"), Some("secrets (via secret volumes)")),
            (projected("serviceAccountToken"), Some("serviceaccounts (via projected volumes)")),
            (projected("clusterTrustBundle"), Some("clustertrustbundles")),
            (projected("downwardAPI"), None),
            (volume("hostPath"), None),
        ] {
            assert_eq!(first_reference(&pod(spec.clone())), want, "{spec}");
        }
    }
}
