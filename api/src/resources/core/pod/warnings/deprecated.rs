//! Warnings about labels, annotations and volumes that are deprecated or no longer supported.

use crate::resources::core::persistent_volume_claim::claim_warnings;
use crate::resources::pod_spec::annotations::{APP_ARMOR, SECCOMP, SECCOMP_CONTAINER, has_profiles};
use crate::resources::value::{has, list, pairs, present_keys, text};
use api_machinery::field::Path;
use serde_json::Value;

/// Deprecated node labels.
const LABELS: [(&str, &str); 8] = [
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    ("scheduler.alpha.kubernetes.io/preferAvoidPods", "deprecated since v1.22; use Taints and Tolerations instead"),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];

/// Annotations that have no effect.
const ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];

/// Volume types that are deprecated or no longer supported.
const VOLUMES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
];

/// The message about a deprecated node label.
pub(crate) fn of_label(label: &str) -> Option<&'static str> {
    LABELS.iter().find(|(name, _)| *name == label).map(|(_, message)| *message)
}

/// Checks the labels in the node selector and node affinity.
pub(super) fn labels(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    for (label, _) in pairs(spec, "nodeSelector") {
        if let Some(message) = of_label(label) {
            warnings.push(format!("{}: {message}", path.child("nodeSelector").key(label)));
        }
    }
    let (affinity, path) = (&spec["affinity"]["nodeAffinity"], path.child("affinity").child("nodeAffinity"));
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    for (index, term) in list(&affinity[REQUIRED], "nodeSelectorTerms").iter().enumerate() {
        of_term(term, &path.child(REQUIRED).child("nodeSelectorTerms").index(index), warnings);
    }
    for (index, term) in list(affinity, PREFERRED).iter().enumerate() {
        of_term(&term["preference"], &path.child(PREFERRED).index(index).child("preference"), warnings);
    }
}

/// Checks the labels in a term of a node selector.
pub(crate) fn of_term(term: &Value, path: &Path, warnings: &mut Vec<String>) {
    for (index, expression) in list(term, "matchExpressions").iter().enumerate() {
        let key = text(expression, "key");
        if let Some(message) = of_label(key) {
            let path = path.child("matchExpressions").index(index).child("key");
            warnings.push(format!("{path}: {key} is {message}"));
        }
    }
}

/// Checks the topology key of a spread constraint.
pub(super) fn topology_key(constraint: &Value, path: &Path, warnings: &mut Vec<String>) {
    let key = text(constraint, "topologyKey");
    if let Some(message) = of_label(key) {
        warnings.push(format!("{}: {key} is {message}", path.child("topologyKey")));
    }
}

/// Checks the annotations of a pod or template. Those for profiles are fine if the field that replaces them is set, too.
pub(super) fn annotations(pod: &Value, is_template: bool, path: &Path, warnings: &mut Vec<String>) {
    const NO_SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    let (annotations, spec) = (&pod["metadata"]["annotations"], &pod["spec"]);
    if annotations.is_null() {
        return;
    }
    let mut warn = |name: &str, message: &str| {
        if has(annotations, name) {
            warnings.push(format!("{}: {message}", path.child("annotations").key(name)));
        }
    };
    for (name, message) in ANNOTATIONS {
        warn(name, message);
    }
    if !has_profiles(pod) {
        return;
    }
    let sets = |owner: &Value, profile: &str| has(&owner["securityContext"], profile);
    if !sets(spec, "seccompProfile") {
        warn(SECCOMP, NO_SECCOMP);
    }
    for container in list(spec, "initContainers").iter().chain(list(spec, "containers")) {
        let name = text(container, "name");
        if !sets(container, "seccompProfile") {
            warn(&format!("{SECCOMP_CONTAINER}{name}"), NO_SECCOMP);
        }
        // In a pod, the field of the container may have been set from the annotation.
        let is_replaced = if sets(container, "appArmorProfile") { is_template } else { sets(spec, "appArmorProfile") };
        if !is_replaced {
            warn(&format!("{APP_ARMOR}{name}"), "deprecated since v1.30; use the \"appArmorProfile\" field instead");
        }
    }
}

/// Checks the volumes of a pod or template.
pub(super) fn volumes(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    for (index, volume) in list(spec, "volumes").iter().enumerate() {
        let path = path.child("volumes").index(index);
        let present = present_keys(volume);
        for (kind, message) in VOLUMES.into_iter().filter(|(kind, _)| present.contains(kind)) {
            let shown = if kind == "storageos" { "storageOS" } else { kind };
            warnings.push(format!("{}: {message}", path.child(shown)));
        }
        if has(volume, "ephemeral") {
            let path = path.child("ephemeral").child("volumeClaimTemplate").child("spec");
            warnings.extend(claim_warnings(&volume["ephemeral"]["volumeClaimTemplate"]["spec"], &path));
        }
    }
}
