//! Events about pods and the node, with the source and the references that the kubelet uses.

use crate::pods::ephemeral;
use api_client::events::{self, Level};
use daemon::Supervisor;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::Client;

const COMPONENT: &str = "kubelet";

/// Posts events in the background; never blocks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder {
    node_name: String,
    events: events::Recorder,
}

impl Recorder {
    /// Starts the background task that posts the events.
    pub fn start(client: Client, node_name: &str, supervisor: &Supervisor) -> Self {
        let events = events::Recorder::start(client, COMPONENT, supervisor).on_host(node_name);
        Self { node_name: node_name.to_owned(), events }
    }

    /// A recorder that drops its events.
    #[cfg(test)]
    pub(crate) fn disconnected() -> Self {
        Self { node_name: String::new(), events: events::Recorder::disconnected(COMPONENT) }
    }

    /// Posts an event about a pod, or about one of its containers.
    pub fn pod(&self, pod: &Pod, container: Option<&str>, is_warning: bool, reason: &str, message: String) {
        let meta = &pod.metadata;
        let object = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            resource_version: meta.resource_version.clone(),
            field_path: container.map(|container| field_path(pod, container)),
        };
        self.events.event_about(object, if is_warning { Level::Warning } else { Level::Normal }, reason, message);
    }

    /// Posts an event about the node. The kubelet refers to it by its name in place of the uid.
    pub fn node(&self, reason: &str, message: String) {
        self.about_node(Level::Normal, reason, message);
    }

    pub fn node_warning(&self, reason: &str, message: String) {
        self.about_node(Level::Warning, reason, message);
    }

    fn about_node(&self, level: Level, reason: &str, message: String) {
        let object = ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(self.node_name.clone()),
            uid: Some(self.node_name.clone()),
            ..ObjectReference::default()
        };
        self.events.event_about(object, level, reason, message);
    }
}

fn field_path(pod: &Pod, container: &str) -> String {
    let mut init = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let list = if init.any(|one| one.name == container) {
        "initContainers"
    } else if ephemeral::all(pod).any(|one| one.name == container) {
        "ephemeralContainers"
    } else {
        "containers"
    };
    format!("spec.{list}{{{container}}}")
}
