//! Keeps fields without a schema as JSON text (*packed*). Decoded, 250 KB of small maps take 30 MB.
//!
//! The API server accepts only objects in these fields, so a string is always a packed value. Packing or unpacking twice is harmless.

use super::Cached;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimSpec, ResourceClaimTemplate};
use serde_json::Value;

/// Replaces a map or a list by a string with its JSON. Keys are sorted, so packed values can be compared.
pub fn pack(value: &mut Value) {
    if value.is_object() || value.is_array() {
        let mut text = value.to_string();
        text.shrink_to_fit();
        *value = Value::String(text);
    }
}

/// Reverts [`pack`].
pub fn unpack(value: &mut Value) {
    if let Some(decoded) = value.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok()) {
        *value = decoded;
    }
}

/// Unpacks all fields of a claim. Required before a claim with parts from an informer is sent to the API server.
pub fn unpack_claim(claim: &mut ResourceClaim) {
    visit_claim(claim, unpack);
}

impl Cached for ControllerRevision {
    fn trim(&mut self) {
        self.metadata.managed_fields = None;
        pack(&mut self.data.0);
    }
}

impl Cached for ResourceClaim {
    fn trim(&mut self) {
        self.metadata.managed_fields = None;
        visit_claim(self, pack);
    }
}

impl Cached for ResourceClaimTemplate {
    fn trim(&mut self) {
        self.metadata.managed_fields = None;
        let Some(template) = &mut self.spec else { return };
        template.metadata.iter_mut().for_each(|metadata| metadata.managed_fields = None);
        template.spec.iter_mut().for_each(|spec| visit_spec(spec, pack));
    }
}

fn visit_claim(claim: &mut ResourceClaim, visit: fn(&mut Value)) {
    claim.spec.iter_mut().for_each(|spec| visit_spec(spec, visit));
    let Some(status) = &mut claim.status else { return };
    let configs = status.allocation.iter_mut().filter_map(|one| one.devices.as_mut()?.config.as_mut()).flatten();
    configs.filter_map(|config| config.opaque.as_mut()).for_each(|opaque| visit(&mut opaque.parameters.0));
    status.devices.iter_mut().flatten().filter_map(|one| one.data.as_mut()).for_each(|data| visit(&mut data.0));
}

fn visit_spec(spec: &mut ResourceClaimSpec, visit: fn(&mut Value)) {
    let configs = spec.devices.iter_mut().filter_map(|devices| devices.config.as_mut()).flatten();
    configs.filter_map(|config| config.opaque.as_mut()).for_each(|opaque| visit(&mut opaque.parameters.0));
}
