//! Translates a structural schema to the definitions that server-side apply reads.

use super::{INTEGER_OR_STRING, Node, RESOURCE_FIELDS};
use crate::gvk::GroupVersionKind;
use crate::schema::{Definition, Field, Schema, Shape};
use serde_json::Value;

pub const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// The schema of a custom kind with this `openAPIV3Schema`.
pub fn schema(kind: GroupVersionKind, schema: &Value) -> Schema {
    let root = Node::root(schema);
    let mut builder = Builder { definitions: Vec::new(), metadata: 0 };
    builder.metadata = builder.import(Schema::built_in().named(OBJECT_META).expect("ObjectMeta is built in"));
    let at = builder.object(&root, root.keeps_unknown_fields);
    builder.definitions[usize::from(at)].kinds.push(kind);
    Schema::new(builder.definitions).with_structure(root)
}

struct Builder {
    definitions: Vec<Definition>,
    /// Position of ObjectMeta.
    metadata: u16,
}

impl Builder {
    /// Adds a definition. Its name begins with its position, which keeps the names sorted. `check` limits their number.
    fn add(&mut self, mut definition: Definition) -> u16 {
        let at = self.definitions.len() as u16;
        definition.name = format!("{at:05}.{}", definition.name).into();
        self.definitions.push(definition);
        at
    }

    /// Copies a built-in definition, and those that it refers to.
    fn import(&mut self, original: &Definition) -> u16 {
        let mut fields: Vec<(Box<str>, Field)> =
            original.fields().map(|(name, field)| (name.into(), field.clone())).collect();
        fields.iter_mut().for_each(|(_, field)| self.import_shape(&mut field.shape));
        let mut copy = Definition::new(original.short_name(), fields);
        (copy.scalar, copy.atomic) = (original.scalar, original.atomic);
        self.add(copy)
    }

    fn import_shape(&mut self, shape: &mut Shape) {
        match shape {
            Shape::Ref(at) => *at = self.import(Schema::built_in().at(*at)),
            Shape::List(item) | Shape::Map(item) => self.import_shape(&mut item.shape),
            _ => {}
        }
    }

    fn object(&mut self, node: &Node, is_open: bool) -> u16 {
        let own = node.properties.iter().filter(|(name, _)| !node.is_resource || !RESOURCE_FIELDS.contains(&&**name));
        let mut fields: Vec<_> = own.map(|(name, node)| (name.clone(), self.field(node, is_open))).collect();
        if node.is_resource {
            let shapes = [Shape::String, Shape::String, Shape::Ref(self.metadata)];
            fields.extend(RESOURCE_FIELDS.map(Box::from).into_iter().zip(shapes.map(Field::new)));
        }
        let mut definition = Definition::new("", fields);
        definition.open = is_open || node.values.is_some();
        self.add(definition)
    }

    /// `is_open` is true below a node that keeps unknown fields. kube-apiserver accepts them in an applied configuration at any
    /// depth below it, and prunes them afterwards.
    fn field(&mut self, node: &Node, is_open: bool) -> Field {
        let is_open = is_open || node.keeps_unknown_fields;
        let has_fields = node.is_resource || !node.properties.is_empty();
        let mut field = Field::new(match (node.type_name, &node.values, &node.items) {
            ("string", ..) => Shape::String,
            ("boolean", ..) => Shape::Boolean,
            ("integer", ..) => Shape::Int64,
            ("number", ..) => Shape::Double,
            ("array", _, Some(item)) => Shape::List(Box::new(self.field(item, is_open))),
            ("object", ..) if has_fields => Shape::Ref(self.object(node, is_open)),
            ("object", Some(value), _) => Shape::Map(Box::new(self.field(value, is_open))),
            _ => Shape::Any,
        });
        // Zero differs from an absent value.
        field.pointer = true;
        field.atomic = node.is_atomic || node.type_name == INTEGER_OR_STRING;
        field.default.clone_from(&node.default);
        (field.list, field.map_keys) = (node.list, node.keys.to_vec());
        field
    }
}
