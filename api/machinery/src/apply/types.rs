//! Types as server-side apply sees them: which values are owned as a whole, and how the items of a list are identified.

use crate::schema::{Definition, Field, ListKind, Schema, Shape};
use serde_json::Value;
use std::borrow::Cow;

/// Type of the value at a position of the schema.
#[derive(Clone, Copy)]
pub(super) enum Type<'s> {
    /// Owned as a whole: scalars, atomic lists and atomic maps.
    Leaf,
    /// Named fields.
    Struct(&'s Definition),
    /// Text keys, with values of one type.
    Map(&'s Field),
    /// Items that are identified by the values of some of their fields.
    List { item: &'s Field, keys: &'s [Box<str>] },
    /// Unique scalars.
    Set,
    /// Any JSON. Maps have an owner for each key, all other values are owned as a whole.
    Any,
}

impl<'s> Type<'s> {
    pub(super) fn of(schema: &'s Schema, field: &'s Field) -> Self {
        match &field.shape {
            Shape::Ref(index) => {
                let definition = schema.at(*index);
                match definition.scalar {
                    Some(_) => Self::Leaf,
                    None if field.atomic || definition.atomic && !field.granular => Self::Leaf,
                    None => Self::Struct(definition),
                }
            }
            Shape::Map(_) | Shape::Any if field.atomic => Self::Leaf,
            Shape::Map(value) => Self::Map(value),
            Shape::Any => Self::Any,
            Shape::List(item) => match (field.list, &field.patch_key) {
                (Some(ListKind::Map), _) if !field.map_keys.is_empty() => Self::List { item, keys: &field.map_keys },
                (Some(ListKind::Set), _) => Self::Set,
                // Without a list type, the patch strategy decides, as in kube-openapi's conversion.
                (None, Some(key)) if field.patch.merge => Self::List { item, keys: std::slice::from_ref(key) },
                (None, None) if field.patch.merge => Self::Set,
                _ => Self::Leaf,
            },
            _ => Self::Leaf,
        }
    }

    /// True for lists whose items have owners.
    pub(super) fn is_list(self) -> bool {
        matches!(self, Self::List { .. } | Self::Set)
    }

    /// Type of the items of a list.
    pub(super) fn item(self, schema: &'s Schema) -> Self {
        match self {
            Self::List { item, .. } => Self::of(schema, item),
            _ => Self::Leaf,
        }
    }

    /// Identity of a list item, as in fieldsV1 but without the prefix: `{"name":"web"}` for a list with keys, `"a"` for a
    /// set. `None` if the item has no key.
    pub(super) fn identity(self, schema: &Schema, value: &Value) -> Option<Box<str>> {
        let Self::List { item, keys } = self else {
            return (!matches!(value, Value::Null | Value::Array(_) | Value::Object(_))).then(|| json(value).into());
        };
        let fields = value.as_object()?;
        let mut text = String::with_capacity(48);
        let mut add = |key: &str| {
            let found = fields.get(key).map(Cow::Borrowed).or_else(|| key_default(schema, item, key).map(Cow::Owned));
            let Some(found) = found else { return };
            text.push(if text.is_empty() { '{' } else { ',' });
            text.push('"');
            text.push_str(key);
            text.push_str("\":");
            if let Some(name) = found.as_str().filter(|name| name.bytes().all(needs_no_escape)) {
                text.push('"');
                text.push_str(name);
                text.push('"');
            } else if let Some(number) = found.as_i64() {
                text.push_str(itoa::Buffer::new().format(number));
            } else {
                text.push_str(&json(&found));
            }
        };
        if keys.is_sorted() {
            keys.iter().for_each(|key| add(key));
        } else {
            let mut sorted: Vec<&str> = keys.iter().map(|key| &**key).collect();
            sorted.sort_unstable();
            sorted.into_iter().for_each(add);
        }
        if text.is_empty() {
            return None;
        }
        text.push('}');
        // A copy is faster than shrinking the allocation.
        Some(text.as_str().into())
    }
}

fn needs_no_escape(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/')
}

/// Default of a key that an applied configuration may omit: that of the API, else the zero value of a required field.
fn key_default(schema: &Schema, item: &Field, key: &str) -> Option<Value> {
    let Shape::Ref(index) = item.shape else { return None };
    let definition = schema.at(index);
    let field = definition.field(key)?;
    match field.shape {
        _ if schema.structure().is_some() && field.pointer => field.default.as_deref().cloned(),
        // The only key with a default of its own in the built-in kinds.
        Shape::String if key == "protocol" => Some("TCP".into()),
        // Go writes the name of a reference even if it is empty.
        Shape::String if definition.requires(key) || definition.short_name() == "LocalObjectReference" => {
            Some("".into())
        }
        Shape::Int32 | Shape::Int64 if definition.requires(key) => Some(0.into()),
        _ => None,
    }
}

/// JSON with the escapes of Go's encoder, so that keys are equal to those that clients written in Go send.
pub(super) fn json(value: &Value) -> String {
    let text = value.to_string();
    if !text.contains(['<', '>', '&', '\u{2028}', '\u{2029}']) {
        return text;
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            '<' => escaped.push_str("\\u003c"),
            '>' => escaped.push_str("\\u003e"),
            '&' => escaped.push_str("\\u0026"),
            '\u{2028}' => escaped.push_str("\\u2028"),
            '\u{2029}' => escaped.push_str("\\u2029"),
            other => escaped.push(other),
        }
    }
    escaped
}

/// True if the Go field is a struct and not a pointer, so that an empty object of the kind already contains it. Its creation
/// then gives ownership of its fields but not of the field itself. Only fields that an empty object contains matter here.
pub(super) fn is_embedded(owner: &Definition, field: &str) -> bool {
    match field {
        "template" => owner.short_name() != "ReplicationControllerSpec",
        "resources" => owner.short_name() == "PersistentVolumeClaimSpec",
        // Required, but a pointer.
        "parentRef" => false,
        "daemonEndpoints"
        | "devices"
        | "jobTemplate"
        | "kubeletEndpoint"
        | "loadBalancer"
        | "metadata"
        | "nodeInfo"
        | "pool"
        | "priorityLevelConfiguration"
        | "resource"
        | "source"
        | "spec"
        | "status"
        | "strategy"
        | "taint"
        | "updateStrategy" => true,
        _ => owner.requires(field),
    }
}
