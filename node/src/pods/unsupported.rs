//! Rejects pods that use features which the agent does not support, so that no pod runs incorrectly.
//!
//! A pod is rejected only if a kubelet rejects it, too, or if it would run incorrectly. The code lists every field of the
//! API's types, without `..`: if a new version of the API adds a field, this does not compile until the field is handled.
//! The comments name the module that handles each field.

pub(super) mod container;
mod volume;

use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, PodSpec};

/// The reason why a pod is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The kubelet's reason if the kubelet rejects the pod, too, otherwise `UnsupportedPodSpec`.
    pub reason: String,
    pub message: String,
}

impl Rejection {
    pub(crate) fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into() }
    }

    /// Rejects a pod for a feature that the agent does not have.
    pub(super) fn unsupported(what: impl std::fmt::Display) -> Self {
        Self::new("UnsupportedPodSpec", format!("this node agent does not support {what}"))
    }
}

/// Returns the reason why the pod cannot run, for its first unsupported field.
pub fn unsupported(pod: &Pod) -> Option<Rejection> {
    pod.spec.as_ref().and_then(|spec| of_pod(spec).err())
}

fn of_pod(spec: &PodSpec) -> Result<(), Rejection> {
    let PodSpec {
        // Handled by the API server: admission, defaults, the lifecycle of the object.
        automount_service_account_token: _,
        eviction_responders: _,
        priority: _,
        service_account: _,
        service_account_name: _,
        // Handled by the scheduler and the controllers that evict pods.
        affinity: _,
        node_name: _,
        node_selector: _,
        preemption_policy: _,
        scheduler_name: _,
        scheduling_gates: _,
        scheduling_group: _,
        tolerations: _,
        topology_spread_constraints: _,
        // `plan` and `status`.
        active_deadline_seconds: _,
        readiness_gates: _,
        restart_policy: _,
        // `worker`.
        host_users: _,
        image_pull_secrets: _,
        runtime_class_name: _,
        termination_grace_period_seconds: _,
        // `config` and `container_setup`.
        dns_config: _,
        dns_policy: _,
        enable_service_links: _,
        host_aliases: _,
        host_ipc: _,
        host_network: _,
        host_pid: _,
        hostname: _,
        hostname_override: _,
        priority_class_name: _,
        set_hostname_as_fqdn: _,
        share_process_namespace: _,
        subdomain: _,
        // `resources`.
        overhead: _,
        resources: _,
        // `hardware`.
        resource_claims: _,
        // The worker checks them when it starts them, since the pod must not fail.
        ephemeral_containers: _,
        // Checked below.
        containers,
        init_containers,
        os,
        security_context,
        volumes,
    } = spec;
    if os.as_ref().is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(Rejection::new("PodOSNotSupported", message));
    }
    security_context.iter().for_each(security);
    volumes.iter().flatten().try_for_each(volume::check)?;
    containers.iter().chain(init_containers.iter().flatten()).try_for_each(container::check)
}

/// All fields are supported. They are listed so that a new one causes a compile error.
fn security(context: &PodSecurityContext) {
    let PodSecurityContext {
        // `container_setup::security`.
        app_armor_profile: _,
        run_as_group: _,
        run_as_non_root: _,
        run_as_user: _,
        se_linux_options: _,
        seccomp_profile: _,
        supplemental_groups: _,
        // `container_setup::storage`. The change policy matters only for volumes that exist before the pod.
        fs_group: _,
        fs_group_change_policy: _,
        // Volumes of this agent have no labels that could change.
        se_linux_change_policy: _,
        // For Windows; ignored on Linux.
        windows_options: _,
        // `worker::runtime_features`.
        supplemental_groups_policy: _,
        // `admission::sysctls`.
        sysctls: _,
    } = context;
}

fn is_empty<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn check(spec: Value) -> Option<Rejection> {
        let mut object = json!({"spec": {"containers": [{"name": "c"}]}});
        object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        unsupported(&serde_json::from_value(object).unwrap())
    }

    fn container(fields: Value) -> Value {
        let mut container = json!({"name": "c"});
        container.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        json!({ "containers": [container] })
    }

    #[test]
    fn unsupported_fields_are_rejected_by_name() {
        for (spec, what) in [
            (
                json!({"volumes": [{"name": "v", "fc": {}}]}),
                "volume \"v\": only emptyDir, hostPath, configMap, secret, projected, downwardAPI, image, nfs, csi, persistentVolumeClaim and ephemeral",
            ),
            (
                json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Tape"}}]}),
                "volume \"v\": emptyDir.medium \"Tape\"",
            ),
            (
                json!({"volumes": [{"name": "v", "configMap": {"name": "x", "items": [
                {"key": "k", "path": "p", "user": 5}]}}]}),
                "volume \"v\": items.user",
            ),
            (
                json!({"volumes": [{"name": "v", "projected": {"sources": [{"clusterTrustBundle": {"user": 5}}]}}]}),
                "volume \"v\": clusterTrustBundle.user",
            ),
            (container(json!({"lifecycle": {"stopSignal": "SIGUSR1"}})), "container \"c\": lifecycle.stopSignal"),
            (
                container(json!({"livenessProbe": {"grpc": {"port": 1, "mode": "TLS"}}})),
                "container \"c\": grpc.mode TLS",
            ),
            (
                container(json!({"volumeMounts": [{"name": "v", "mountPath": "/x", "bindMountOptions": ["noexec"]}]})),
                "container \"c\": volumeMounts.bindMountOptions",
            ),
        ] {
            let want = Rejection::unsupported(what);
            assert_eq!(check(spec.clone()), Some(want), "{spec}");
        }
    }

    #[test]
    fn pods_that_a_kubelet_rejects_get_the_same_message() {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        assert_eq!(check(json!({"os": {"name": "windows"}})), Some(Rejection::new("PodOSNotSupported", message)));
    }

    #[test]
    fn supported_fields_are_accepted() {
        for spec in [
            json!({"hostNetwork": true, "hostPID": true, "hostIPC": true, "shareProcessNamespace": true}),
            json!({"hostUsers": false}),
            json!({"overhead": {"cpu": "1"}, "ephemeralContainers": [{"name": "e"}]}),
            json!({"securityContext": {"seLinuxOptions": {"level": "s0"}}}),
            container(json!({"securityContext": {"seLinuxOptions": {"level": "s0"}}})),
            container(json!({"resources": {"requests": {"example.com/gpu": "1"}, "limits": {"hugepages-2Mi": "4Mi"}}})),
            container(json!({"livenessProbe": {"grpc": {"port": 1, "mode": "Plaintext"}}})),
            json!({"securityContext": {"sysctls": [{"name": "net/ipv4/tcp_syncookies", "value": "1"}], "fsGroup": 5,
                "seccompProfile": {"type": "Localhost", "localhostProfile": "a.json"},
                "supplementalGroupsPolicy": "Merge"}}),
            container(json!({"resources": {"claims": [{"name": "gpu"}]}})),
            json!({"imagePullSecrets": [{"name": "s"}], "setHostnameAsFQDN": true, "subdomain": "s"}),
            json!({"volumes": [{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}]}),
            json!({"volumes": [{"name": "v", "emptyDir": {"medium": "HugePages"}}]}),
            container(json!({"restartPolicy": "Never", "resources": {"limits": {"cpu": "1", "memory": "1Gi",
                "ephemeral-storage": "1Gi"}}})),
            container(json!({"volumeMounts": [{"name": "v", "mountPath": "/x", "recursiveReadOnly": "IfPossible"}]})),
        ] {
            assert_eq!(check(spec.clone()), None, "{spec}");
        }
    }
}
