//! The parts of a stored CustomResourceDefinition that the server uses. Schemas remain text until a request needs them.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Spec {
    pub(super) group: String,
    pub(super) names: Value,
    pub(super) scope: String,
    pub(super) conversion: Value,
    pub(crate) versions: Vec<VersionSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VersionSpec {
    pub(crate) name: String,
    pub(super) served: bool,
    pub(super) storage: bool,
    pub(super) deprecated: bool,
    pub(super) deprecation_warning: Option<String>,
    #[serde(deserialize_with = "json_text")]
    pub(super) schema: Box<str>,
    pub(super) subresources: Subresources,
    pub(super) additional_printer_columns: Vec<ColumnSpec>,
    pub(crate) selectable_fields: Vec<SelectableField>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Subresources {
    pub(super) status: Option<Value>,
    pub(super) scale: Option<Scale>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Scale {
    pub(super) spec_replicas_path: String,
    pub(super) status_replicas_path: String,
    pub(super) label_selector_path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ColumnSpec {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) format: String,
    pub(super) description: Option<String>,
    pub(super) priority: i32,
    pub(super) json_path: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SelectableField {
    json_path: String,
}

impl Spec {
    pub(super) fn plural(&self) -> &str {
        self.names["plural"].as_str().unwrap_or_default()
    }

    pub(super) fn is_namespaced(&self) -> bool {
        self.scope == "Namespaced"
    }
}

impl VersionSpec {
    /// Parses the `openAPIV3Schema`.
    pub(crate) fn openapi(&self) -> Value {
        let mut schema: Value = serde_json::from_str(&self.schema).unwrap_or_default();
        schema["openAPIV3Schema"].take()
    }
}

impl SelectableField {
    /// The name in field selectors, such as `spec.color`.
    pub(crate) fn label(&self) -> &str {
        self.json_path.trim_start_matches('.')
    }
}

fn json_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<str>, D::Error> {
    Value::deserialize(deserializer).map(|value| value.to_string().into())
}
