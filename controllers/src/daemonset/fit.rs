//! Decides on which nodes the pods of a DaemonSet may run. Pure.

use crate::objects::{Labels, annotation, name, node_name, number_annotation};
use api_client::selector::{NODE_NAME, matches_node};
use api_client::taints::tolerates;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, PodTemplateSpec, Toleration,
};

/// Label of a pod with the hash of its template.
pub(super) const HASH: &str = "controller-revision-hash";
/// Label of a pod with the number of changes of the template, for clients of old API versions.
const GENERATION: &str = "pod-template-generation";
/// Annotation of a DaemonSet with that number.
const SET_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Taints that daemons tolerate, because a node needs them in order to recover.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
const NETWORK_UNAVAILABLE: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// The decision about the pod of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// The node gets no pod, and an existing pod is deleted.
    No,
    /// It keeps an existing pod but gets no new one.
    Keep,
    Yes,
}

/// Checks a node against the template.
pub(super) fn fit(set: &DaemonSet, node: &Node) -> Fit {
    let Some(spec) = &set.spec.template.spec else { return Fit::No };
    let wanted = spec.node_name.as_deref().filter(|wanted| !wanted.is_empty());
    if wanted.is_some_and(|wanted| wanted != name(&node.metadata)) || !matches_node(spec, node) {
        return Fit::No;
    }
    let added = daemon_tolerations(spec);
    let tolerations = || added.iter().chain(spec.tolerations.iter().flatten());
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let repelling = taints.filter(|taint| !tolerations().any(|toleration| tolerates(toleration, taint)));
    let mut fit = Fit::Yes;
    for taint in repelling {
        match taint.effect.as_str() {
            "NoExecute" => return Fit::No,
            "NoSchedule" => fit = Fit::Keep,
            _ => {}
        }
    }
    fit
}

/// The template of a pod for this node, with the hash of the revision.
pub(super) fn template_for(set: &DaemonSet, hash: &str, node: &str) -> PodTemplateSpec {
    let mut template = set.spec.template.clone();
    let labels: &mut Labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH.to_owned(), hash.to_owned());
    if let Some(generation) = generation(set) {
        labels.insert(GENERATION.to_owned(), generation.to_owned());
    }
    let spec = template.spec.get_or_insert_default();
    add_tolerations(spec);
    let requirement = NodeSelectorRequirement {
        key: NODE_NAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    // The node meets the requirements of the template, so that this one replaces them.
    let term = NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![requirement]) };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    affinity.node_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
    template
}

/// The node for which a pod was created.
pub(super) fn target(pod: &Pod) -> Option<&str> {
    if !node_name(pod).is_empty() {
        return Some(node_name(pod));
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    let mut nodes = fields.filter(|field| field.key == NODE_NAME && field.operator == "In");
    nodes.find_map(|field| field.values.as_ref()?.first()).map(String::as_str)
}

/// True if the pod has the current template.
pub(super) fn is_updated(set: &DaemonSet, hash: &str, pod: &Pod) -> bool {
    let label = |key: &str| pod.metadata.labels.as_ref()?.get(key).map(String::as_str);
    label(HASH) == Some(hash) || generation(set).is_some_and(|generation| label(GENERATION) == Some(generation))
}

fn generation(set: &DaemonSet) -> Option<&str> {
    // The number is only checked: the label is compared as text.
    number_annotation::<i64>(&set.metadata, SET_GENERATION)?;
    annotation(&set.metadata, SET_GENERATION)
}

/// The tolerations that each pod gets in addition to those of the template.
fn daemon_tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let network = (spec.host_network == Some(true)).then_some(NETWORK_UNAVAILABLE);
    let toleration = |(key, effect): (&str, &str)| Toleration {
        key: Some(key.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };
    TOLERATED.into_iter().chain(network).map(toleration).collect()
}

fn add_tolerations(spec: &mut PodSpec) {
    let added = daemon_tolerations(spec);
    let tolerations = spec.tolerations.get_or_insert_default();
    for new in added {
        let is_same = |old: &Toleration| old.key == new.key && old.effect == new.effect && old.operator == new.operator;
        match tolerations.iter_mut().find(|old| is_same(old)) {
            Some(old) => *old = new,
            None => tolerations.push(new),
        }
    }
}
