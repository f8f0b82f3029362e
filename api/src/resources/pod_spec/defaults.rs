//! Defaults of a PodSpec, for pods and templates.

use crate::resources::core::persistent_volume_claim::default_claim_spec;
use crate::resources::pod_spec::images::default_pull_policy;
use crate::resources::value::{
    canonical_quantities, canonical_quantity, child, default_absent, default_zero, drop_zero, existing_mut, has,
    items_mut, list, remove, text,
};
use serde_json::{Value, json};

/// Fields that kube-apiserver omits if they have their zero value.
const SPEC_ZEROS: &[&str] = &[
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostname",
    "nodeName",
    "priorityClassName",
    "serviceAccountName",
    "subdomain",
];
const CONTAINER_ZEROS: &[&str] = &["stdin", "stdinOnce", "tty", "workingDir"];
const PORT_ZEROS: &[&str] = &["hostIP", "hostPort", "name"];
const MOUNT_ZEROS: &[&str] = &["readOnly", "subPath", "subPathExpr"];

/// Default mode of files in secret, config map, downward API and projected volumes.
const DEFAULT_MODE: i64 = 0o644;
/// Default lifetime of a projected service account token.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;
/// Default termination grace period.
const DEFAULT_GRACE_SECONDS: i64 = 30;
/// Further containers get no defaults, which can multiply their memory by four. A pod with so many is too large to be stored.
const DEFAULTED_CONTAINERS_MAX: usize = 16_384;
/// A volume with more sources gets no defaults, which need a map for each source. It is invalid with more than one.
const DEFAULTED_SOURCES_MAX: usize = 2;

/// Sets the same defaults as kube-apiserver, and removes fields whose feature gate is off by default.
pub(crate) fn default_pod_spec(spec: &mut Value) {
    remove(spec, "evictionResponders");
    default_zero(spec, "dnsPolicy", "ClusterFirst");
    default_zero(spec, "restartPolicy", "Always");
    default_zero(spec, "schedulerName", "default-scheduler");
    default_absent(spec, "securityContext", json!({}));
    default_absent(spec, "terminationGracePeriodSeconds", DEFAULT_GRACE_SECONDS);
    if text(spec, "serviceAccountName").is_empty() && !text(spec, "serviceAccount").is_empty() {
        let name = spec["serviceAccount"].clone();
        default_zero(spec, "serviceAccountName", name);
    }
    mirror_service_account(spec);
    for volume in items_mut(spec, "volumes") {
        default_volume(volume);
    }
    let mut containers_left = DEFAULTED_CONTAINERS_MAX;
    for key in ["initContainers", "containers", "ephemeralContainers"] {
        for container in items_mut(spec, key).take(containers_left) {
            default_container(container);
            containers_left -= 1;
        }
    }
    canonical_quantities(spec, "overhead");
    drop_zero(spec, SPEC_ZEROS);
}

/// Copies `serviceAccountName` to the deprecated field `serviceAccount`.
pub(crate) fn mirror_service_account(spec: &mut Value) {
    let name = text(spec, "serviceAccountName").to_owned();
    if let Some(map) = spec.as_object_mut() {
        if name.is_empty() {
            map.remove("serviceAccount");
        } else {
            map.insert("serviceAccount".to_owned(), Value::String(name));
        }
    }
}

/// Sets the host ports of a pod in the host network, which equal the container ports.
pub(crate) fn default_host_ports(spec: &mut Value) {
    for key in ["containers", "initContainers"] {
        for container in items_mut(spec, key) {
            for port in items_mut(container, "ports") {
                let number = port["containerPort"].clone();
                if number.as_i64().is_some_and(|number| number != 0) {
                    default_zero(port, "hostPort", number);
                }
            }
        }
    }
}

/// Sets missing requests to the limits. Only done for pods, not for templates.
pub(crate) fn default_requests(spec: &mut Value) {
    for key in ["containers", "initContainers"] {
        for container in items_mut(spec, key) {
            let Some(resources) = existing_mut(container, "resources") else { continue };
            let Some(limits) = resources["limits"].as_object() else { continue };
            let missing: Vec<(String, Value)> = limits
                .iter()
                .filter(|(name, _)| !has(&resources["requests"], name))
                .map(|(name, limit)| (name.clone(), limit.clone()))
                .collect();
            if let Some(requests) = child(resources, "requests") {
                for (name, limit) in missing {
                    default_absent(requests, &name, limit);
                }
            }
        }
    }
}

fn default_container(container: &mut Value) {
    if let Some(lifecycle) = existing_mut(container, "lifecycle")
        && has(lifecycle, "stopSignal")
    {
        remove(lifecycle, "stopSignal");
        if !has(lifecycle, "postStart") && !has(lifecycle, "preStop") {
            remove(container, "lifecycle");
        }
    }
    if text(container, "imagePullPolicy").is_empty() {
        let policy = default_pull_policy(text(container, "image"));
        default_zero(container, "imagePullPolicy", policy);
    }
    default_zero(container, "terminationMessagePath", "/dev/termination-log");
    default_zero(container, "terminationMessagePolicy", "File");
    if !has(container, "resources") {
        default_absent(container, "resources", json!({}));
    }
    drop_zero(container, CONTAINER_ZEROS);
    for (name, value) in container.as_object_mut().into_iter().flatten() {
        default_container_field(name, value);
    }
}

fn default_container_field(name: &str, value: &mut Value) {
    match (name, value) {
        ("resources", resources) => {
            canonical_quantities(resources, "limits");
            canonical_quantities(resources, "requests");
        }
        ("ports", Value::Array(ports)) => {
            for port in ports {
                default_zero(port, "protocol", "TCP");
                drop_zero(port, PORT_ZEROS);
            }
        }
        ("volumeMounts", Value::Array(mounts)) => mounts.iter_mut().for_each(|mount| drop_zero(mount, MOUNT_ZEROS)),
        ("env", Value::Array(variables)) => {
            for variable in variables {
                if let Some(source) = existing_mut(variable, "valueFrom") {
                    default_field_sources(source);
                }
                drop_zero(variable, &["value"]);
            }
        }
        ("livenessProbe" | "readinessProbe" | "startupProbe", probe) => default_probe(probe),
        ("lifecycle", lifecycle) => {
            for key in ["postStart", "preStop"] {
                if let Some(http) = existing_mut(lifecycle, key).and_then(|handler| existing_mut(handler, "httpGet")) {
                    default_http(http);
                }
            }
        }
        _ => {}
    }
}

fn default_probe(probe: &mut Value) {
    default_zero(probe, "timeoutSeconds", 1);
    default_zero(probe, "periodSeconds", 10);
    default_zero(probe, "successThreshold", 1);
    default_zero(probe, "failureThreshold", 3);
    drop_zero(probe, &["initialDelaySeconds"]);
    if let Some(http) = existing_mut(probe, "httpGet") {
        default_http(http);
    }
    if let Some(grpc) = existing_mut(probe, "grpc") {
        default_absent(grpc, "service", "");
    }
}

fn default_http(http: &mut Value) {
    default_zero(http, "path", "/");
    default_zero(http, "scheme", "HTTP");
}

/// Sets defaults of `fieldRef` and `resourceFieldRef`.
fn default_field_sources(source: &mut Value) {
    if let Some(field) = existing_mut(source, "fieldRef") {
        default_zero(field, "apiVersion", "v1");
    }
    if let Some(resource) = existing_mut(source, "resourceFieldRef") {
        default_absent(resource, "divisor", "0");
        if let Some(divisor) = resource.get_mut("divisor") {
            canonical_quantity(divisor);
        }
    }
}

fn default_volume(volume: &mut Value) {
    let fields = volume.as_object().into_iter().flatten();
    let sources = fields.filter(|(key, value)| *key != "name" && !value.is_null()).count();
    if sources > DEFAULTED_SOURCES_MAX {
        return;
    }
    if sources == 0 {
        default_absent(volume, "emptyDir", json!({}));
    }
    if let Some(size) = existing_mut(volume, "emptyDir").and_then(|source| source.get_mut("sizeLimit")) {
        canonical_quantity(size);
    }
    for key in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(source) = existing_mut(volume, key) {
            default_absent(source, "defaultMode", DEFAULT_MODE);
        }
    }
    if let Some(source) = existing_mut(volume, "downwardAPI") {
        items_mut(source, "items").for_each(default_field_sources);
    }
    if let Some(projected) = existing_mut(volume, "projected") {
        if list(projected, "sources").is_empty() {
            default_absent(projected, "sources", json!([]));
        }
        for source in items_mut(projected, "sources") {
            if let Some(downward) = existing_mut(source, "downwardAPI") {
                items_mut(downward, "items").for_each(default_field_sources);
            }
            if let Some(token) = existing_mut(source, "serviceAccountToken") {
                default_absent(token, "expirationSeconds", DEFAULT_TOKEN_SECONDS);
            }
        }
    }
    default_source(volume);
    if let Some(image) = existing_mut(volume, "image") {
        let policy = default_pull_policy(text(image, "reference"));
        default_zero(image, "pullPolicy", policy);
    }
    if let Some(template) =
        existing_mut(volume, "ephemeral").and_then(|source| existing_mut(source, "volumeClaimTemplate"))
    {
        default_absent(template, "metadata", json!({}));
        if let Some(claim) = child(template, "spec") {
            default_claim_spec(claim);
        }
    }
}

/// Sets the defaults of the types of storage that pods and PersistentVolumes have in common.
pub(crate) fn default_source(volume: &mut Value) {
    if let Some(host_path) = existing_mut(volume, "hostPath") {
        default_absent(host_path, "type", "");
    }
    if let Some(iscsi) = existing_mut(volume, "iscsi") {
        default_zero(iscsi, "iscsiInterface", "default");
    }
    if let Some(rbd) = existing_mut(volume, "rbd") {
        default_zero(rbd, "pool", "rbd");
        default_zero(rbd, "user", "admin");
        default_zero(rbd, "keyring", "/etc/ceph/keyring");
    }
    if let Some(disk) = existing_mut(volume, "scaleIO") {
        default_zero(disk, "storageMode", "ThinProvisioned");
        default_zero(disk, "fsType", "xfs");
    }
    if let Some(disk) = existing_mut(volume, "azureDisk") {
        default_absent(disk, "cachingMode", "ReadWrite");
        default_absent(disk, "kind", "Shared");
        default_absent(disk, "fsType", "ext4");
        default_absent(disk, "readOnly", false);
    }
}
