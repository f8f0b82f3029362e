//! Converts a pod's spec to the configuration of its sandbox and containers. Pure.

use super::observed::long_running;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, VolumeMount};
use node_cri::{
    ContainerConfig, HostNamespaces, LABEL_CONTAINER_NAME, LABEL_POD_NAME, LABEL_POD_NAMESPACE, LABEL_POD_UID,
    PortMapping, SandboxConfig,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Annotation with the image that the pod's spec named when the container was created. If the spec names another image
/// now, the container is replaced; no other change of a pod requires that. The image in the container's status cannot be
/// compared, since the runtime may use another name for it.
pub const IMAGE_ANNOTATION: &str = "raftsman.io/image";
/// Annotation of a container whose runtime supported recursive read-only mounts when it was created.
pub(super) const RECURSIVE_ANNOTATION: &str = "raftsman.io/recursive-read-only";
/// Longest annotation of a pod that is passed to the runtime, including its key.
const ANNOTATION_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a pod's annotations that are passed to the runtime.
const ANNOTATIONS_BYTES_MAX: usize = 32 << 10;
/// Tags and lengths of an annotation in protobuf, at most.
const ANNOTATION_FRAME_BYTES: usize = 9;
/// Limits that CNI plugins enforce. They are selected first, so that a pod cannot displace them with other annotations.
const BANDWIDTH_ANNOTATIONS: [&str; 2] = ["kubernetes.io/egress-bandwidth", "kubernetes.io/ingress-bandwidth"];
/// Bits per second that containerd accepts in these annotations.
const BANDWIDTHS: RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;
const BANDWIDTH_TEXT_BYTES_MAX: usize = 32;
/// Longest host name. Longer ones are truncated, without a dot or dash at the end, as by the kubelet.
const HOSTNAME_BYTES_MAX: usize = 63;

/// The configuration of a pod's sandbox.
pub fn sandbox(pod: &Pod, attempt: u32, log_directory: String) -> SandboxConfig {
    let meta = &pod.metadata;
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let (name, namespace) = (meta.name.clone().unwrap_or_default(), meta.namespace.clone().unwrap_or_default());
    let uid = meta.uid.clone().unwrap_or_default();
    let labels = [(LABEL_POD_NAME, &name), (LABEL_POD_NAMESPACE, &namespace), (LABEL_POD_UID, &uid)];
    SandboxConfig {
        hostname: match &spec.hostname_override {
            _ if spec.host_network == Some(true) => String::new(),
            Some(name) => name.clone(),
            None => hostname(spec.hostname.as_deref().unwrap_or(&name)),
        },
        labels: labels.map(|(key, value)| (key.to_owned(), value.clone())).into(),
        annotations: annotations(meta.annotations.as_ref()),
        host: HostNamespaces {
            network: spec.host_network == Some(true),
            pid: spec.host_pid == Some(true),
            ipc: spec.host_ipc == Some(true),
            shared_pid: spec.share_process_namespace == Some(true),
            // The worker allocates them.
            own_users: None,
        },
        port_mappings: port_mappings(spec),
        strict_groups: has_strict_groups(pod),
        log_directory,
        attempt,
        name,
        namespace,
        uid,
        ..SandboxConfig::default()
    }
}

/// Checks the bandwidth limits of a new sandbox. With an invalid one, containerd keeps a sandbox that it can neither stop nor remove.
/// With a large exponent, it computes the whole power of ten.
pub(super) fn check_bandwidths(sandbox: &SandboxConfig) -> Result<(), String> {
    let is_valid = |text: &str| {
        text.len() <= BANDWIDTH_TEXT_BYTES_MAX
            && text.parse::<Quantity>().is_ok_and(|rate| BANDWIDTHS.contains(&rate.value()))
    };
    for key in BANDWIDTH_ANNOTATIONS {
        if !sandbox.host.network && sandbox.annotations.get(key).is_some_and(|text| !is_valid(text)) {
            return Err(format!("the annotation {key} must be a quantity from 1k to 1P"));
        }
    }
    Ok(())
}

pub(super) fn has_strict_groups(pod: &Pod) -> bool {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.is_some_and(|context| context.supplemental_groups_policy.as_deref() == Some("Strict"))
}

/// True if a mount is recursively read-only with a runtime that supports it.
pub(crate) fn wants_recursive_read_only(mount: &VolumeMount) -> bool {
    matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"))
}

/// Selects the short annotations of a pod for the runtime and its plugins. Every list of sandboxes contains them, and
/// gRPC limits the length of the list: with long annotations, such as those of `kubectl apply`, a few pods would make
/// every list fail.
fn annotations(all: Option<&BTreeMap<String, String>>) -> BTreeMap<String, String> {
    let mut left = ANNOTATIONS_BYTES_MAX;
    let limits = BANDWIDTH_ANNOTATIONS.into_iter().filter_map(|key| all?.get_key_value(key));
    let others = all.into_iter().flatten().filter(|(key, _)| !BANDWIDTH_ANNOTATIONS.contains(&key.as_str()));
    let short = limits.chain(others).filter(|(key, value)| {
        let bytes = key.len() + value.len() + ANNOTATION_FRAME_BYTES;
        let fits = bytes <= ANNOTATION_BYTES_MAX && bytes <= left;
        left -= if fits { bytes } else { 0 };
        fits
    });
    short.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// The path of a container's log in the folder of its pod.
pub fn log_path(container: &str, attempt: u32) -> String {
    format!("{container}/{attempt}.log")
}

/// The configuration of a container, without the parts that [`crate::container_setup`] adds for real containers.
pub fn container(pod: &Pod, container: &Container, attempt: u32) -> ContainerConfig {
    let mut labels = sandbox(pod, 0, String::new()).labels;
    labels.insert(LABEL_CONTAINER_NAME.to_owned(), container.name.clone());
    ContainerConfig {
        name: container.name.clone(),
        attempt,
        image: container.image.clone().unwrap_or_default(),
        image_reference: container.image.clone().unwrap_or_default(),
        command: container.command.clone().unwrap_or_default(),
        args: container.args.clone().unwrap_or_default(),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        labels,
        annotations: [(IMAGE_ANNOTATION.to_owned(), container.image.clone().unwrap_or_default())].into(),
        log_path: log_path(&container.name, attempt),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        ..ContainerConfig::default()
    }
}

/// Host ports to forward to the pod. A pod in the host's network needs no forwarding.
fn port_mappings(spec: &PodSpec) -> Vec<PortMapping> {
    if spec.host_network == Some(true) {
        return Vec::new();
    }
    let ports = long_running(spec).flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            Some(PortMapping {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                container_port: port.container_port,
                host_port: port.host_port.filter(|port| *port > 0)?,
                host_ip: port.host_ip.clone().unwrap_or_default(),
            })
        })
        .collect()
}

fn hostname(name: &str) -> String {
    name.chars().take(HOSTNAME_BYTES_MAX).collect::<String>().trim_end_matches(['-', '.']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_short_annotations_are_passed_to_the_runtime() {
        let annotations = (0..100).map(|number| (format!("a{number:03}"), "x".repeat(1011)));
        let annotations: BTreeMap<_, _> = annotations.chain([("a".to_owned(), "x".repeat(200 << 10))]).collect();
        let pod = json!({"metadata": {"name": "p", "annotations": annotations}, "spec": {"containers": []}});
        let passed = sandbox(&serde_json::from_value(pod).unwrap(), 0, String::new()).annotations;
        assert_eq!((passed.len(), passed.contains_key("a000"), passed.contains_key("a")), (32, true, false));

        let empty: BTreeMap<_, _> = (0..10_000).map(|number| (format!("{number:04}"), String::new())).collect();
        assert_eq!(super::annotations(Some(&empty)).len(), ANNOTATIONS_BYTES_MAX / 13);
    }

    #[test]
    fn a_host_port_is_forwarded_unless_the_pod_is_on_the_host() {
        let mut pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": {"containers": [
            {"name": "c", "ports": [{"containerPort": 80, "hostPort": 8080}, {"containerPort": 81}]}]}}))
        .unwrap();
        let mappings = sandbox(&pod, 0, String::new()).port_mappings;
        let ports: Vec<_> =
            mappings.iter().map(|one| (one.protocol.as_str(), one.container_port, one.host_port)).collect();
        assert_eq!(ports, [("TCP", 80, 8080)]);
        pod.spec.as_mut().unwrap().host_network = Some(true);
        assert!(sandbox(&pod, 0, String::new()).port_mappings.is_empty());
    }

    #[test]
    fn other_annotations_do_not_displace_bandwidth_limits() {
        let limits = ["kubernetes.io/egress-bandwidth", "kubernetes.io/ingress-bandwidth"];
        let keys = (0..10_000).map(|number| format!("{number:04}")).chain(limits.map(str::to_owned));
        let all: BTreeMap<_, _> = keys.map(|key| (key, "1M".to_owned())).collect();
        let passed = annotations(Some(&all));
        assert_eq!(limits.map(|key| passed.contains_key(key)), [true, true]);
    }
}
