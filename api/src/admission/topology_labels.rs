//! PodTopologyLabels: copies region and zone of a node to the labels of its pods, where containers can read them.

use crate::registry::Registry;
use api_machinery::status::Status;
use api_machinery::{meta, value};
use api_storage::{ReadRevision, StorageError};
use serde_json::Value;

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Sets the labels of a new pod that already has a node.
pub(super) async fn create(registry: &Registry, pod: &mut Value) -> Result<(), Status> {
    let node = value::str_or_empty(pod, &["spec", "nodeName"]).to_owned();
    if !node.is_empty() {
        of_node(registry, &node).await?.iter().for_each(|(key, text)| meta::set_label(pod, key, text));
    }
    Ok(())
}

/// The labels for pods of this node; empty if it does not exist.
///
/// # Errors
/// The store failed.
pub(crate) async fn of_node(registry: &Registry, node: &str) -> Result<Vec<(&'static str, String)>, Status> {
    if !registry.plugins().has(super::Plugin::PodTopologyLabels) {
        return Ok(Vec::new());
    }
    let Some(nodes) = registry.kinds().stored("", "nodes") else { return Ok(Vec::new()) };
    match nodes.store()?.get(None, node, ReadRevision::Any).await {
        Ok(node) => Ok(LABELS.iter().filter_map(|key| Some((*key, node.label(key)?.to_owned()))).collect()),
        Err(StorageError::NotFound { .. } | StorageError::BadRequest(_)) => Ok(Vec::new()),
        Err(error) => Err(nodes.status(&error, node)),
    }
}
