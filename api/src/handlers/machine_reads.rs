//! Limits the claims and volumes that a machine reads to those of its node. Other volumes can have the addresses and options with
//! which a compromised machine could mount them.
//!
//! RBAC cannot express this, and these kinds have no field selector for the node. So lists and watches are filtered.

use super::Call;
use api_machinery::machines::PROVISIONER;
use api_machinery::names::SUBDOMAIN_BYTES_MAX;
use api_storage::{DerivedField, EncodingKey, Predicate, Stored};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

const NODE: EncodingKey = EncodingKey("provisioning node");

impl Call<'_> {
    /// Restricts a predicate to the objects that the user may see. It is unchanged for other users and kinds.
    pub(super) fn restrict_for_machine(&self, predicate: Predicate) -> Predicate {
        let field: DerivedField = match (&*self.kind.info.group, &*self.kind.info.resource) {
            ("", "persistentvolumeclaims") => |claim| node(claim, Object::node_of_claim),
            ("", "persistentvolumes") => |volume| node(volume, Object::node_of_volume),
            _ => return predicate,
        };
        match self.cx.user.node_of_machine() {
            Some(own) => predicate.with_derived(field, own),
            None => predicate,
        }
    }
}

/// The node of an object; empty if it has none. Each version of the object is scanned once.
fn node(stored: &Stored, select: fn(&Object) -> Option<&str>) -> Bytes {
    stored.encoded(NODE, |stored| {
        let object: Option<Object> = serde_json::from_slice(&stored.stored_json()).ok();
        let name = object.as_ref().and_then(select).filter(|name| name.len() <= SUBDOMAIN_BYTES_MAX);
        Bytes::copy_from_slice(name.unwrap_or_default().as_bytes())
    })
}

/// The fields of a claim or volume that name its node. The others are skipped, because a decoded claim can take 30 MB.
#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Deserialize)]
struct Metadata {
    annotations: Annotations,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "volume.kubernetes.io/selected-node")]
    selected_node: Option<String>,
    #[serde(rename = "pv.kubernetes.io/provisioned-by")]
    provisioned_by: Option<String>,
}

#[derive(Deserialize)]
struct Spec {
    #[serde(default, rename = "nodeAffinity")]
    node_affinity: Value,
}

impl Object {
    fn node_of_claim(&self) -> Option<&str> {
        self.metadata.annotations.selected_node.as_deref()
    }

    /// Must find the node of every volume that `admission/machine_volumes.rs` lets a machine write.
    fn node_of_volume(&self) -> Option<&str> {
        let requirement = &self.spec.node_affinity["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
        let is_provisioned = self.metadata.annotations.provisioned_by.as_deref() == Some(PROVISIONER);
        requirement["values"][0].as_str().filter(|_| is_provisioned && requirement["key"] == "kubernetes.io/hostname")
    }
}
