//! A node with the sums over its pods.

use crate::host_ports::HostPorts;
use crate::pod_info::{Labels, PodInfo, Resources};
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Taint};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Labels of a node, in key order, that can be topology keys for the terms of its pods. A node chooses its labels and its mirror
/// pods, and each such key adds two queries to every cycle.
const TOPOLOGY_LABELS_MAX: usize = 500;

/// State of a node, including assumed pods.
#[derive(Debug, Default)]
pub struct NodeInfo {
    /// The node as last seen; `None` while only its pods are known.
    pub node: Option<Arc<Node>>,
    /// Resources for pods.
    pub allocatable: Resources,
    /// Maximum number of pods.
    pub pods_max: i64,
    /// Sum of the pods' requests.
    pub requested: Resources,
    /// Sum of the pods' requests as used for scores.
    pub scored: Resources,
    /// Pods by uid.
    pub pods: HashMap<Arc<str>, Arc<PodInfo>>,
    /// Ports that the pods use on the node.
    pub host_ports: HostPorts,
    /// Pods that wait for the end of their victims on this node, by uid. They are not part of the sums.
    pub nominated: BTreeMap<String, Arc<PodInfo>>,
    /// Sizes in bytes by name.
    pub images: HashMap<String, i64>,
    /// Number of affinity terms by topology key, including those of nominated pods.
    terms: BTreeMap<String, i64>,
}

impl NodeInfo {
    /// Name of the node; empty while only its pods are known.
    pub fn name(&self) -> &str {
        self.node.as_ref().and_then(|node| node.metadata.name.as_deref()).unwrap_or_default()
    }

    pub fn labels(&self) -> Option<&Labels> {
        self.node.as_ref()?.metadata.labels.as_ref()
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels()?.get(key).map(String::as_str)
    }

    /// Topology keys of the pods' affinity terms. Terms with a key that the node lacks have no effect.
    pub fn term_keys(&self) -> impl Iterator<Item = &str> {
        let labels = self.labels().filter(|_| self.has_terms()).into_iter().flatten().take(TOPOLOGY_LABELS_MAX);
        labels.map(|(key, _)| key.as_str()).filter(|key| self.terms.contains_key(*key))
    }

    /// True if a pod has affinity terms.
    pub fn has_terms(&self) -> bool {
        !self.terms.is_empty()
    }

    pub fn taints(&self) -> &[Taint] {
        self.node.as_ref().and_then(|node| node.spec.as_ref()?.taints.as_deref()).unwrap_or_default()
    }

    /// True if the node is cordoned (`kubectl cordon`).
    pub fn is_unschedulable(&self) -> bool {
        self.node.as_ref().and_then(|node| node.spec.as_ref()?.unschedulable).unwrap_or(false)
    }

    /// Replaces the node object and reads its resources and images. Returns the previous object and images, without pods.
    pub fn set_node(&mut self, node: Arc<Node>) -> Self {
        let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
        let sizes = images
            .flat_map(|image| image.names.iter().flatten().map(|name| (name.clone(), image.size_bytes.unwrap_or(0))));
        let images = std::mem::replace(&mut self.images, sizes.collect());
        self.set_resources(&node);
        Self { node: self.node.replace(node), images, ..Self::default() }
    }

    pub(crate) fn set_resources(&mut self, node: &Node) {
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        self.allocatable = Resources::read(allocatable);
        self.pods_max = allocatable
            .and_then(|list| list.get("pods"))
            .map_or(0, |amount| amount.0.parse().map_or(0, Quantity::value));
    }

    /// True if a pod is on the node or nominated for it.
    pub fn has_pods(&self) -> bool {
        !self.pods.is_empty() || !self.nominated.is_empty()
    }

    /// Adds a pod; one with the same uid is replaced.
    pub fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.remove_pod(pod.uid());
        self.requested.add(&pod.requests, 1);
        self.scored.add(&pod.scored, 1);
        pod.host_ports.iter().for_each(|port| self.host_ports.add(port));
        self.count_terms(&pod, 1);
        self.pods.insert(Arc::clone(pod.shared_uid()), pod);
    }

    pub fn remove_pod(&mut self, uid: &str) {
        let Some(pod) = self.pods.remove(uid) else { return };
        self.requested.add(&pod.requests, -1);
        self.scored.add(&pod.scored, -1);
        pod.host_ports.iter().for_each(|port| self.host_ports.remove(port));
        self.count_terms(&pod, -1);
    }

    /// Adds, replaces or removes a nominated pod.
    pub fn set_nominated(&mut self, uid: &str, pod: Option<&Arc<PodInfo>>) {
        if let Some(old) = self.nominated.remove(uid) {
            self.count_terms(&old, -1);
        }
        if let Some(pod) = pod {
            self.count_terms(pod, 1);
            self.nominated.insert(uid.to_owned(), Arc::clone(pod));
        }
    }

    fn count_terms(&mut self, pod: &PodInfo, sign: i64) {
        pod.terms.iter().for_each(|term| count(&mut self.terms, &term.key, sign));
    }
}

/// Changes a counter, and removes it at 0.
pub(crate) fn count(counters: &mut BTreeMap<String, i64>, key: &str, change: i64) {
    match counters.get_mut(key) {
        Some(value) if *value + change != 0 => *value += change,
        Some(_) => drop(counters.remove(key)),
        None => drop(counters.insert(key.to_owned(), change)),
    }
}
