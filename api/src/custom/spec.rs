//! The parts of a stored CustomResourceDefinition that the server uses. Schemas are read from the stored bytes when a
//! request needs them.

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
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
    /// The newest stored definition with this spec. The watch cache has the same bytes, so they take no further memory.
    #[serde(skip)]
    pub(super) json: Mutex<Bytes>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VersionSpec {
    pub(crate) name: String,
    pub(super) served: bool,
    pub(super) storage: bool,
    pub(super) deprecated: bool,
    pub(super) deprecation_warning: Option<String>,
    pub(super) subresources: Subresources,
    pub(super) additional_printer_columns: Vec<ColumnSpec>,
    pub(crate) selectable_fields: Vec<SelectableField>,
    /// Rejects a definition whose schema cannot be parsed. Without its schema, all fields of its objects would be pruned.
    #[serde(rename = "schema")]
    _schema: Parsable,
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

    /// Parses the `openAPIV3Schema` of the version at a position.
    pub(crate) fn openapi(&self, position: usize) -> Value {
        self.schema(position).get_mut("openAPIV3Schema").map(Value::take).unwrap_or_default()
    }

    /// Parses the `schema` of the version at a position; null if it has none.
    pub(super) fn schema(&self, position: usize) -> Value {
        let (json, position) = (self.json.lock().clone(), position.to_string());
        let path = ["spec", "versions", position.as_str(), "schema"];
        let mut deserializer = serde_json::Deserializer::from_slice(&json);
        Part(&path).deserialize(&mut deserializer).expect("the schemas were checked when the definition was read")
    }
}

impl SelectableField {
    /// The name in field selectors, such as `spec.color`.
    pub(crate) fn label(&self) -> &str {
        self.json_path.trim_start_matches('.')
    }
}

/// Accepts the same JSON as [`Value`], and keeps nothing. [`IgnoredAny`] checks neither the depth, nor numbers, nor strings.
#[derive(Debug, Default)]
struct Parsable;

impl<'de> Deserialize<'de> for Parsable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Parsable {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        while fields.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

/// Parses only the value at a path of field names and list positions, and skips all others.
struct Part<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for Part<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.0.is_empty() { Value::deserialize(deserializer) } else { deserializer.deserialize_any(self) }
    }
}

impl<'de> Visitor<'de> for Part<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a map or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut found = Value::Null;
        while let Some(name) = fields.next_key::<String>()? {
            if name == self.0[0] {
                found = fields.next_value_seed(Part(&self.0[1..]))?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let position: usize = self.0[0].parse().map_err(serde::de::Error::custom)?;
        for _ in 0..position {
            items.next_element::<IgnoredAny>()?;
        }
        let found = items.next_element_seed(Part(&self.0[1..]))?;
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_version_gets_its_own_schema_from_the_stored_definition() {
        let version =
            |title: &str| json!({"name": title, "schema": {"openAPIV3Schema": {"title": title}}, "served": true});
        let definition = json!({"metadata": {"annotations": {"spec": "versions"}}, "status": {},
            "spec": {"group": "g", "versions": [version("a"), {"name": "b"}, version("c")]}});
        let spec = Spec { json: Mutex::new(definition.to_string().into()), ..Spec::default() };
        let found = [0, 1, 2, 3].map(|position| spec.openapi(position));
        assert_eq!(found, [json!({"title": "a"}), Value::Null, json!({"title": "c"}), Value::Null]);
    }

    #[test]
    fn a_definition_whose_schema_cannot_be_parsed_is_rejected() {
        let read = |default: &str| {
            let schema = format!(r#"{{"openAPIV3Schema": {{"default": {default}}}}}"#);
            serde_json::from_str::<Spec>(&format!(r#"{{"versions": [{{"schema": {schema}}}]}}"#))
        };
        read(r#"[null, true, -1, 1, 0.5, "a\n", {"b": {}}]"#).unwrap();
        let deep = "[".repeat(200) + &"]".repeat(200);
        for default in [deep.as_str(), "1e999", r#""\ud800""#] {
            assert!(read(default).is_err(), "{default}");
        }
    }
}
