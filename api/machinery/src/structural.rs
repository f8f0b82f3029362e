//! Structural schemas: the `openAPIV3Schema` of a CustomResourceDefinition.
//!
//! [`check()`] validates a schema. A compiled one is a tree of [`Node`]s, which prunes, defaults and validates objects with the
//! messages of kube-apiserver. [`schema`] wraps it in a [`crate::schema::Schema`], so that decoding, patches and server-side apply
//! treat custom kinds like built-in ones.
//!
//! Compilation accepts any JSON: a stored definition must stay usable even if a later release would reject it.

mod check;
mod constraint;
mod definitions;
mod email;
mod format;
mod normalize;
mod pattern;
mod rules;
mod validate;

use crate::codec::append_name;
use crate::field::Path;
use crate::schema::ListKind;
use crate::value::{Key, items_at, str_or_empty};
use constraint::Constraint;
use pattern::Patterns;
use rules::Rules;
use serde_json::Value;
use std::collections::HashMap;

pub use check::{Limits, check, check_within};
pub use definitions::{OBJECT_META, schema};
pub use format::add_unrecognized_formats;
pub use normalize::convert_whole_floats;
pub use validate::Scope;

pub const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";
pub const EMBEDDED_RESOURCE: &str = "x-kubernetes-embedded-resource";
pub const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const VALIDATIONS: &str = "x-kubernetes-validations";

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The type of a node with [`INT_OR_STRING`], as messages name it.
const INTEGER_OR_STRING: &str = "integer,string";
/// The path of errors about the whole object.
const ROOT_PATH: &str = "<nil>";
/// Fields that every resource has, whatever its schema defines.
const RESOURCE_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The schema of one value.
#[derive(Debug, Default)]
pub struct Node {
    /// One of [`TYPES`], [`INTEGER_OR_STRING`], or empty for any type.
    type_name: &'static str,
    is_nullable: bool,
    keeps_unknown_fields: bool,
    /// True for the root and for embedded resources.
    is_resource: bool,
    is_atomic: bool,
    /// Sorted by name.
    properties: Box<[(Box<str>, Node)]>,
    /// `additionalProperties`.
    values: Option<Box<Node>>,
    items: Option<Box<Node>>,
    list: Option<ListKind>,
    keys: Box<[Box<str>]>,
    default: Option<Box<Value>>,
    constraints: Box<[Constraint]>,
    rules: Option<Box<Rules>>,
    /// Positions of the properties that have a default.
    defaulted: Box<[usize]>,
    /// True if this node or one below has rules.
    has_rules: bool,
    /// True if one of those rules uses `oldSelf`.
    has_transition_rules: bool,
}

impl Node {
    /// Compiles the schema of a resource.
    pub fn root(schema: &Value) -> Self {
        Self::compile(schema, true, &mut Patterns::default())
    }

    fn compile(schema: &Value, is_root: bool, patterns: &mut Patterns) -> Self {
        let is_resource = is_root || schema[EMBEDDED_RESOURCE] == true;
        let mut below = |schema: &Value| Self::compile(schema, false, patterns);
        let properties = schema["properties"].as_object().into_iter().flatten();
        let properties: Box<[(Box<str>, Node)]> =
            properties.map(|(name, schema)| (name.as_str().into(), below(schema))).collect();
        let mut node = Self {
            type_name: match schema[INT_OR_STRING] == true {
                true => INTEGER_OR_STRING,
                false => TYPES.into_iter().find(|name| schema["type"] == *name).unwrap_or_default(),
            },
            is_nullable: schema["nullable"] == true || schema.is_boolean(),
            keeps_unknown_fields: schema[PRESERVE_UNKNOWN_FIELDS] == true,
            is_resource,
            is_atomic: schema[MAP_TYPE] == "atomic",
            defaulted: (0..properties.len()).filter(|at| properties[*at].1.default.is_some()).collect(),
            properties,
            values: schema.get("additionalProperties").map(&mut below).map(Box::new),
            items: schema.get("items").map(&mut below).map(Box::new),
            list: [ListKind::Set, ListKind::Map]
                .into_iter()
                .find(|kind| kind.name() == str_or_empty(schema, &[LIST_TYPE])),
            keys: texts(schema, LIST_MAP_KEYS).map(Box::from).collect(),
            default: schema.get("default").cloned().map(Box::new),
            constraints: Constraint::all(schema, patterns).into(),
            rules: Rules::compile(schema, is_resource, patterns).map(Box::new),
            has_rules: false,
            has_transition_rules: false,
        };
        let mut children =
            node.properties.iter().map(|(_, child)| child).chain(node.values.as_deref()).chain(node.items.as_deref());
        node.has_rules = node.rules.is_some() || children.clone().any(|child| child.has_rules);
        node.has_transition_rules = node.rules.iter().flat_map(|rules| &rules.all).any(|rule| rule.is_transition)
            || children.any(|child| child.has_transition_rules);
        node
    }

    fn property(&self, name: &str) -> Option<&Self> {
        let at = self.properties.binary_search_by(|(own, _)| (**own).cmp(name)).ok()?;
        Some(&self.properties[at].1)
    }

    /// The schema of a field or of a value in a map.
    fn member(&self, name: &str) -> Option<&Self> {
        self.property(name).or(self.values.as_deref())
    }

    /// The part of an item that must be unique in its list.
    fn identity(&self, item: &Value) -> Value {
        match item.as_object().filter(|_| self.list == Some(ListKind::Map)) {
            Some(fields) => self.keys.iter().filter_map(|key| Some((&**key, fields.get(&**key)?.clone()))).collect(),
            None => item.clone(),
        }
    }

    /// Calls `visit` for each field or item that has a schema, with its old value. Only lists with keys have old items.
    ///
    /// Returns true if an item skips transition rules, because earlier items took all old ones with its key.
    fn children(&self, at: &At<'_>, value: &Value, old: Option<&Value>, visit: &mut Visit<'_>) -> bool {
        for (name, value) in value.as_object().into_iter().flatten() {
            let old = old.and_then(|old| old.get(name));
            match (self.property(name), &self.values) {
                (Some(node), _) => visit(node, &At::Field(at, name), value, old),
                (None, Some(node)) => visit(node, &At::Key(at, name), value, old),
                (None, None) => {}
            }
        }
        let (Some(items), Some(node)) = (value.as_array(), &self.items) else { return false };
        let old_items = old.and_then(Value::as_array).filter(|_| self.list == Some(ListKind::Map));
        // Items with the same key are paired in order. If they shared one old item, each would repeat the work for its content.
        let mut unpaired: HashMap<Key<'_>, Vec<&Value>> = HashMap::new();
        for old in old_items.into_iter().flatten().rev() {
            unpaired.entry(Key::owned(self.identity(old))).or_default().push(old);
        }
        let mut has_surplus = false;
        for (index, item) in items.iter().enumerate() {
            let same_key = old_items.and_then(|_| unpaired.get_mut(&Key::owned(self.identity(item))));
            has_surplus |= same_key.as_ref().is_some_and(|left| left.is_empty());
            visit(node, &At::Index(at, index), item, same_key.and_then(Vec::pop));
        }
        has_surplus && node.has_transition_rules
    }
}

type Visit<'v> = dyn FnMut(&Node, &At<'_>, &Value, Option<&Value>) + 'v;

/// Path to a value, linked through the stack frames of a recursion.
enum At<'a> {
    Root,
    Field(&'a At<'a>, &'a str),
    Key(&'a At<'a>, &'a str),
    Index(&'a At<'a>, usize),
}

impl At<'_> {
    /// `spec.ports[0].labels.app`
    fn dotted(&self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Field(At::Root, name) => (*name).to_owned(),
            Self::Field(parent, name) | Self::Key(parent, name) => parent.dotted() + "." + &shortened(name),
            Self::Index(parent, index) => format!("{}[{index}]", parent.dotted()),
        }
    }

    /// [`Self::dotted`] as the path of an error.
    fn dotted_path(&self) -> Path {
        if let Self::Root = self { self.path() } else { Path::root(self.dotted()) }
    }

    /// `spec.ports[0].labels[app]`
    fn path(&self) -> Path {
        match self {
            Self::Root => Path::root(ROOT_PATH),
            Self::Field(At::Root, name) => Path::root((*name).to_owned()),
            Self::Field(parent, name) => parent.path().child(shortened(name)),
            Self::Key(parent, name) => parent.path().key(shortened(name)),
            Self::Index(parent, index) => parent.path().index(*index),
        }
    }
}

/// A name in a path. A client chooses the keys of maps, and all paths below a key repeat it.
fn shortened(name: &str) -> String {
    let mut shown = String::new();
    append_name(&mut shown, name);
    shown
}

fn texts<'a>(schema: &'a Value, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    items_at(schema, &[key]).iter().filter_map(Value::as_str)
}

/// The schema of the field at a path of names, if there is one.
pub fn field<'a>(schema: &'a Value, names: &[&str]) -> Option<&'a Value> {
    names.iter().try_fold(schema, |at, name| at["properties"].get(name).or(at.get("additionalProperties")))
}

#[cfg(test)]
mod tests;
