//! Objects that the generators write.

use bytes::Bytes;
use serde_json::{Value, json};

/// API group of the custom resources.
pub(crate) const GROUP: &str = "load.example.com";
/// The path of CustomResourceDefinitions.
pub(crate) const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The name of the object with this number.
pub(crate) fn name(at: u64) -> String {
    format!("load-{at:08}")
}

/// A ConfigMap with a value of `value_bytes`.
pub(crate) fn config_map(name: &str, value_bytes: usize) -> Bytes {
    with_data("v1", "ConfigMap", name, value_bytes)
}

/// The definition of a custom kind with the fields of a ConfigMap, and with these CEL rules.
pub(crate) fn definition(kind: &str, rules: &[&str]) -> Bytes {
    let plural = format!("{}s", kind.to_lowercase());
    let rules: Vec<Value> = rules.iter().map(|rule| json!({ "rule": rule })).collect();
    let data =
        json!({ "type": "object", "additionalProperties": { "type": "string" }, "x-kubernetes-validations": rules });
    let schema = json!({ "openAPIV3Schema": { "type": "object", "properties": { "data": data } } });
    let object = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{plural}.{GROUP}") },
        "spec": {
            "group": GROUP, "scope": "Namespaced", "names": { "kind": kind, "plural": plural },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
        },
    });
    Bytes::from(object.to_string())
}

/// An object of a kind from [`definition`], with a value of `value_bytes`.
pub(crate) fn custom(kind: &str, name: &str, value_bytes: usize) -> Bytes {
    with_data(&format!("{GROUP}/v1"), kind, name, value_bytes)
}

/// A typical pod of a Deployment, about 6.6 KB as served. It names a scheduler that does not exist, so that scheduling
/// does not count as part of the create.
pub(crate) fn pod(name: &str) -> Bytes {
    let mut object = pod_template("1.42.0");
    (object["apiVersion"], object["kind"], object["metadata"]["name"]) = ("v1".into(), "Pod".into(), name.into());
    Bytes::from(object.to_string())
}

/// A Deployment without replicas, with the template of [`pod`] and this tag of its images.
pub(crate) fn deployment(name: &str, tag: &str) -> Bytes {
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": 0, "paused": true, "selector": { "matchLabels": { "app": "shop" } },
            "template": pod_template(tag),
        },
    });
    Bytes::from(object.to_string())
}

/// A Deployment of small pods with this tag of their image.
pub(crate) fn plain_deployment(name: &str, replicas: usize, tag: &str) -> Bytes {
    let (labels, requests) = (json!({ "app": name }), json!({ "cpu": "10m", "memory": "10Mi" }));
    let container = json!({ "name": "c", "image": format!("plain:{tag}"), "resources": { "requests": requests } });
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        },
    });
    Bytes::from(object.to_string())
}

/// A small pod to be scheduled. A container is added to `spec`.
pub(crate) fn plain_pod(name: &str, app: &str, mut spec: Value) -> Bytes {
    let requests = json!({ "cpu": "10m", "memory": "10Mi" });
    spec["containers"] = json!([{ "name": "c", "image": "plain", "resources": { "requests": requests } }]);
    let object = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": app } },
        "spec": spec,
    });
    Bytes::from(object.to_string())
}

/// A ready node with capacity for 110 pods.
pub(crate) fn node(name: &str, labels: &Value) -> Bytes {
    let capacity = json!({ "cpu": "32", "memory": "64Gi", "pods": "110" });
    let object = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "labels": labels },
        "status": { "capacity": capacity, "allocatable": capacity, "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    Bytes::from(object.to_string())
}

fn with_data(api_version: &str, kind: &str, name: &str, value_bytes: usize) -> Bytes {
    let object = json!({
        "apiVersion": api_version, "kind": kind, "metadata": { "name": name },
        "data": { "value": "x".repeat(value_bytes) },
    });
    Bytes::from(object.to_string())
}

fn pod_template(tag: &str) -> Value {
    let container = |role: &str, port: u16| {
        json!({
            "name": role, "image": format!("registry.example.com/shop/{role}:{tag}"),
            "args": ["--listen", format!("0.0.0.0:{port}"), "--log-level", "info"],
            "ports": [{ "name": "http", "containerPort": port }],
            "env": environment(role),
            "resources": {
                "requests": { "cpu": "100m", "memory": "128Mi" }, "limits": { "cpu": "500m", "memory": "256Mi" },
            },
            "readinessProbe": { "httpGet": { "path": "/ready", "port": "http" }, "periodSeconds": 5 },
            "livenessProbe": { "httpGet": { "path": "/live", "port": "http" }, "initialDelaySeconds": 10 },
            "volumeMounts": [{ "name": "config", "mountPath": "/etc/shop" }],
        })
    };
    json!({
        "metadata": {
            "labels": { "app": "shop", "tier": "frontend", "pod-template-hash": "5d4f8c7b9" },
            "annotations": { "prometheus.io/scrape": "true", "prometheus.io/port": "8080" },
        },
        "spec": {
            "schedulerName": "nobody",
            "containers": [container("server", 8080), container("sidecar", 9090)],
            "volumes": [{ "name": "config", "configMap": { "name": "shop" } }],
        },
    })
}

fn environment(role: &str) -> Vec<Value> {
    let plain = (0..3).map(|at| json!({ "name": format!("SETTING_{at}"), "value": format!("{role}-value-{at}") }));
    let field = json!({ "name": "POD_NAME", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } });
    plain.chain([field]).collect()
}
