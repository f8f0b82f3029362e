//! The published schemas of a custom kind and of its list.

use super::descriptions;
use crate::custom::spec::Spec;
use crate::registry::Info;
use crate::resources::value::{flag, has, remove, set, texts};
use api_machinery::schema::openapi::reference;
use api_machinery::structural::{EMBEDDED_RESOURCE, INT_OR_STRING, OBJECT_META, PRESERVE_UNKNOWN_FIELDS};
use serde_json::{Value, json};

pub(super) const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// The version of OpenAPI that a document is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    V2,
    V3,
}

/// Name and schema of the kind, then of its list.
pub(super) fn schemas(info: &Info, spec: &Spec, dialect: Dialect) -> Option<[(String, Value); 2]> {
    let (position, version) = spec.versions.iter().enumerate().find(|(_, version)| version.name == info.version)?;
    let name = |kind: &str| info.group.rsplit('.').chain([&*info.version, kind]).collect::<Vec<_>>().join(".");
    let mut object = spec.openapi(position);
    if dialect == Dialect::V2 && flag(&object, PRESERVE_UNKNOWN_FIELDS) {
        object = json!({"type": "object"});
    } else {
        publish(&mut object, dialect);
        add_resource_fields(&mut object, OBJECT_META);
    }
    if !version.selectable_fields.is_empty() {
        object["x-kubernetes-selectable-fields"] =
            version.selectable_fields.iter().map(|field| json!({"fieldPath": field.label()})).collect();
    }
    let items = json!({"description": format!("List of {}.", info.resource), "type": "array", "items": reference(&name(&info.kind))});
    let mut list = json!({"description": format!("{} is a list of {}", info.list_kind, info.kind), "type": "object",
        "required": ["items"], "properties": {"items": items}});
    add_resource_fields(&mut list, LIST_META);
    Some([(&info.kind, object), (&info.list_kind, list)].map(|(kind, mut schema)| {
        schema["x-kubernetes-group-version-kind"] =
            json!([{"group": info.group, "version": info.version, "kind": kind}]);
        (name(kind), schema)
    }))
}

/// Spells out what the extensions of Kubernetes imply.
fn publish(schema: &mut Value, dialect: Dialect) {
    let is_untyped = dialect == Dialect::V2 && reduce_to_v2(schema);
    if dialect == Dialect::V3 && flag(schema, INT_OR_STRING) && !has(schema, "anyOf") {
        set(schema, "anyOf", json!([{"type": "integer"}, {"type": "string"}]));
    }
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(|field| publish(field, dialect)),
            ("items" | "additionalProperties", value) => publish(value, dialect),
            _ => {}
        }
    }
    if flag(schema, EMBEDDED_RESOURCE) && !is_untyped {
        add_resource_fields(schema, OBJECT_META);
        let implied = ["kind", "apiVersion"];
        schema["required"] = texts(schema, "required").filter(|name| !implied.contains(name)).chain(implied).collect();
    }
}

/// Removes what v2 cannot express, so that old clients accept all that the server accepts. Returns true if the node lost its
/// structure.
fn reduce_to_v2(schema: &mut Value) -> bool {
    let may_be_null =
        |name: &str| flag(&schema["properties"][name], "nullable") || flag(&schema["additionalProperties"], "nullable");
    match texts(schema, "required").filter(|name| !may_be_null(name)).map(Value::from).collect::<Vec<_>>() {
        required if required.is_empty() => remove(schema, "required"),
        required => set(schema, "required", required),
    }
    let is_untyped = flag(schema, "nullable") || flag(schema, PRESERVE_UNKNOWN_FIELDS);
    let structure = ["type", "items", "properties"].into_iter().filter(|_| is_untyped);
    structure.chain(["allOf", "anyOf", "oneOf", "not", "nullable"]).for_each(|keyword| remove(schema, keyword));
    is_untyped
}

fn add_resource_fields(schema: &mut Value, metadata: &str) {
    let string = || json!({"type": "string"});
    for (name, mut field) in
        [("apiVersion", string()), ("kind", string()), ("metadata", json!({"allOf": [reference(metadata)]}))]
    {
        field["description"] = descriptions::of_common_field(name, metadata == LIST_META).into();
        schema["properties"][name] = field;
    }
}
